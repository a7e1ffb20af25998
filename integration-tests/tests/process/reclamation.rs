//! Disk space is reclaimed automatically, whatever freed it.

use std::fs;
use std::time::Duration;

use anyhow::ensure;
use integration_tests::cluster::{Cluster, ClusterOptions, Node};
use integration_tests::measure::key_in;
use integration_tests::plans::{finish, kvctl_ok, kvctl_through, serve};
use integration_tests::wait::wait_for;
use kvapi::PutOptions;
use kvapi::batch::BatchOp;
use placement::PartitionId;
use rand::RngExt;

const MIB: u64 = 1 << 20;
const VALUE_BYTES: usize = 256 << 10;
const DEADLINE: Duration = Duration::from_secs(60);

/// Returns a key. Consecutive numbers are spread evenly across the partitions.
fn key(cluster: &Cluster, number: u32) -> String {
    let partition = PartitionId::new(number % cluster.partitions());
    key_in(partition, cluster.partitions(), &format!("key-{number}"))
}

/// Writes `keys` keys with incompressible values.
async fn fill(cluster: &Cluster, keys: u32) -> anyhow::Result<()> {
    let mut value = vec![0_u8; VALUE_BYTES];
    rand::rng().fill(&mut value[..]);
    for number in 0..keys {
        let key = key(cluster, number);
        wait_for("a write", DEADLINE, async || {
            let options = PutOptions::default();
            let put = cluster.client().put(key.as_bytes(), value.clone().into(), &options).await;
            put.map(drop).map_err(|error| error.to_string())
        })
        .await?;
    }
    Ok(())
}

/// Flushes n1's memtables to files.
async fn flush_first(cluster: &Cluster) -> anyhow::Result<()> {
    let output = kvctl_through(&[cluster.node(0)], &["compact", "n1"]).await?;
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}

/// Returns the size of a node's store, without the WAL.
fn stored_bytes(node: &Node) -> u64 {
    let entries = fs::read_dir(node.data_dir.join("db")).into_iter().flatten().flatten();
    let files = entries.filter(|it| it.path().extension().is_none_or(|found| found != "log"));
    files.filter_map(|it| it.metadata().ok()).map(|found| found.len()).sum()
}

async fn wait_until_at_most(node: &Node, bytes_max: u64) -> anyhow::Result<()> {
    wait_for("the space to be reclaimed", DEADLINE, async || match stored_bytes(node) {
        bytes if bytes <= bytes_max => Ok(()),
        bytes => Err(format!("{} MiB instead of {}", bytes / MIB, bytes_max / MIB)),
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overwriting_large_values_with_small_ones_frees_their_space() -> anyhow::Result<()> {
    let cluster =
        Cluster::start(ClusterOptions { partitions: 2, ..ClusterOptions::default() }).await?;
    fill(&cluster, 96).await?;
    flush_first(&cluster).await?;
    ensure!(stored_bytes(cluster.node(0)) > 16 * MIB, "the values are not in files");

    // Each partition frees 12 MiB in one step. A compaction between smaller steps could leave a rest
    // that is too small to reclaim.
    let small: Vec<_> = (0..96).map(|it| BatchOp::put(key(&cluster, it), "small")).collect();
    wait_for("the overwrite", DEADLINE, async || {
        cluster.client().txn(small.clone()).await.map(drop).map_err(|error| error.to_string())
    })
    .await?;
    wait_until_at_most(cluster.node(0), 8 * MIB).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_that_was_kept_during_an_outage_frees_its_space() -> anyhow::Result<()> {
    let cluster =
        Cluster::start(ClusterOptions { partitions: 8, ..ClusterOptions::default() }).await?;
    cluster.node(2).kill()?;
    for _ in 0..12 {
        fill(&cluster, 8).await?;
    }
    flush_first(&cluster).await?;
    ensure!(stored_bytes(cluster.node(0)) > 16 * MIB, "the log was not kept");
    cluster.restart(2).await?;
    wait_until_at_most(cluster.node(0), 10 * MIB).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_restarts_right_after_a_plan_frees_the_replicas_that_have_left()
-> anyhow::Result<()> {
    let mut cluster = Cluster::start(ClusterOptions::default()).await?;
    fill(&cluster, 160).await?;
    flush_first(&cluster).await?;
    // The spare joins n1's zone, so n1 loses about half of its 40 MiB.
    let spare = cluster.add_spare("z1").await?;
    kvctl_ok(&cluster, &["join", &cluster.node(spare).name]).await?;
    serve(&cluster, 0).await?;
    finish(&cluster, 0).await?;
    cluster.node(0).kill()?;
    cluster.restart(0).await?;
    wait_until_at_most(cluster.node(0), 32 * MIB).await?;
    cluster.finish()
}
