//! Sets the wall clock of nodes.

use std::fs::File;
use std::io::Write;
use std::time::{SystemTime, UNIX_EPOCH};

use tempfile::TempDir;
use test_faults::preload;

/// An `LD_PRELOAD` library that shifts a node's wall clock.
pub struct Clock {
    directory: TempDir,
}

impl Clock {
    /// Compiles the library.
    pub fn build() -> anyhow::Result<Self> {
        let directory = tempfile::Builder::new().prefix("ringkv-clock-").tempdir()?;
        preload::compile(include_str!("clock.c"), &directory.path().join("clock.so"))?;
        Ok(Self { directory })
    }

    /// Returns the environment for a process whose clock starts at `unix_ms`, or up to two seconds
    /// later, and runs normally from there.
    pub fn environment(&self, unix_ms: u64) -> anyhow::Result<Vec<(String, String)>> {
        self.shift((i64::try_from(unix_ms)? - i64::try_from(now_ms()?)?) / 1000 + 1)?;
        let path = |name| self.directory.path().join(name).display().to_string();
        Ok(vec![
            ("LD_PRELOAD".to_owned(), path("clock.so")),
            ("RINGKV_CLOCK_SHIFT".to_owned(), path("shift")),
        ])
    }

    /// Sets the clock of every process that preloads this library to `seconds` ahead of real time.
    pub fn shift(&self, seconds: i64) -> anyhow::Result<()> {
        let path = self.directory.path().join("shift");
        let mut file = File::options().create(true).truncate(false).write(true).open(path)?;
        Ok(file.write_all(&seconds.to_ne_bytes())?)
    }
}

/// Returns the real time in Unix milliseconds.
pub fn now_ms() -> anyhow::Result<u64> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis().try_into()?)
}
