//! A node is restarted in another zone or replaced, and the operator runs the next step that
//! `status` recommends.

use std::sync::Arc;

use anyhow::ensure;
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::ledger::Ledger;
use integration_tests::load::{Load, LoadOptions};
use integration_tests::plans::{PLAN_DEADLINE, kvctl_ok, wait_check, wait_plan};
use integration_tests::wait::wait_for;
use kvapi::plans::{PlanPhase, PlanRecord};

use crate::rivals::wait_ok;

/// Waits until the next step in `status` has a command that contains `word`, and runs that command.
async fn take_next_step(cluster: &Cluster, word: &str) -> anyhow::Result<()> {
    let command = wait_for(&format!("the advice to {word}"), READY_DEADLINE, async || {
        let status = cluster.status(0).await.map_err(|error| format!("{error:#}"))?;
        let hint = status.hint.unwrap_or_default();
        let command =
            hint.split('`').nth(1).filter(|it| it.contains(word) && !hint.contains("if its disk"));
        command.map(str::to_owned).ok_or(hint)
    })
    .await?;
    kvctl_ok(cluster, &command.split(' ').skip(1).chain(["--yes"]).collect::<Vec<_>>()).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_moves_to_another_zone_with_its_data_or_without() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(ClusterOptions::default()).await?;
    let ledger = Arc::new(Ledger::default());
    let load = Load::start(&cluster.addresses(), &LoadOptions::light(), &ledger);
    for (zone, is_wiped) in [("z4", false), ("z1", false), ("z3", true)] {
        cluster.node(2).kill()?;
        if is_wiped {
            cluster.node(2).wipe()?;
        }
        cluster.set_zone(2, zone);
        cluster.node(2).start()?;
        take_next_step(&cluster, if is_wiped { "replace" } else { "rezone" }).await?;
        wait_for("the new zone", PLAN_DEADLINE, async || {
            let status = cluster.status(0).await.map_err(|error| format!("{error:#}"))?;
            let has_moved =
                status.nodes.iter().any(|it| it.name.as_str() == "n3" && it.zone.as_str() == zone);
            (has_moved && status.alarms.is_empty()).then_some(()).ok_or(format!("{status:?}"))
        })
        .await?;
    }
    wait_check(&cluster, PLAN_DEADLINE).await?;
    load.stop().await?;
    ledger.check_everywhere(&cluster).await?;
    let zones = cluster.status(0).await?.redundancy.zones_achieved_min;
    ensure!(zones == 3, "replicas are in {zones} zones");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_step_removes_a_dead_node_that_was_replaced_under_another_name()
-> anyhow::Result<()> {
    let mut cluster = Cluster::start(ClusterOptions::default()).await?;
    cluster.node(2).kill()?;
    cluster.add_spare("z3").await?;
    wait_ok(&cluster, &["replace", "n3", "n4", "--now", "--yes"]).await?;
    wait_ok(&cluster, &["migrate", "end-grace", "--yes"]).await?;
    take_next_step(&cluster, "remove n3").await?;
    let is_finished = |plan: &PlanRecord| plan.phase == PlanPhase::Finished;
    wait_plan(&cluster, "the end of the plan", 0, PLAN_DEADLINE, is_finished).await?;
    wait_check(&cluster, PLAN_DEADLINE).await?;
    let checks = kvctl_ok(&cluster, &["check"]).await?;
    ensure!(!checks.contains("nodes responded"), "the removed node is counted: {checks}");
    cluster.finish()
}
