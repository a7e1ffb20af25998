//! Fuzzes the parsers for operator-supplied files: configurations, certificates, tokens, node lists
//! and key lists.
#![no_main]

#[allow(dead_code)]
#[path = "../../../kvctl/src/credentials/mod.rs"]
mod credentials;
#[allow(dead_code)]
#[path = "../../../kvctl/src/exit.rs"]
mod exit;

use std::path::PathBuf;
use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvapi::token::{Token, parse_fingerprint};
use kvapi::{ClientCredentials, Security};
use libfuzzer_sys::fuzz_target;

static FILE: LazyLock<PathBuf> = LazyLock::new(|| std::env::temp_dir().join("ringkv-fuzz-files"));

fuzz_target!(|input: &[u8]| {
    std::fs::write(&*FILE, input).expect("the disk has free space");
    let _ = studies::read_sizes(&FILE);
    if let Ok(file) = studies::KeyFile::open(&FILE) {
        while let Ok(Some(_)) = file.visit_batch(|_| {}) {}
    }

    let certificate = STANDARD.encode(input);
    let pem = format!("-----BEGIN CERTIFICATE-----\n{certificate}\n-----END CERTIFICATE-----\n");
    for authorities in [input, pem.as_bytes()] {
        let _ = Security::new(&ClientCredentials { authorities, ..ClientCredentials::default() });
    }

    let Ok(text) = std::str::from_utf8(input) else { return };
    let _ = (Token::parse(text), parse_fingerprint(text), text.parse::<credentials::NodeSpec>());
    let arguments = ["kvnode", "--config", "file"].map(Into::into);
    let machine = kvnode::config::Machine {
        memory_bytes: 4 << 30,
        memory_source: kvnode::config::MemorySource::Physical,
        cpus: 4,
        descriptors: 65_536,
    };
    let _ = kvnode::config::load(arguments, |_| None, |_| Ok(text.to_owned()), &machine);
});
