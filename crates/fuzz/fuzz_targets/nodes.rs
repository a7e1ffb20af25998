//! Fuzzes a running node's peer port with a handshake followed by requests.
#![no_main]

use std::sync::LazyLock;

use fuzz::live::{Live, send};
use fuzz::{parts, seal_frame, sealed};
use libfuzzer_sys::fuzz_target;

static NODE: LazyLock<Live> = LazyLock::new(|| Live::start("nodes"));

fuzz_target!(|input: &[u8]| {
    let frames = parts(input).flat_map(|frame| {
        let mut frame = sealed(frame);
        seal_frame(&mut frame);
        frame
    });
    send(NODE.peer_address, &frames.collect::<Vec<_>>());
});
