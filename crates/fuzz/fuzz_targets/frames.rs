//! Fuzzes the parser for frames on the peer port, which members and any other connecting process
//! can send.
#![no_main]

use std::sync::LazyLock;

use fuzz::{seal_frame, sealed};
use kvnode::transport::body::{
    append_message, append_request, append_response, message_items, message_size, parse_messages,
    parse_requests, parse_responses,
};
use kvnode::transport::frame::{Frame, FrameKind, FrameReader};
use libfuzzer_sys::fuzz_target;
use tokio::runtime::{Builder, Runtime};

static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_current_thread().enable_time().build().expect("it starts"));

fuzz_target!(|input: &[u8]| {
    let mut bytes = sealed(input);
    seal_frame(&mut bytes);
    let mut reader = FrameReader::new(&bytes[..]);
    if let Ok(Some(frame)) = RUNTIME.block_on(reader.next()) {
        read(&frame);
    }
});

/// Checks that a frame body that parses also survives an encode and decode round trip.
fn read(Frame { kind, sender: _, body }: &Frame) {
    let mut again = Vec::new();
    match kind {
        FrameKind::Hello | FrameKind::HelloResponse | FrameKind::Admission => {}
        FrameKind::Messages => {
            let Ok(messages) = parse_messages(body) else { return };
            for message in &messages {
                let _ = (message_size(message), message_items(message));
                append_message(&mut again, message);
            }
            let read = parse_messages(&again).expect("as it was written");
            assert_eq!(format!("{read:?}"), format!("{messages:?}"));
        }
        FrameKind::Requests => {
            let Ok(requests) = parse_requests(body) else { return };
            for parsed in requests {
                let Ok(request) = parsed.request else { continue };
                let _ = request.size();
                again.clear();
                append_request(&mut again, parsed.id, parsed.remaining, &request);
                let read = parse_requests(&again).expect("as it was written").remove(0);
                assert_eq!(read.request.expect("as it was written"), request);
            }
        }
        FrameKind::Responses => {
            let Ok(responses) = parse_responses(body) else { return };
            for (id, response) in responses {
                let Ok(response) = response else { continue };
                let _ = (response.size(), response.supported_level());
                again.clear();
                append_response(&mut again, id, &response);
                let (_, read) = parse_responses(&again).expect("as it was written").remove(0);
                assert_eq!(read.expect("as it was written"), response);
                let _ = response.into_rejection();
            }
        }
    }
}
