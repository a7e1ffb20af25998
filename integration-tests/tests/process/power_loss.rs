//! All nodes lose power at the same time, and unsynced data is lost.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::ledger::Ledger;
use integration_tests::linearizability::seed_from_environment;
use integration_tests::load::{Load, LoadOptions};
use integration_tests::power_cut::{Loss, lose_unsynced};
use integration_tests::shim::Shim;
use integration_tests::wait::{hold, wait_for};
use rand::SeedableRng;
use rand::rngs::SmallRng;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_acknowledged_write_survives_a_power_cut_under_load() -> anyhow::Result<()> {
    check_survives(Loss::Tail).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_start_although_their_disks_have_reordered_and_torn_the_last_writes()
-> anyhow::Result<()> {
    check_survives(Loss::Sectors).await
}

async fn check_survives(loss: Loss) -> anyhow::Result<()> {
    let mut random = SmallRng::seed_from_u64(seed_from_environment()?);
    let disks = Shim::build()?;
    let options = ClusterOptions { preload: Some(disks.clone()), ..ClusterOptions::default() };
    let cluster = Cluster::start(options).await?;
    let ledger = Arc::new(Ledger::default());
    for prefix in ["first", "second"] {
        let options = LoadOptions { prefix, ..LoadOptions::default() };
        let load = Load::start(&cluster.addresses(), &options, &ledger);
        ledger.wait_acknowledged(1000).await?;
        // Block syncs, so that every node has unsynced writes.
        for node in cluster.nodes() {
            disks.hold(&node.name, true)?;
            hold(Duration::from_millis(50)).await;
        }
        for node in cluster.nodes() {
            node.kill()?;
        }
        load.stop().await?;
        for node in cluster.nodes() {
            let lost = lose_unsynced(&node.data_dir, loss, &mut random)?;
            println!("{} has lost {lost} bytes", node.name);
            disks.hold(&node.name, false)?;
            node.start()?;
        }
        cluster.wait_ready().await?;
        for node in 0..cluster.nodes().len() {
            ledger.check_through(&cluster.addresses(), node).await?;
        }
    }
    let totals = ledger.totals();
    println!("writes over two power cuts: {totals:?}");
    ensure!(
        totals.acknowledged > 200,
        "too few writes were acknowledged to prove anything: {totals:?}"
    );
    wait_replicas_agree(&cluster).await?;
    cluster.finish()
}

/// Waits until all replicas of each partition have the same applied index. Writes must have
/// stopped.
async fn wait_replicas_agree(cluster: &Cluster) -> anyhow::Result<()> {
    wait_for("replicas at the same index", READY_DEADLINE, async || {
        let applied = applied_indexes(cluster).await.map_err(|error| format!("{error:#}"))?;
        let differ = applied.iter().find(|of_partition| {
            of_partition.len() != cluster.nodes().len()
                || of_partition.iter().any(|index| *index != of_partition[0])
        });
        match differ {
            None => Ok(()),
            Some(differ) => Err(format!("{differ:?}")),
        }
    })
    .await
}

/// Returns the applied indexes of each partition's replicas.
async fn applied_indexes(cluster: &Cluster) -> anyhow::Result<Vec<Vec<u64>>> {
    let mut applied = vec![Vec::new(); cluster.partitions() as usize];
    for node in 0..cluster.nodes().len() {
        let info = cluster.info(node).await?;
        for replica in info.replicas.context("a node does not list its replicas")? {
            applied[replica.partition.as_usize()].push(replica.applied_index);
        }
    }
    Ok(applied)
}
