//! Nodes that return with an empty volume, or after their eviction.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::ledger::Ledger;
use integration_tests::load::{Load, LoadOptions};
use integration_tests::plans::{PLAN_DEADLINE, wait_check};
use integration_tests::wait::wait_for;
use kvapi::{NodeInfo, NodeStage, ReplicaRole};
use tokio::time::{sleep, timeout};

use crate::mistakes::operator::{eventually, expect, expect_no_warning, get_text};

pub(super) async fn rejoining(nodes: usize) -> anyhow::Result<Cluster> {
    let arguments = vec!["--rejoin".to_owned()];
    Cluster::start(ClusterOptions { nodes, arguments, ..ClusterOptions::default() }).await
}

fn lose_volume(cluster: &Cluster, node: usize) -> anyhow::Result<()> {
    cluster.node(node).kill()?;
    cluster.node(node).wipe()?;
    cluster.node(node).start()
}

pub(super) async fn wait_stage(
    cluster: &Cluster,
    node: usize,
    stage: NodeStage,
) -> anyhow::Result<NodeInfo> {
    wait_for(&format!("{stage:?}"), READY_DEADLINE, async || match cluster.info(node).await {
        Ok(info) if info.stage == stage => Ok(info),
        other => Err(format!("{other:?}")),
    })
    .await
}

/// Waits until a node is ready, and checks that it then votes in all its partitions.
async fn wait_until_voting(cluster: &Cluster, node: usize) -> anyhow::Result<()> {
    cluster.wait_node_ready(node).await?;

    let info = cluster.info(node).await?;
    let status = cluster.status(node).await?;
    let owned = status.nodes.iter().find(|it| it.id == info.id).context("not listed")?.replicas;
    let voters =
        info.replicas.iter().flatten().filter(|it| it.role != ReplicaRole::Learner).count();
    ensure!(owned > 0 && voters == owned as usize, "ready with {voters} of {owned} voters");
    Ok(())
}

/// Stops a node, and waits until the automatic repair has evicted it.
pub(super) async fn evict(cluster: &Cluster, node: usize) -> anyhow::Result<()> {
    let id = cluster.info(node).await?.id;
    cluster.node(node).kill()?;
    expect(cluster, "settings --repair-after 1s", 0, "").await?;

    wait_for("the eviction", PLAN_DEADLINE, async || match cluster.status(0).await {
        Ok(status) if status.nodes.iter().all(|it| it.id != id) => Ok(()),
        status => Err(format!("{:?}", status.map(|it| it.plan))),
    })
    .await?;
    expect(cluster, "settings --repair-after 10m", 0, "").await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_node_is_not_ready_until_it_has_replaced_its_member() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(ClusterOptions::default()).await?;
    let spare = cluster.add_spare("z1").await?;
    lose_volume(&cluster, 1)?;
    wait_stage(&cluster, 1, NodeStage::Replacement).await?;

    let probe = cluster.http_get(1, "/readyz").await;
    ensure!(probe.is_err_and(|it| it.to_string().contains("replaces a member")), "it is ready");
    for node in [0, 2, spare] {
        cluster.wait_node_ready(node).await?;
    }

    let replace = expect(&cluster, "replace n2 --now --yes", 0, "is finished");
    tokio::try_join!(replace, wait_until_voting(&cluster, 1))?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_volume_is_lost_in_turn_as_soon_as_all_nodes_are_ready() -> anyhow::Result<()> {
    let cluster = rejoining(3).await?;
    let ledger = Arc::new(Ledger::default());
    let load = Load::start(&cluster.addresses(), &LoadOptions::light(), &ledger);
    ledger.wait_acknowledged(100).await?;

    for node in 0..3 {
        lose_volume(&cluster, node)?;
        // Unlike `wait_for`, this leaves the cluster no time to finish anything.
        timeout(READY_DEADLINE, async {
            while cluster.http_get(node, "/readyz").await.is_err() {
                sleep(Duration::from_millis(5)).await;
            }
        })
        .await?;
    }

    load.stop().await?;
    wait_check(&cluster, PLAN_DEADLINE).await?;
    ledger.check_everywhere(&cluster).await?;
    expect(&cluster, "replace n3 --now --yes", 0, "automatic repair").await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_zone_that_returns_empty_is_repaired_and_replace_follows_that() -> anyhow::Result<()> {
    let cluster = rejoining(6).await?;
    expect(&cluster, "put key value", 0, "").await?;
    for node in [0, 3] {
        lose_volume(&cluster, node)?;
    }

    wait_stage(&cluster, 0, NodeStage::Member).await?;
    expect(&cluster, "replace n1 --now --yes", 0, "the automatic repair in plan").await?;
    for node in [0, 3] {
        wait_until_voting(&cluster, node).await?;
    }
    expect_no_warning(&cluster).await?;
    expect(&cluster, "get key", 0, "value").await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_evicted_node_starts_afresh_once_the_owners_are_healthy() -> anyhow::Result<()> {
    let cluster = rejoining(4).await?;
    expect(&cluster, "put key value", 0, "").await?;
    expect(&cluster, "reweight n4 2 --now --yes", 0, "").await?;
    let old = cluster.info(3).await?.id;
    evict(&cluster, 3).await?;

    cluster.node(2).kill()?;
    cluster.node(3).start()?;
    wait_for("the node to wait", READY_DEADLINE, async || {
        let log = cluster.node(3).log();
        log.contains("keeps its data for now, because not all replicas").then_some(()).ok_or(log)
    })
    .await?;
    cluster.wait_status(3, "/livez", 200).await?;
    cluster.wait_status(3, "/readyz", 503).await?;
    ensure!(cluster.info(3).await?.id == old);

    cluster.node(2).start()?;
    let joined = wait_for("the join", PLAN_DEADLINE, async || match cluster.info(3).await {
        Ok(info) if info.id != old && info.stage == NodeStage::Member => Ok(info),
        other => Err(format!("{other:?}")),
    });
    let joined = joined.await?;
    ensure!((joined.zone.as_str(), joined.weight) == ("z1", 2), "{joined:?}");
    expect_no_warning(&cluster).await?;
    expect(&cluster, "get key", 0, "value").await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_a_recovery_has_evicted_keeps_its_data() -> anyhow::Result<()> {
    let cluster = rejoining(3).await?;
    expect(&cluster, "put key value", 0, "").await?;
    for node in [1, 2] {
        cluster.node(node).kill()?;
    }
    eventually(&cluster, "recover --yes", 0, "").await?;

    for _ in 0..2 {
        cluster.node(1).start()?;
        cluster.node(1).wait_exit(READY_DEADLINE).await?;
        ensure!(cluster.node(1).data_dir.join("FORMAT").exists());
    }
    let log = cluster.node(1).log();
    ensure!(log.contains("keeps its data") && !log.contains("as a new node: the cluster"), "{log}");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_the_flag_check_names_a_node_that_keeps_returning() -> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions { nodes: 4, ..ClusterOptions::default() }).await?;
    evict(&cluster, 3).await?;

    for _ in 0..3 {
        cluster.node(3).start()?;
        ensure!(cluster.node(3).wait_exit(READY_DEADLINE).await?.success());
    }
    eventually(&cluster, "check", 0, "n4 keeps restarting after its eviction").await?;
    let active = "ringkv_alarms_active{code=\"evicted-node-returns\"}";
    ensure!(get_text(&cluster, "/metrics").await?.contains(active));

    cluster.node(3).wipe()?;
    cluster.restart(3).await?;
    expect_no_warning(&cluster).await?;
    ensure!(cluster.info(3).await?.stage == NodeStage::Spare);
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_works_while_a_replaced_node_shares_its_name() -> anyhow::Result<()> {
    let cluster = rejoining(3).await?;
    expect(&cluster, "put key value", 0, "").await?;
    lose_volume(&cluster, 0)?;

    // The membership service still counts on the old n1 when the new ring is published.
    timeout(READY_DEADLINE, async {
        while !cluster.info(0).await.is_ok_and(|info| info.stage == NodeStage::Member) {
            sleep(Duration::from_millis(5)).await;
        }
    })
    .await?;
    for node in [0, 1] {
        lose_volume(&cluster, node)?;
    }

    eventually(&cluster, "recover --yes", 0, "").await?;
    eventually(&cluster, "get key", 0, "value").await?;
    cluster.finish()
}
