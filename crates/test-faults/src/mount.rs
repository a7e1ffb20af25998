//! Mounts file systems, such as a small tmpfs that a node can fill. Mounting needs root.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::command::output_of;

/// A file system that stays mounted on a directory until it is dropped.
#[derive(Debug)]
pub struct Mount {
    path: PathBuf,
}

impl Mount {
    /// Mounts a tmpfs on `path`, and creates that directory if it is missing.
    pub fn tmpfs(path: &Path, bytes: u64) -> anyhow::Result<Self> {
        let mut command = Command::new("mount");
        command.args(["-t", "tmpfs", "-o", &format!("size={bytes}"), "tmpfs"]);
        Self::run(&mut command, path)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Runs a `mount` command that lacks only the mount point.
    pub fn run(command: &mut Command, path: &Path) -> anyhow::Result<Self> {
        fs::create_dir_all(path)?;
        output_of(command.arg(path))?;
        Ok(Self { path: path.to_owned() })
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        // Unmount lazily, because the node may still be running. The kernel releases the loop
        // device after the last file is closed.
        if let Err(error) = output_of(Command::new("umount").arg("-l").arg(&self.path)) {
            eprintln!("cannot unmount a volume: {error:#}");
        }
    }
}
