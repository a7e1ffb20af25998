//! Compiles and controls `shim.c`, which makes the nodes' disk reads slow and counts them. It can
//! also delay their syncs and writes, and redirect their connections.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::temp_dir::TempDir;

/// The first fields of `struct control`: the delay of reads, then the counters.
const FIELDS: usize = 5;
/// Byte offsets of the other fields.
const SYNC_DELAY_OFFSET: u64 = 8 * FIELDS as u64;
const WRITE_DELAY_OFFSET: u64 = SYNC_DELAY_OFFSET + 8;
const PORTS_OFFSET: u64 = WRITE_DELAY_OFFSET + 8;
/// Number of ports that can be redirected.
const REDIRECTS: usize = 3;

/// The compiled library and its control file.
pub struct Shim {
    dir: TempDir,
    control: File,
}

/// System call counts, summed over all nodes.
#[derive(Clone, Copy, Debug)]
pub struct Calls {
    /// `pread` calls of all threads.
    pub reads: u64,
    /// `pread` calls of the core thread.
    pub core_reads: u64,
    /// Files that the core thread opened read-only.
    pub core_read_opens: u64,
    /// Files that the core thread opened for writing, such as a new WAL file.
    pub core_write_opens: u64,
}

impl Shim {
    /// Compiles the library in a new subdirectory.
    pub fn build(parent: &Path) -> Result<Self> {
        // Use an absolute path, because the nodes have a different working directory.
        let dir = TempDir::create(fs::canonicalize(parent)?.join("shim"))?;
        fs::write(dir.path().join("shim.c"), include_str!("shim.c"))?;
        let output = Command::new("cc")
            .args(["-std=c11", "-O2", "-shared", "-fPIC", "-o", "shim.so", "shim.c"])
            .current_dir(dir.path())
            .output()
            .context("cannot run the C compiler `cc`")?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "shim.c does not compile: {errors}");
        let control = File::create_new(dir.path().join("control"))?;
        control.set_len(PORTS_OFFSET + 2 * 8 * REDIRECTS as u64)?;
        Ok(Self { dir, control })
    }

    /// Returns the environment variables that load the library into a process.
    pub fn environment(&self) -> Vec<(&'static str, PathBuf)> {
        let path = |name| self.dir.path().join(name);
        vec![("LD_PRELOAD", path("shim.so")), ("RINGKV_READS_CONTROL", path("control"))]
    }

    /// Adds a delay to each `fsync` and `fdatasync`.
    pub fn delay_syncs(&self, delay: Duration) -> Result<()> {
        let micros = u64::try_from(delay.as_micros())?;
        Ok(self.control.write_all_at(&micros.to_ne_bytes(), SYNC_DELAY_OFFSET)?)
    }

    /// Adds a delay to each read, write and sync of a file. A shorter delay also applies to waiting calls.
    pub fn delay_all(&self, delay: Duration) -> Result<()> {
        let micros = u64::try_from(delay.as_micros())?.to_ne_bytes();
        let mut offsets = [0, SYNC_DELAY_OFFSET, WRITE_DELAY_OFFSET].into_iter();
        Ok(offsets.try_for_each(|offset| self.control.write_all_at(&micros, offset))?)
    }

    /// Redirects new connections from each loopback port in `from` to its counterpart in `to`.
    pub fn redirect(&self, from: [u16; REDIRECTS], to: [u16; REDIRECTS]) -> Result<()> {
        let fields = [from, to].map(|ports| ports.map(|port| u64::from(port).to_ne_bytes()));
        Ok(self.control.write_all_at(fields.as_flattened().as_flattened(), PORTS_OFFSET)?)
    }

    /// Adds a delay to each `pread`, and resets the counters.
    pub fn start(&self, delay: Duration) -> Result<()> {
        let mut fields = [[0; 8]; FIELDS];
        fields[0] = u64::try_from(delay.as_micros())?.to_ne_bytes();
        Ok(self.control.write_all_at(fields.as_flattened(), 0)?)
    }

    /// Removes the delay. Returns the calls counted since `start`.
    pub fn stop(&self) -> Result<Calls> {
        let mut fields = [[0; 8]; FIELDS];
        self.control.read_exact_at(fields.as_flattened_mut(), 0)?;
        self.start(Duration::ZERO)?;
        let [_, reads, core_reads, core_read_opens, core_write_opens] =
            fields.map(u64::from_ne_bytes);
        Ok(Calls { reads, core_reads, core_read_opens, core_write_opens })
    }
}
