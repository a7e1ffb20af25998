//! Volumes and signals that a platform gives a node.

use std::fs;

use anyhow::ensure;
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use rustix::process::Signal;
use test_faults::mount::Mount;

use crate::mistakes::operator::{eventually, expect};

/// Returns a stopped node that belongs to no cluster, with an empty data directory.
async fn empty_node(arguments: &[&str]) -> anyhow::Result<Cluster> {
    let arguments = arguments.iter().map(|argument| (*argument).to_owned()).collect();
    let options = ClusterOptions { nodes: 1, arguments, ..ClusterOptions::default() };
    let cluster = Cluster::start_without_bootstrap(options).await?;

    cluster.node(0).kill()?;
    cluster.node(0).wipe()?;
    fs::create_dir_all(&cluster.node(0).data_dir)?;
    Ok(cluster)
}

async fn start(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.node(0).start()?;
    cluster.wait_status(0, "/livez", 200).await?;
    cluster.bootstrap().await?;
    cluster.wait_ready().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_directories_and_a_hangup_do_not_end_a_node() -> anyhow::Result<()> {
    let cluster = empty_node(&[]).await?;
    for entry in [".snapshot", ".zfs"] {
        fs::create_dir(cluster.node(0).data_dir.join(entry))?;
    }
    start(&cluster).await?;

    cluster.node(0).signal(Signal::HUP)?;
    expect(&cluster, "put key value", 0, "").await?;
    let (_, status) = cluster.node(0).terminate(READY_DEADLINE).await?;
    ensure!(status.success(), "it ended with {status}");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_in_memory_causes_a_warning() -> anyhow::Result<()> {
    let cluster = empty_node(&["--disk-reserve-bytes", "16MiB"]).await?;
    let memory = Mount::tmpfs(&cluster.node(0).data_dir, 256 << 20)?;
    start(&cluster).await?;

    eventually(&cluster, "check", 0, "WARN disks the data of n1 is in memory").await?;
    ensure!(cluster.node(0).log().contains("the data directory is in memory"));
    cluster.node(0).kill()?;
    drop(memory);
    cluster.finish()
}
