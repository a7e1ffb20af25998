//! Checks that code written against each release of `kvapi` still compiles.
//!
//! The module uses the whole public API of the last release, which includes the earlier ones, so a
//! breaking change is a compile error in this test. Never edit the module to make it compile: add a
//! new method or a new `#[non_exhaustive]` type instead of changing an existing one.

#[rustfmt::skip]
#[path = "../../../integration-tests/fixtures/232a3e8/kvapi.rs"]
mod v232a3e8;

use std::path::Path;
use std::{fs, io};

#[test]
fn every_pinned_api_is_compiled() -> io::Result<()> {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../integration-tests/fixtures");
    let mut releases = Vec::new();
    for entry in fs::read_dir(fixtures)? {
        let entry = entry?;
        if entry.path().join("kvapi.rs").exists() {
            releases.push(entry.file_name().display().to_string());
        }
    }
    assert!(!releases.is_empty(), "no release has a kvapi.rs");
    for release in releases {
        let module = format!("/{release}/kvapi.rs\"]\nmod ");
        assert!(include_str!("pinned.rs").contains(&module), "add a module for {release}");
    }
    Ok(())
}
