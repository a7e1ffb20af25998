//! A node changes only the directory that it has locked, and exits if its path leads elsewhere.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::SystemTime;

use anyhow::ensure;
use integration_tests::cluster::{Cluster, ClusterOptions, Node, READY_DEADLINE};
use integration_tests::ledger::Ledger;
use storage::EXIT_STORE_FAILED;
use test_faults::mount::Mount;

use crate::damaged_disks::{fill, flip, newest, start, stop, wait_logged};
use crate::mistakes::operator::expect;

/// Returns the time of the last change of a directory, and of everything in it.
fn changes(path: &Path) -> anyhow::Result<BTreeMap<PathBuf, SystemTime>> {
    let mut found = BTreeMap::from([(path.to_owned(), path.metadata()?.modified()?)]);
    if path.is_dir() {
        for entry in fs::read_dir(path)? {
            found.extend(changes(&entry?.path())?);
        }
    }
    Ok(found)
}

fn bind(volume: &Path, on: &Path) -> anyhow::Result<Mount> {
    Mount::run(Command::new("mount").arg("--bind").arg(volume), on)
}

async fn expect_exit(node: &Node) -> anyhow::Result<()> {
    check_exit(node, node.wait_exit(READY_DEADLINE).await?)
}

fn check_exit(node: &Node, status: ExitStatus) -> anyhow::Result<()> {
    let log = node.log();
    let last = log.lines().last().unwrap_or_default();
    ensure!(status.code() == Some(EXIT_STORE_FAILED), "{status}: {last}");

    let reason = format!("stopping because {}", node.data_dir.display());
    ensure!(last.contains(&reason), "{last}");
    ensure!(!log.contains("/proc/self"), "the log names a descriptor: {log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volumes_that_are_mounted_after_the_start_keep_their_data() -> anyhow::Result<()> {
    let cluster = start(&[], 4).await?;
    let ledger = Ledger::default();
    fill(&cluster, &ledger, "key").await?;
    expect(&cluster, "compact", 0, "").await?;
    Node::kill_all(cluster.nodes().iter());

    let mut mounts = Vec::new();
    for (index, node) in cluster.nodes().iter().enumerate() {
        let volume = node.data_dir.with_file_name("volume");
        fs::rename(&node.data_dir, &volume)?;
        let before = changes(&volume)?;
        node.start()?;
        cluster.wait_status(index, "/livez", 200).await?;

        mounts.push(bind(&volume, &node.data_dir)?);
        expect_exit(node).await?;
        ensure!(changes(&volume)? == before, "{} has changed its volume", node.name);
    }

    cluster.nodes().iter().try_for_each(Node::start)?;
    cluster.wait_ready().await?;
    ledger.check_everywhere(&cluster).await?;
    Node::kill_all(cluster.nodes().iter());
    drop(mounts);
    cluster.finish()
}

/// Makes a node's path lead to `other`, a copy of the directory that holds its data directory.
type Redirect = fn(data: &Path, other: &Path) -> anyhow::Result<Option<Mount>>;

fn link(path: &Path, to: &Path) -> anyhow::Result<Option<Mount>> {
    fs::rename(path, path.with_extension("old"))?;
    symlink(to, path)?;
    Ok(None)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_exits_however_its_path_is_redirected() -> anyhow::Result<()> {
    let redirects: [Redirect; 5] = [
        |data, other| bind(other, &data.join("..").canonicalize()?).map(Some),
        |data, other| bind(&other.join("data/db"), &data.join("db")).map(Some),
        |data, other| link(data, &other.join("data")),
        |data, other| link(&data.join("db"), &other.join("data/db")),
        |data, other| {
            fs::remove_dir_all(data)?;
            symlink(other.join("data"), data)?;
            Ok(None)
        },
    ];
    let options = ClusterOptions { nodes: redirects.len(), ..ClusterOptions::default() };
    let cluster = Cluster::start_without_bootstrap(options).await?;

    for (node, redirect) in cluster.nodes().iter().zip(redirects) {
        let other = cluster.directory().join(format!("other-{}", node.name));
        fs::create_dir(&other)?;
        node.snapshot(&other.join("data"))?;
        let before = changes(&other)?;

        node.pause()?;
        let mount = redirect(&node.data_dir, &other)?;
        node.resume()?;
        let status = node.wait_exit(READY_DEADLINE).await?;
        // A mount over the parent hides the log.
        drop(mount);
        check_exit(node, status)?;
        ensure!(changes(&other)? == before, "{} has changed the other directory", node.name);
    }
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_volume_is_unmounted_leaves_the_mount_point_empty() -> anyhow::Result<()> {
    let cluster = start(&[], 4).await?;
    let node = cluster.node(0);
    stop(&cluster, 0).await?;
    let volume = node.data_dir.with_file_name("volume");
    fs::rename(&node.data_dir, &volume)?;
    let mount = bind(&volume, &node.data_dir)?;
    cluster.restart(0).await?;

    drop(mount);
    expect_exit(node).await?;
    ensure!(fs::read_dir(&node.data_dir)?.count() == 0, "the mount point is not empty");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_corrupt_store_does_not_set_another_one_aside() -> anyhow::Result<()> {
    let cluster = start(&["--rejoin"], 4).await?;
    let node = cluster.node(0);
    fill(&cluster, &Ledger::default(), "key").await?;
    stop(&cluster, 0).await?;
    cluster.node(1).kill()?;
    let volume = node.data_dir.with_file_name("volume");
    node.snapshot(&volume)?;
    let before = changes(&volume)?;

    flip(&newest(&cluster, 0, ".log")?, 50)?;
    node.start()?;
    wait_logged(&cluster, 0, "keeps its corrupt store").await?;
    let mount = bind(&volume, &node.data_dir)?;
    cluster.node(1).start()?;

    expect_exit(node).await?;
    ensure!(changes(&volume)? == before, "the intact volume has changed");
    drop(mount);
    cluster.finish()
}
