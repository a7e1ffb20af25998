//! Applies the [disk shim](test_faults::shim) to all processes of a benchmark at once.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use test_faults::shim::{self, CallCounts, Calls, REDIRECTS};

/// The name of the control file that all processes share.
const ALL: &str = "all";

/// The compiled library and its control file.
pub struct Shim {
    library: shim::Shim,
    environment: Vec<(&'static str, PathBuf)>,
}

impl Shim {
    /// Compiles the library in a new subdirectory.
    pub fn build(parent: &Path) -> Result<Self> {
        let library = shim::Shim::build_in(parent)?;
        let environment = library.environment_paths(ALL)?;
        library.measure(ALL)?;
        Ok(Self { library, environment })
    }

    /// Returns the environment variables that load the library into a process.
    pub fn environment(&self) -> Vec<(&'static str, PathBuf)> {
        self.environment.clone()
    }

    /// Adds a delay to each `fsync` and `fdatasync`.
    pub fn delay_syncs(&self, delay: Duration) -> Result<()> {
        self.library.delay(ALL, delay)
    }

    /// Adds a delay to each read, write and sync of a file. A shorter delay also applies to waiting calls.
    pub fn delay_all(&self, delay: Duration) -> Result<()> {
        for calls in [Calls::Reads, Calls::Syncs, Calls::Writes] {
            self.library.delay_calls(ALL, calls, delay)?;
        }
        Ok(())
    }

    /// Redirects new connections from each loopback port in `from` to its counterpart in `to`.
    pub fn redirect(&self, from: [u16; REDIRECTS], to: [u16; REDIRECTS]) -> Result<()> {
        self.library.redirect(ALL, from, to)
    }

    /// Adds a delay to each `pread`, and resets the counters.
    pub fn start(&self, delay: Duration) -> Result<()> {
        self.library.delay_calls(ALL, Calls::Reads, delay)?;
        self.library.reset_call_counts(ALL)
    }

    /// Removes the delay. Returns the calls of all processes since `start`.
    pub fn stop(&self) -> Result<CallCounts> {
        let counts = self.library.call_counts(ALL)?;
        self.start(Duration::ZERO)?;
        Ok(counts)
    }
}
