//! Sets the wall clock of nodes.
//!
//! Idempotency keys last a day at most, and the events of a watch 15 minutes. A fixture can only show that they survive
//! an upgrade if the nodes run at the time when the fixture was written.

use std::path::Path;
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, ensure};
use tempfile::TempDir;

/// A library to preload into nodes.
pub struct Clock {
    directory: TempDir,
}

impl Clock {
    /// Compiles the library.
    pub fn build() -> anyhow::Result<Self> {
        let directory = tempfile::Builder::new().prefix("ringkv-clock-").tempdir()?;
        let output = Command::new("cc")
            .args(["-std=c11", "-O2", "-Wall", "-Wextra", "-Werror", "-shared", "-fPIC", "-o"])
            .arg(directory.path().join("clock.so"))
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/process/pinned/clock.c"))
            .output()
            .context("cannot run the C compiler `cc`")?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(Self { directory })
    }

    /// The environment of a process whose clock shows `unix_ms` now, or up to two seconds more, and runs on from there.
    pub fn environment(&self, unix_ms: u64) -> anyhow::Result<Vec<(String, String)>> {
        let shift_seconds = (i64::try_from(unix_ms)? - i64::try_from(now_ms()?)?) / 1000 + 1;
        let library = self.directory.path().join("clock.so");
        Ok(vec![
            ("LD_PRELOAD".to_owned(), library.display().to_string()),
            ("RINGKV_CLOCK_SHIFT_SECONDS".to_owned(), shift_seconds.to_string()),
        ])
    }
}

/// The real time in unix milliseconds.
pub fn now_ms() -> anyhow::Result<u64> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis().try_into()?)
}
