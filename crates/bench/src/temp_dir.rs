//! Temporary directories for the benchmark's data.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use test_faults::mount::Mount;

/// A directory that is removed recursively on drop.
#[derive(Debug)]
pub struct TempDir {
    path: PathBuf,
    mounts: Vec<Mount>,
}

impl TempDir {
    /// Creates the directory. Fails if it already exists.
    pub fn create(path: PathBuf) -> Result<Self> {
        fs::create_dir(&path).with_context(|| format!("cannot make {}", path.display()))?;
        Ok(Self { path, mounts: Vec::new() })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Mounts a tmpfs of this size on a new subdirectory, and returns the mount point.
    pub fn mount(&mut self, subdirectory: &str, bytes: u64) -> Result<PathBuf> {
        let point = self.path.join(subdirectory);
        let mount = Mount::tmpfs(&point, bytes).context("cannot mount a tmpfs (run as root)")?;
        self.mounts.push(mount);
        Ok(point)
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        // A mount point cannot be removed while it is in use.
        self.mounts.clear();
        if let Err(error) = fs::remove_dir_all(&self.path) {
            eprintln!("bench: cannot remove {}: {error}", self.path.display());
        }
    }
}
