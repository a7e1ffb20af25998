//! Fuzzes peer messages to the core of a node that leads some groups and follows in others.
#![no_main]

use fuzz::trio::Trio;
use fuzz::{node_id, parts, sealed};
use kvnode::transport::body::parse_messages;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let Some((&plan, messages)) = input.split_first() else { return };
    let mut trio = Trio::new(plan & 1 == 1);
    for part in parts(messages) {
        let Some((&when, body)) = part.split_first() else { continue };
        let Ok(messages) = parse_messages(&sealed(body)) else { continue };
        trio.deliver(node_id(1 + usize::from(when & 1)), messages);
        (0..when >> 5).for_each(|_| trio.tick(&mut |_, _| {}));
    }
    (0..3).for_each(|_| trio.tick(&mut |_, _| {}));
    // No accepted message may prevent the node from restarting.
    trio.restart();
    trio.tick(&mut |_, _| {});
});
