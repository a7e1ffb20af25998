//! A node that returns after many writes catches up within `memory_bytes`, and so do its leaders.

use anyhow::ensure;
use integration_tests::cluster::{Cluster, ClusterOptions};
use integration_tests::outage::bulk::Bulk;
use integration_tests::outage::{Commits, peak_resident_bytes};

use super::{ABSENT, CATCH_UP_DEADLINE, MIB, OTHERS, VALUE_BYTES, return_with_all_data};

const MEMORY_BYTES: u64 = 256 * MIB;
/// Enough that every partition's log stays below `log_retain_bytes_max`, so that the node catches
/// up from the log.
const PARTITIONS: u32 = 128;
/// 32 MiB of data.
const KEYS: usize = 512;
/// All rounds together write 1.5 times `MEMORY_BYTES`.
const ROUNDS: usize = 12;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_returning_node_and_its_leaders_stay_within_their_memory() -> anyhow::Result<()> {
    let (cluster, bulk) = Box::pin(write_during_outage()).await?;
    Box::pin(return_with_all_data(&cluster, &bulk)).await?;
    check_memory(&cluster, &cluster.running())?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_is_killed_while_it_catches_up_stays_within_its_memory_both_times()
-> anyhow::Result<()> {
    let (cluster, bulk) = Box::pin(write_during_outage()).await?;
    let commits = Commits::read(&cluster).await?;
    cluster.node(ABSENT).start()?;
    commits.wait_applied(&cluster, ABSENT, commits.entries() * 2 / 3, CATCH_UP_DEADLINE).await?;
    check_memory(&cluster, &[ABSENT])?;
    cluster.node(ABSENT).kill()?;
    Box::pin(return_with_all_data(&cluster, &bulk)).await?;
    check_memory(&cluster, &cluster.running())?;
    cluster.finish()
}

/// Starts a cluster, kills a node, and writes more than a node's memory holds.
async fn write_during_outage() -> anyhow::Result<(Cluster, Bulk)> {
    let arguments = vec!["--memory-bytes".to_owned(), MEMORY_BYTES.to_string()];
    let options = ClusterOptions { partitions: PARTITIONS, arguments, ..ClusterOptions::default() };
    let cluster = Cluster::start(options).await?;
    cluster.node(ABSENT).kill()?;
    let bulk = Bulk::uniform(KEYS, VALUE_BYTES);
    for _ in 0..ROUNDS {
        bulk.write_round(&cluster, &OTHERS).await?;
    }
    Ok((cluster, bulk))
}

fn check_memory(cluster: &Cluster, nodes: &[usize]) -> anyhow::Result<()> {
    for node in nodes.iter().map(|index| cluster.node(*index)) {
        let peak = peak_resident_bytes(node)?;
        let report = format!("{} used {} of {} MiB", node.name, peak / MIB, MEMORY_BYTES / MIB);
        ensure!(peak <= MEMORY_BYTES, "{report}");
        println!("{report}");
    }
    Ok(())
}
