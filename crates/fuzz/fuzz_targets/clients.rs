//! Fuzzes a node's HTTP port with raw client input.
#![no_main]

use std::sync::LazyLock;

use fuzz::live::{Live, send};
use libfuzzer_sys::fuzz_target;

static NODE: LazyLock<Live> = LazyLock::new(|| Live::start("clients"));

fuzz_target!(|input: &[u8]| send(NODE.client_address, input));
