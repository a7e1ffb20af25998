//! A node's file system, which can be unmounted, mounted elsewhere and resized.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::ensure;
use rustix::fs::statvfs;
use test_faults::mount::Mount;

use crate::cluster::{Node, READY_DEADLINE};
use crate::command::output_of;
use crate::wait::wait_for;

/// The usual size. Only files take memory.
const VOLUME_BYTES: u64 = 1 << 30;

/// A tmpfs that is usually mounted on a node's data directory.
#[derive(Debug)]
pub struct Volume {
    data_dir: PathBuf,
    /// The mount on `data_dir`.
    attachment: Option<Mount>,
    /// Keeps the files while the volume is detached.
    storage: Mount,
}

impl Volume {
    /// Gives a stopped node an empty volume.
    pub fn create(node: &Node) -> anyhow::Result<Self> {
        let storage = Mount::tmpfs(&node.data_dir.with_file_name("volume"), VOLUME_BYTES)?;
        let mut volume = Self { data_dir: node.data_dir.clone(), attachment: None, storage };
        volume.attach()?;
        Ok(volume)
    }

    pub fn attach(&mut self) -> anyhow::Result<()> {
        self.attachment = Some(self.mount_on(&self.data_dir)?);
        Ok(())
    }

    /// Leaves a stopped node with an empty mount point.
    pub fn detach(&mut self, node: &Node) -> anyhow::Result<()> {
        self.attachment = None;
        // A failed unmount must not cost the volume's files.
        let probe = Command::new("mountpoint").arg("-q").arg(&self.data_dir).status()?;
        ensure!(!probe.success(), "the volume of {} is still mounted", node.name);
        node.wipe()
    }

    /// Also mounts the volume on `path`, until the result is dropped.
    pub fn mount_on(&self, path: &Path) -> anyhow::Result<Mount> {
        let mut command = Command::new("mount");
        // Otherwise a later mount on `path` would also cover the volume's other mount points.
        command.args(["--bind", "--make-private"]).arg(self.storage.path());
        Mount::run(&mut command, path)
    }

    /// Shrinks the volume until `bytes` are free.
    pub async fn leave_free(&self, bytes: u64) -> anyhow::Result<()> {
        let shrink = || {
            let status = statvfs(self.storage.path())?;
            self.resize((status.f_blocks - status.f_bfree) * status.f_frsize + bytes)
        };
        // Shrinking fails if the files have just outgrown the new size.
        wait_for("a smaller volume", READY_DEADLINE, async || {
            shrink().map_err(|error| format!("{error:#}"))
        })
        .await
    }

    pub fn restore_size(&self) -> anyhow::Result<()> {
        self.resize(VOLUME_BYTES)
    }

    pub fn copy_to(&self, path: &Path) -> anyhow::Result<()> {
        output_of(Command::new("cp").arg("-aT").args([self.storage.path(), path])).map(drop)
    }

    fn resize(&self, bytes: u64) -> anyhow::Result<()> {
        let options = format!("remount,size={bytes}");
        output_of(Command::new("mount").args(["-o", &options]).arg(self.storage.path())).map(drop)
    }
}
