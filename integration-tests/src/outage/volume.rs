//! File systems of a given size. Mounting needs root.
//!
//! A [`Volume`] belongs to one node. The node's data directory is a symbolic link to the mount
//! point, so a cluster and its volumes can be dropped in either order. To cover a directory
//! of your choice, use a [`Mount`].

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::process::Command;

use anyhow::{Context, ensure};
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use tempfile::TempDir;
use test_faults::mount::Mount;

use crate::cluster::{Cluster, ClusterOptions, Node};
use crate::command::output_of;

const MIB: u64 = 1 << 20;

/// A mounted file system. Dropping it unmounts and deletes it.
#[derive(Debug)]
pub struct Volume {
    /// Declared first, so that it is unmounted before the directory is deleted.
    mount: Mount,
    /// Holds the mount point and the image.
    _directory: TempDir,
}

impl Volume {
    /// Mounts a tmpfs. Its files count against the memory cgroup of the process that writes them.
    pub fn tmpfs(bytes: u64) -> anyhow::Result<Self> {
        let directory = temporary_directory()?;
        let mount = Mount::tmpfs(&directory.path().join("mount"), bytes)?;
        Ok(Self { mount, _directory: directory })
    }

    /// Mounts an ext4 file system on a loop device, with about `bytes` available for files.
    pub fn ext4(bytes: u64) -> anyhow::Result<Self> {
        // A first image measures the file system's overhead.
        let available = Self::ext4_image(bytes)?.available_bytes()?;
        Self::ext4_image(bytes + bytes.saturating_sub(available))
    }

    pub fn available_bytes(&self) -> anyhow::Result<u64> {
        let status = statvfs(self.mount.path())?;
        Ok(status.f_bavail * status.f_frsize)
    }

    /// Makes this volume the data directory of a stopped node. The node loses its data.
    pub fn attach(&self, node: &Node) -> anyhow::Result<()> {
        ensure!(!node.is_started(), "{} is running", node.name);
        // If it is a link, this removes only the link.
        fs::remove_dir_all(&node.data_dir).context("cannot remove the data directory")?;
        symlink(self.mount.path(), &node.data_dir).context("cannot link the data directory")
    }

    fn ext4_image(bytes: u64) -> anyhow::Result<Self> {
        let directory = temporary_directory()?;
        let image = directory.path().join("image");
        fallocate(File::create(&image)?, FallocateFlags::empty(), 0, bytes.next_multiple_of(MIB))
            .with_context(|| format!("cannot allocate {}", image.display()))?;
        // The journal and the inode tables have the same size in every image.
        output_of(
            Command::new("mkfs.ext4")
                .args(["-q", "-F", "-b", "4096", "-m", "0", "-N", "32768", "-J", "size=32"])
                .args(["-E", "nodiscard,lazy_itable_init=0,lazy_journal_init=1"])
                .arg(&image),
        )?;

        let mut command = Command::new("mount");
        command.args(["-t", "ext4", "-o", "loop,noatime"]).arg(&image);
        let mount = Mount::run(&mut command, &directory.path().join("mount"))?;
        let volume = Self { mount, _directory: directory };

        let device = output_of(
            Command::new("findmnt")
                .args(["-n", "-o", "SOURCE", "--mountpoint"])
                .arg(volume.mount.path()),
        )?;
        // Otherwise the image's page cache would serve the reads that miss the node's own.
        output_of(Command::new("losetup").args(["--direct-io=on", &device]))?;
        Ok(volume)
    }
}

/// Starts a cluster with a node on each volume, and waits until every node is ready.
pub async fn start_on(volumes: &[Volume], options: ClusterOptions) -> anyhow::Result<Cluster> {
    let options = ClusterOptions { nodes: volumes.len(), ..options };
    let cluster = Box::pin(Cluster::start_without_bootstrap(options)).await?;
    for (node, volume) in cluster.nodes().iter().zip(volumes) {
        node.kill()?;
        volume.attach(node)?;
    }
    for node in cluster.nodes() {
        node.start()?;
    }
    for node in cluster.running() {
        cluster.wait_status(node, "/livez", 200).await?;
    }
    Box::pin(cluster.bootstrap()).await?;
    cluster.wait_ready().await?;
    Ok(cluster)
}

/// Returns the used space on each node's volume, including deleted files that are still open.
pub fn used_bytes(cluster: &Cluster) -> anyhow::Result<Vec<u64>> {
    let used = |node: &Node| -> anyhow::Result<u64> {
        let status = statvfs(&node.data_dir)?;
        Ok((status.f_blocks - status.f_bfree) * status.f_frsize)
    };
    cluster.nodes().iter().map(used).collect()
}

fn temporary_directory() -> anyhow::Result<TempDir> {
    Ok(tempfile::Builder::new().prefix("ringkv-volume-").tempdir()?)
}
