//! Compatibility with the pinned release. These tests need neither its binaries nor the git history: they read what
//! is committed in `integration-tests/fixtures`. Never edit those files to make a test pass.

mod data;
mod surface;

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use tempfile::TempDir;

/// A file of the pinned release.
fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/b1dad7d").join(name)
}

/// Unpacks the archive that `scripts/fixtures` wrote.
fn unpack() -> anyhow::Result<TempDir> {
    let directory = tempfile::Builder::new().prefix("ringkv-fixture-").tempdir()?;
    let mut tar = Command::new("tar");
    tar.arg("-xJf").arg(fixture("data.tar.xz")).arg("-C").arg(directory.path());
    let output = tar.output().context("cannot run tar")?;
    ensure!(output.status.success(), "{tar:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(directory)
}
