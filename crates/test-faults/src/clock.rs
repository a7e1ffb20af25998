//! Shifts and stops the clocks of a process, through a C library that is loaded with `LD_PRELOAD`.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::ensure;
use tempfile::TempDir;

use crate::preload;

/// Offsets in the control file, whose layout is defined in `clock/clock.c`.
const WALL_SHIFT_AT: u64 = 0;
const MONOTONIC_SHIFT_AT: u64 = 8;
const BOOT_SHIFT_AT: u64 = 16;
const IS_VDSO_PATCHED_AT: u64 = 24;
const CONTROL_BYTES: u64 = 32;

/// The clocks of all processes that preload this instance of the library.
#[derive(Debug)]
pub struct Clock {
    directory: TempDir,
    control: File,
}

/// The clocks that miss a pause of their process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stopped {
    /// All clocks, as in a paused virtual machine. The wall clock is behind afterwards, until
    /// [`Clock::shift`] corrects it.
    All,
    /// Only `CLOCK_MONOTONIC`, as in a suspended machine.
    Monotonic,
}

impl Clock {
    /// Compiles the library.
    pub fn build() -> anyhow::Result<Self> {
        let directory = tempfile::Builder::new().prefix("ringkv-clock-").tempdir()?;
        preload::compile(include_str!("clock/clock.c"), &directory.path().join("clock.so"))?;

        let control = File::create_new(directory.path().join("control"))?;
        control.set_len(CONTROL_BYTES)?;
        Ok(Self { directory, control })
    }

    /// Returns the environment for a process whose clock starts at `unix_ms`, or up to two seconds
    /// later, and runs normally from there.
    pub fn environment(&self, unix_ms: u64) -> anyhow::Result<Vec<(String, String)>> {
        self.shift((i64::try_from(unix_ms)? - i64::try_from(now_ms()?)?) / 1000 + 1)?;
        Ok(self.variables())
    }

    /// Returns the environment variables that make a process use these clocks.
    pub fn variables(&self) -> Vec<(String, String)> {
        let path = |name| self.directory.path().join(name).display().to_string();
        vec![
            ("LD_PRELOAD".to_owned(), path("clock.so")),
            ("RINGKV_CLOCK_CONTROL".to_owned(), path("control")),
        ]
    }

    /// Sets the wall clock to `seconds` ahead of real time.
    pub fn shift(&self, seconds: i64) -> anyhow::Result<()> {
        self.set(WALL_SHIFT_AT, seconds * 1_000_000_000)
    }

    /// Sets clocks back by `pause`. The processes must have been stopped for at least that long, and
    /// must still be stopped.
    pub fn skip(&self, stopped: Stopped, pause: Duration) -> anyhow::Result<()> {
        ensure!(self.get(IS_VDSO_PATCHED_AT)? == 1, "the clock shim could not patch the vDSO");

        let offsets: &[u64] = match stopped {
            Stopped::All => &[WALL_SHIFT_AT, MONOTONIC_SHIFT_AT, BOOT_SHIFT_AT],
            Stopped::Monotonic => &[MONOTONIC_SHIFT_AT],
        };
        let nanos = i64::try_from(pause.as_nanos())?;
        offsets.iter().try_for_each(|&offset| self.set(offset, self.get(offset)? - nanos))
    }

    fn get(&self, offset: u64) -> anyhow::Result<i64> {
        let mut number = [0; 8];
        self.control.read_exact_at(&mut number, offset)?;
        Ok(i64::from_ne_bytes(number))
    }

    fn set(&self, offset: u64, number: i64) -> anyhow::Result<()> {
        Ok(self.control.write_all_at(&number.to_ne_bytes(), offset)?)
    }
}

/// Returns the real time in Unix milliseconds.
pub fn now_ms() -> anyhow::Result<u64> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis().try_into()?)
}
