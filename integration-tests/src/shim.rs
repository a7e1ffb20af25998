//! Makes a node's disk hang, slow down or fail. The shim is a small C library that is compiled at
//! test time and loaded into nodes with `LD_PRELOAD`.
//!
//! Killing a process does not reveal a missing sync, because its writes survive in the page cache.
//! Holding a sync does: any write that is acknowledged meanwhile did not wait for the sync. The
//! shim intercepts only libc calls, not raw system calls.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use tempfile::TempDir;

const SOURCE: &str = include_str!("shim/sync.c");
const CONTROL_BYTES: u64 = 8192;
/// Offsets in the control file, whose layout is defined in `shim/sync.c`.
const HOLD_AT: u64 = 0;
const DELAY_AT: u64 = 32;
const CALLS_AT: u64 = 36;
const PASSING_AT: u64 = 40;
const FAULT_AT: u64 = 48;
const BANDWIDTH_AT: u64 = 52;
const DIRECTORY_AT: u64 = 56;
const CONTROL_VARIABLE: &str = "RINGKV_SYNC_CONTROL";

/// The compiled library with the control files of the nodes that load it. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Shim {
    directory: Arc<TempDir>,
}

/// Counts of a process's sync calls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Syncs {
    /// Calls of `fdatasync`.
    pub fdatasyncs: u64,
    /// Calls of `fsync`.
    pub fsyncs: u64,
    /// Calls of `sync_file_range`, which does not guarantee durability.
    pub ranges: u64,
}

impl Syncs {
    /// Returns the number of calls that guarantee durability.
    pub fn durable(&self) -> u64 {
        self.fdatasyncs + self.fsyncs
    }
}

/// A class of disk calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Calls {
    /// Reads of files.
    Reads = 1,
    /// Writes to files.
    Writes = 2,
    /// Syncs of files and directories.
    Syncs = 4,
}

/// The fault to inject at a chosen call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The call fails with EIO.
    FailOnce(Calls),
    /// The call and all later calls of its class fail with EIO.
    FailFromThenOn(Calls),
    /// The process is killed before a sync.
    Kill,
    /// The write and all later writes fail with ENOSPC.
    NoSpace,
    /// The call and all later calls of its class block until the fault is disarmed.
    Hang(Calls),
}

impl Shim {
    /// Compiles the library.
    pub fn build() -> anyhow::Result<Self> {
        let directory = tempfile::Builder::new().prefix("ringkv-shim-").tempdir()?;
        let source = directory.path().join("sync.c");
        fs::write(&source, SOURCE)?;
        let output = Command::new("cc")
            .args(["-std=c11", "-O2", "-Wall", "-Wextra", "-Werror", "-shared", "-fPIC", "-o"])
            .arg(directory.path().join("sync.so"))
            .arg(&source)
            .output()
            .context("the sync shim needs a C compiler called `cc`")?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "the sync shim does not compile: {stderr}");
        Ok(Self { directory: Arc::new(directory) })
    }

    /// Returns the environment variables that make a process load the library and find its control
    /// file. Creates the file if it does not exist.
    pub fn environment(&self, name: &str) -> anyhow::Result<Vec<(String, String)>> {
        let path = self.control_path(name);
        let file = File::options().create(true).truncate(false).write(true).open(&path)?;
        file.set_len(CONTROL_BYTES)?;
        let text = |path: &Path| path.to_string_lossy().into_owned();
        Ok(vec![
            ("LD_PRELOAD".to_owned(), text(&self.directory.path().join("sync.so"))),
            (CONTROL_VARIABLE.to_owned(), text(&path)),
        ])
    }

    /// Blocks or unblocks the syncs of a process.
    pub fn hold(&self, name: &str, is_held: bool) -> anyhow::Result<()> {
        self.set(name, HOLD_AT, &u32::from(is_held).to_ne_bytes())
    }

    /// Makes all further syncs of a process fail, as on a broken disk.
    pub fn fail(&self, name: &str) -> anyhow::Result<()> {
        self.set(name, HOLD_AT, &2_u32.to_ne_bytes())
    }

    /// Adds `delay` to every further sync of a process.
    pub fn delay(&self, name: &str, delay: Duration) -> anyhow::Result<()> {
        self.set(name, DELAY_AT, &u32::try_from(delay.as_millis())?.to_ne_bytes())
    }

    /// Replaces every further sync of a process with a delay in proportion to the unsynced bytes.
    /// Each file has this bandwidth to itself.
    pub fn limit_bandwidth(&self, name: &str, bytes_per_second: usize) -> anyhow::Result<()> {
        self.set(name, BANDWIDTH_AT, &u32::try_from(bytes_per_second)?.to_ne_bytes())
    }

    /// Arms `fault` for the files in `directory`. The first `after` matching calls succeed, and the
    /// count continues across restarts.
    pub fn arm(
        &self,
        name: &str,
        directory: &Path,
        fault: Fault,
        after: u32,
    ) -> anyhow::Result<()> {
        let (fault, calls) = match fault {
            Fault::FailOnce(calls) => (0_u32, calls),
            Fault::FailFromThenOn(calls) => (1, calls),
            Fault::Kill => (2, Calls::Syncs),
            Fault::NoSpace => (3, Calls::Writes),
            Fault::Hang(calls) => (4, calls),
        };
        let directory = format!("{}\0", directory.canonicalize()?.display());
        self.set(name, DIRECTORY_AT, directory.as_bytes())?;
        self.set(name, FAULT_AT, &fault.to_ne_bytes())?;
        self.set(name, PASSING_AT, &i64::from(after).to_ne_bytes())?;
        self.set(name, CALLS_AT, &(calls as u32).to_ne_bytes())
    }

    /// Cancels the fault of [`Shim::arm`], and returns whether it was triggered.
    pub fn disarm(&self, name: &str) -> anyhow::Result<bool> {
        self.set(name, CALLS_AT, &0_u32.to_ne_bytes())?;
        self.is_triggered(name)
    }

    /// Returns whether a call has reached the fault of [`Shim::arm`].
    pub fn is_triggered(&self, name: &str) -> anyhow::Result<bool> {
        let mut passing = [0; 8];
        File::open(self.control_path(name))?.read_exact_at(&mut passing, PASSING_AT)?;
        Ok(i64::from_ne_bytes(passing) < 0)
    }

    fn set(&self, name: &str, offset: u64, bytes: &[u8]) -> anyhow::Result<()> {
        let file = File::options().write(true).open(self.control_path(name))?;
        file.write_all_at(bytes, offset)?;
        Ok(())
    }

    /// Returns the number of a process's calls that are currently blocked.
    pub fn held(&self, name: &str) -> anyhow::Result<u32> {
        let mut number = [0; 4];
        File::open(self.control_path(name))?.read_exact_at(&mut number, 4)?;
        Ok(u32::from_ne_bytes(number))
    }

    /// Returns the sync calls of a process since its control file was created.
    pub fn syncs(&self, name: &str) -> anyhow::Result<Syncs> {
        let file = File::open(self.control_path(name))?;
        let number = |offset| -> anyhow::Result<u64> {
            let mut number = [0; 8];
            file.read_exact_at(&mut number, offset)?;
            Ok(u64::from_ne_bytes(number))
        };
        Ok(Syncs { fdatasyncs: number(8)?, fsyncs: number(16)?, ranges: number(24)? })
    }

    fn control_path(&self, name: &str) -> PathBuf {
        self.directory.path().join(format!("{name}.control"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wait::wait_for;

    /// Spawns a process that calls `fdatasync` and `fsync` once each, through libc.
    fn spawn_syncing_process(shim: &Shim, name: &str) -> anyhow::Result<std::process::Child> {
        let file = shim.directory.path().join("synced");
        let script = "import os, sys; f = open(sys.argv[1], 'wb'); f.write(b'x'); f.flush(); \
                      os.fdatasync(f.fileno()); os.fsync(f.fileno())";
        let child = Command::new("python3")
            .args(["-c", script])
            .arg(file)
            .envs(shim.environment(name)?)
            .spawn();
        child.context("python3 is needed")
    }

    #[tokio::test]
    async fn syncs_are_counted_and_held() -> anyhow::Result<()> {
        let shim = Shim::build()?;
        let mut free = spawn_syncing_process(&shim, "free")?;
        assert!(free.wait()?.success());
        let expected = Syncs { fdatasyncs: 1, fsyncs: 1, ranges: 0 };
        assert_eq!(shim.syncs("free")?, expected);

        shim.environment("held")?;
        shim.hold("held", true)?;
        let mut held = spawn_syncing_process(&shim, "held")?;
        wait_for("a held sync", Duration::from_secs(10), async || {
            match shim.held("held").map_err(|error| error.to_string())? {
                1 => Ok(()),
                other => Err(format!("{other} are held")),
            }
        })
        .await?;
        assert!(held.try_wait()?.is_none(), "the process continued although its sync is held");
        shim.hold("held", false)?;
        assert!(held.wait()?.success());
        assert_eq!(shim.syncs("held")?, expected);
        Ok(())
    }
}
