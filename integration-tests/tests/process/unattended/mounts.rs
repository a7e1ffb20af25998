//! Nodes that start without their volumes and return on them, and evicted nodes that an owner needs.

use std::fs;

use anyhow::ensure;
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::ledger::Ledger;
use integration_tests::plans::{PLAN_DEADLINE, wait_check};
use integration_tests::wait::wait_for;
use kvapi::NodeStage;
use placement::NodeId;

use super::rejoin::{evict, rejoining, wait_stage};
use crate::damaged_disks::fill;
use crate::mistakes::operator::{eventually, expect, expect_no_warning};

/// Restarts nodes with their other data directories, which are empty at first.
fn flip(cluster: &Cluster, nodes: &[usize]) -> anyhow::Result<()> {
    for node in nodes.iter().map(|node| cluster.node(*node)) {
        node.kill()?;

        let hidden = node.data_dir.with_extension("hidden");
        let swapped = node.data_dir.with_extension("swapped");
        fs::create_dir_all(&hidden)?;
        fs::rename(&node.data_dir, &swapped)?;
        fs::rename(&hidden, &node.data_dir)?;
        fs::rename(&swapped, &hidden)?;
    }
    nodes.iter().try_for_each(|node| cluster.node(*node).start())
}

async fn filled(cluster: &Cluster, prefix: &str) -> anyhow::Result<Ledger> {
    let ledger = Ledger::default();
    fill(cluster, &ledger, prefix).await?;
    Ok(ledger)
}

/// Returns two nodes of different zones that do not vote in the membership service. The node with the
/// lower ID votes for its zone.
async fn two_non_voters(cluster: &Cluster) -> anyhow::Result<[usize; 2]> {
    let mut nodes = [1, 2];
    for node in &mut nodes {
        if cluster.info(*node).await?.id < cluster.info(*node + 3).await?.id {
            *node += 3;
        }
    }
    Ok(nodes)
}

async fn wait_out_of_ring(cluster: &Cluster, id: NodeId) -> anyhow::Result<()> {
    wait_for("the node to leave the ring", PLAN_DEADLINE, async || match cluster.status(0).await {
        Ok(status) if status.nodes.iter().all(|it| it.id != id || it.replicas == 0) => Ok(()),
        status => Err(format!("{:?}", status.map(|it| it.plan))),
    })
    .await
}

/// Waits until the cluster consists of its running nodes, and each has replicas.
async fn wait_healed(cluster: &Cluster) -> anyhow::Result<()> {
    let count = cluster.running().len();
    wait_for("all nodes in the ring", PLAN_DEADLINE, async || {
        let status = cluster.status(0).await.map_err(|error| error.to_string())?;
        let mut members = status.nodes.iter().filter(|it| it.replicas > 0);
        let is_healed = members.clone().count() == count && members.all(|it| it.info.is_some());
        is_healed.then_some(()).ok_or_else(|| format!("{:?}", status.plan))
    })
    .await?;
    wait_check(cluster, PLAN_DEADLINE).await
}

/// Waits until a node has deleted the store that it had set aside.
async fn wait_deleted(cluster: &Cluster, node: usize, former: NodeId) -> anyhow::Result<()> {
    let kept = cluster.node(node).data_dir.join(format!("damaged/{former}"));
    wait_for("the old store's deletion", READY_DEADLINE, async || {
        match fs::read_dir(&kept).map(Iterator::count) {
            Ok(0) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_of_six_nodes_start_without_their_volumes_and_return() -> anyhow::Result<()> {
    let cluster = rejoining(6).await?;
    let ledger = filled(&cluster, "key").await?;
    let nodes = two_non_voters(&cluster).await?;
    let ids = [cluster.info(nodes[0]).await?.id, cluster.info(nodes[1]).await?.id];

    flip(&cluster, &nodes)?;
    for node in nodes {
        wait_stage(&cluster, node, NodeStage::Replacement).await?;
    }
    eventually(&cluster, "status", 0, "check the mounts").await?;

    flip(&cluster, &nodes)?;
    wait_healed(&cluster).await?;
    ensure!([cluster.info(nodes[0]).await?.id, cluster.info(nodes[1]).await?.id] == ids);
    ledger.check_everywhere(&cluster).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_of_six_volumes_return_after_the_repair_delay() -> anyhow::Result<()> {
    let cluster = rejoining(6).await?;
    let ledger = filled(&cluster, "key").await?;
    let nodes = two_non_voters(&cluster).await?;
    let ids = [cluster.info(nodes[0]).await?.id, cluster.info(nodes[1]).await?.id];

    expect(&cluster, "settings --repair-after 2s --grace 1s", 0, "").await?;
    flip(&cluster, &nodes)?;
    for id in ids {
        wait_out_of_ring(&cluster, id).await?;
    }
    expect(&cluster, "settings --repair-after 10m", 0, "").await?;

    flip(&cluster, &nodes)?;
    wait_healed(&cluster).await?;
    ledger.check_everywhere(&cluster).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_majority_starts_without_its_volumes_and_returns() -> anyhow::Result<()> {
    let cluster = rejoining(3).await?;
    let ledger = filled(&cluster, "key").await?;

    flip(&cluster, &[1, 2])?;
    wait_for("the advice", READY_DEADLINE, async || match cluster.status(0).await {
        Ok(status) if format!("{status:?}").contains("check the mounts") => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await?;

    flip(&cluster, &[1, 2])?;
    wait_healed(&cluster).await?;
    ledger.check_everywhere(&cluster).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_of_three_nodes_is_replaced_on_its_mount_point_and_returns() -> anyhow::Result<()> {
    let cluster = rejoining(3).await?;
    let ledger = filled(&cluster, "before").await?;
    let former = cluster.info(2).await?.id;

    flip(&cluster, &[2])?;
    wait_out_of_ring(&cluster, former).await?;
    wait_healed(&cluster).await?;
    fill(&cluster, &ledger, "meanwhile").await?;

    flip(&cluster, &[2])?;
    wait_deleted(&cluster, 2, former).await?;
    wait_healed(&cluster).await?;
    expect_no_warning(&cluster).await?;
    ledger.check_everywhere(&cluster).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_evicted_node_returns_while_another_is_dead() -> anyhow::Result<()> {
    let arguments = vec!["--rejoin".to_owned()];
    let options = ClusterOptions { nodes: 4, zones: 1, arguments, ..ClusterOptions::default() };
    let cluster = Cluster::start(options).await?;
    let ledger = filled(&cluster, "key").await?;
    let (dead, former) = (cluster.info(2).await?.id, cluster.info(3).await?.id);
    evict(&cluster, 3).await?;

    cluster.node(2).kill()?;
    cluster.node(3).start()?;
    eventually(&cluster, "settings --repair-after 2s", 0, "").await?;
    wait_out_of_ring(&cluster, dead).await?;

    wait_deleted(&cluster, 3, former).await?;
    wait_healed(&cluster).await?;
    ledger.check_everywhere(&cluster).await?;
    cluster.finish()
}
