//! Makes a node's disk hang, slow down or fail. The shim is a small C library that is compiled at
//! run time and loaded into nodes with `LD_PRELOAD`.
//!
//! Killing a process does not reveal a missing sync, because its writes survive in the page cache.
//! Holding a sync does: any write that is acknowledged meanwhile did not wait for the sync. The
//! shim intercepts only libc calls, not raw system calls.

use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tempfile::TempDir;

use crate::preload;

/// Number of ports that can be redirected.
pub const REDIRECTS: usize = 3;

const SOURCE: &str = include_str!("shim/sync.c");
const CONTROL_BYTES: u64 = 8192;
/// Offsets in the control file, whose layout is defined in `shim/sync.c`.
const HOLD_AT: u64 = 0;
const MEASURING_AT: u64 = 32;
const CALLS_AT: u64 = 36;
const PASSING_AT: u64 = 40;
const FAULT_AT: u64 = 48;
const BANDWIDTH_AT: u64 = 52;
const READ_DELAY_AT: u64 = 56;
const WRITE_DELAY_AT: u64 = 64;
const SYNC_DELAY_AT: u64 = 72;
const COUNTS_AT: u64 = 80;
const PORTS_AT: u64 = 112;
const DIRECTORY_AT: u64 = 160;
const UNREADABLE_AT: u64 = 4256;
const OPEN_ERROR_AT: u64 = 4288;
const OPEN_SUFFIX_AT: u64 = 4296;
const OPEN_SUFFIX_BYTES: usize = 64;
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

/// Counts of the reads and opens of a [measured](Shim::measure) process.
#[derive(Clone, Copy, Debug)]
pub struct CallCounts {
    /// `pread` calls of all threads.
    pub reads: u64,
    /// `pread` calls of the core thread.
    pub core_reads: u64,
    /// Files that the core thread opened read-only.
    pub core_read_opens: u64,
    /// Files that the core thread opened for writing, such as a new WAL file.
    pub core_write_opens: u64,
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
        Self::build_in(&std::env::temp_dir())
    }

    /// Compiles the library in a new subdirectory of `parent`.
    pub fn build_in(parent: &Path) -> anyhow::Result<Self> {
        // Use an absolute path, because the nodes may have a different working directory.
        let parent = fs::canonicalize(parent)?;
        let directory = tempfile::Builder::new().prefix("ringkv-shim-").tempdir_in(parent)?;
        preload::compile(SOURCE, &directory.path().join("sync.so"))?;
        Ok(Self { directory: Arc::new(directory) })
    }

    /// Returns the environment variables that make a process load the library and find its control
    /// file. Creates the file if it does not exist. Processes with the same `name` share the file.
    pub fn environment_paths(&self, name: &str) -> anyhow::Result<Vec<(&'static str, PathBuf)>> {
        let path = self.control_path(name);
        let file = File::options().create(true).truncate(false).write(true).open(&path)?;
        file.set_len(CONTROL_BYTES)?;
        Ok(vec![("LD_PRELOAD", self.directory.path().join("sync.so")), (CONTROL_VARIABLE, path)])
    }

    /// Like [`Shim::environment_paths`], but as strings.
    pub fn environment(&self, name: &str) -> anyhow::Result<Vec<(String, String)>> {
        let variables = self.environment_paths(name)?.into_iter();
        Ok(variables.map(|(key, path)| (key.to_owned(), path.display().to_string())).collect())
    }

    /// Prepares a process for a benchmark: its reads and opens are counted, and its syncs go
    /// straight to the disk after their delay. Power cuts and bandwidth limits then do not work.
    pub fn measure(&self, name: &str) -> anyhow::Result<()> {
        self.set(name, MEASURING_AT, &1_u32.to_ne_bytes())
    }

    /// Blocks or unblocks the syncs of a process.
    pub fn hold(&self, name: &str, is_held: bool) -> anyhow::Result<()> {
        self.set(name, HOLD_AT, &u32::from(is_held).to_ne_bytes())
    }

    /// Makes all further syncs of a process fail, as on a broken disk.
    pub fn fail(&self, name: &str) -> anyhow::Result<()> {
        self.set(name, HOLD_AT, &2_u32.to_ne_bytes())
    }

    /// Adds `delay` to every sync of a process.
    pub fn delay(&self, name: &str, delay: Duration) -> anyhow::Result<()> {
        self.delay_calls(name, Calls::Syncs, delay)
    }

    /// Adds `delay` to every `pread`, `write` to a file, or sync of a process. A new delay also
    /// applies to waiting calls.
    pub fn delay_calls(&self, name: &str, calls: Calls, delay: Duration) -> anyhow::Result<()> {
        let offset = match calls {
            Calls::Reads => READ_DELAY_AT,
            Calls::Writes => WRITE_DELAY_AT,
            Calls::Syncs => SYNC_DELAY_AT,
        };
        self.set(name, offset, &u64::try_from(delay.as_micros())?.to_ne_bytes())
    }

    /// Redirects a process's new connections from each loopback port in `from` to its counterpart
    /// in `to`.
    pub fn redirect(
        &self,
        name: &str,
        from: [u16; REDIRECTS],
        to: [u16; REDIRECTS],
    ) -> anyhow::Result<()> {
        let fields = [from, to].map(|ports| ports.map(|port| u64::from(port).to_ne_bytes()));
        self.set(name, PORTS_AT, fields.as_flattened().as_flattened())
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

    /// Makes a process's reads of a byte range of `file` fail as on a bad sector: direct reads with
    /// ENODATA, and others with EIO. Replaces the previous range.
    ///
    /// The error follows the inode: it survives a rename or an overwrite, and a new file of the
    /// same name is readable. Keep `file` open, so that no new file reuses the inode.
    pub fn make_unreadable(
        &self,
        name: &str,
        file: &File,
        range: Range<u64>,
    ) -> anyhow::Result<()> {
        let metadata = file.metadata()?;
        let fields = [metadata.dev(), metadata.ino(), range.start, range.end].map(u64::to_ne_bytes);
        self.set(name, UNREADABLE_AT, fields.as_flattened())
    }

    /// Makes a process's read-only opens of the paths that end in `suffix` fail with `errno`, such as
    /// EMFILE. An `errno` of 0 ends the fault.
    pub fn fail_opens(&self, name: &str, suffix: &str, errno: i32) -> anyhow::Result<()> {
        anyhow::ensure!(suffix.len() < OPEN_SUFFIX_BYTES, "the suffix {suffix} is too long");
        self.set(name, OPEN_ERROR_AT, &0_u64.to_ne_bytes())?;
        self.set(name, OPEN_SUFFIX_AT, format!("{suffix}\0").as_bytes())?;
        self.set(name, OPEN_ERROR_AT, &u64::try_from(errno)?.to_ne_bytes())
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

    /// Returns the reads and opens of a process since [`Shim::reset_call_counts`].
    pub fn call_counts(&self, name: &str) -> anyhow::Result<CallCounts> {
        let mut fields = [[0_u8; 8]; 4];
        File::open(self.control_path(name))?.read_exact_at(fields.as_flattened_mut(), COUNTS_AT)?;
        let [reads, core_reads, core_read_opens, core_write_opens] = fields.map(u64::from_ne_bytes);
        Ok(CallCounts { reads, core_reads, core_read_opens, core_write_opens })
    }

    /// Sets the [`CallCounts`] of a process to zero.
    pub fn reset_call_counts(&self, name: &str) -> anyhow::Result<()> {
        self.set(name, COUNTS_AT, &[0; size_of::<CallCounts>()])
    }

    fn control_path(&self, name: &str) -> PathBuf {
        self.directory.path().join(format!("{name}.control"))
    }
}
