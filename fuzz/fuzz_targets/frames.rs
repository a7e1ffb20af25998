//! Fuzzes the parser for frames on the peer port, which members and any other connecting process can send.
#![no_main]

use std::sync::LazyLock;

use fuzz::{seal_frame, sealed};
use kvnode::transport::body::{
    append_answer, append_message, append_request, message_items, message_size, parse_answers,
    parse_messages, parse_requests,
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
        FrameKind::Hello | FrameKind::HelloAnswer | FrameKind::Meeting => {}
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
        FrameKind::Answers => {
            let Ok(answers) = parse_answers(body) else { return };
            for (id, answer) in answers {
                let Ok(answer) = answer else { continue };
                let _ = (answer.size(), answer.supported_level());
                again.clear();
                append_answer(&mut again, id, &answer);
                let (_, read) = parse_answers(&again).expect("as it was written").remove(0);
                assert_eq!(read.expect("as it was written"), answer);
                let _ = answer.into_refusal();
            }
        }
    }
}
