//! A node loses its disk and is replaced by a new one on the same host, under the same name.

use std::fs;
use std::sync::Arc;

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::ledger::Ledger;
use integration_tests::load::{Load, LoadOptions};
use integration_tests::plans::{PLAN_DEADLINE, kvctl, kvctl_ok, newest_plan, wait_check};
use integration_tests::wait::wait_for;
use kvapi::NodeStage;
use kvapi::plans::PlanPhase;

/// The node that loses its disk. It is the only node in its zone.
const LOST: usize = 1;

/// Restarts the node with an empty data directory, and waits until it has registered as a
/// replacement. The old data directory is kept beside it with the extension `kept_as`.
async fn lose_disk(cluster: &Cluster, kept_as: &str) -> anyhow::Result<()> {
    let node = cluster.node(LOST);
    node.kill()?;
    fs::rename(&node.data_dir, node.data_dir.with_extension(kept_as))?;
    node.start()?;
    wait_for("the new node to register", READY_DEADLINE, async || {
        node.check_running().map_err(|error| error.to_string())?;
        let info = cluster.info(LOST).await.map_err(|error| format!("{error:#}"))?;
        match info.stage {
            NodeStage::Replacement => Ok(()),
            _ => Err(format!("{info:?}")),
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_command_replaces_a_dead_node_under_its_name_twice_in_a_row() -> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions::default()).await?;
    let ledger = Arc::new(Ledger::default());
    let options = LoadOptions { writers: 4, ..LoadOptions::light() };
    let load = Load::start(&cluster.addresses(), &options, &ledger);
    for round in ["first", "second"] {
        lose_disk(&cluster, round).await?;
        let status = kvctl_ok(&cluster, &["status"]).await?;
        ensure!(status.contains("kvctl replace n2 --now"), "no next step: {status}");
        kvctl_ok(&cluster, &["replace", "n2", "--now", "--yes"]).await?;
        let plan = newest_plan(&cluster).await?;
        ensure!(plan.phase == PlanPhase::Finished, "plan {} is {}", plan.id, plan.phase);
        ensure!(plan.moves.len() == 16, "{} replicas were transferred", plan.moves.len());
        wait_check(&cluster, PLAN_DEADLINE).await?;
    }
    load.stop().await?;
    ledger.check_everywhere(&cluster).await?;
    println!("writes: {:?}", ledger.totals());
    for node in cluster.nodes() {
        let log = node.log();
        let warnings = log.lines().filter(|line| line.contains(" WARN ") || line.contains("ERROR"));
        let warnings: Vec<&str> = warnings.collect();
        println!("{}: {warnings:#?}", node.name);
        ensure!(warnings.len() < 8, "{} logs too many warnings", node.name);
    }
    check_old_disk_changes_nothing(&cluster, "first").await?;
    ledger.check_everywhere(&cluster).await?;
    cluster.finish()
}

/// Puts the old disk back, and checks that the old node learns of its eviction and exits. The new
/// node then continues with its own disk.
async fn check_old_disk_changes_nothing(cluster: &Cluster, kept_as: &str) -> anyhow::Result<()> {
    let node = cluster.node(LOST);
    let (old, new) = (node.data_dir.with_extension(kept_as), node.data_dir.with_extension("new"));
    node.kill()?;
    fs::rename(&node.data_dir, &new)?;
    fs::rename(&old, &node.data_dir)?;
    // A second start has the same result.
    for _ in 0..2 {
        let logged_before = node.log().len();
        node.start()?;
        let status = node.wait_exit(READY_DEADLINE).await?;
        ensure!(status.success(), "the old node ended with {status}");
        let log = node.log().split_off(logged_before);
        ensure!(log.contains("empty data directory"), "the log does not explain how to rejoin");
    }
    let replaced = kvctl(cluster, &["replace", "n2", "--yes"]).await?;
    let stderr = String::from_utf8_lossy(&replaced.stderr);
    ensure!(
        replaced.status.code() == Some(3) && stderr.contains("no new n2 has registered"),
        "{replaced:?}"
    );
    fs::rename(&node.data_dir, &old)?;
    fs::rename(&new, &node.data_dir).context("cannot put the new disk back")?;
    node.start()?;
    cluster.wait_ready().await?;
    wait_check(cluster, PLAN_DEADLINE).await
}
