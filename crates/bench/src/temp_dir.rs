//! Temporary directories for the benchmark's data.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

/// A directory that is removed recursively on drop.
#[derive(Debug)]
pub struct TempDir {
    path: PathBuf,
    mounts: Vec<PathBuf>,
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
        fs::create_dir_all(&point)?;
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &format!("size={bytes}"), "tmpfs"]).arg(&point);
        let output = mount.output().context("cannot run mount")?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "cannot mount a tmpfs (run as root): {}", error.trim());
        self.mounts.push(point.clone());
        Ok(point)
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        for point in &self.mounts {
            // If this fails, the removal below reports the directory.
            let _ = Command::new("umount").arg("-l").arg(point).output();
        }
        if let Err(error) = fs::remove_dir_all(&self.path) {
            eprintln!("bench: cannot remove {}: {error}", self.path.display());
        }
    }
}
