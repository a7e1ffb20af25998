//! Repairs while other nodes cannot receive replicas.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::ensure;
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE, find_binary};
use integration_tests::ledger::Ledger;
use integration_tests::load::{Load, LoadOptions};
use integration_tests::plans::{HoldFile, PLAN_DEADLINE, wait_check, wait_plan};
use kvapi::plans::{DraftAnswer, PLAN_PATH, PlanRecord};

use crate::mistakes::operator::{eventually, expect, expect_all};

const N4: usize = 3;
const N5: usize = 4;
const FULL_DISK: [&str; 1] = ["--disk-reserve-bytes=1000000GiB"];

async fn fill(cluster: &Cluster) -> anyhow::Result<Arc<Ledger>> {
    let ledger = Arc::new(Ledger::default());
    let load = Load::start(&cluster.addresses(), &LoadOptions::light(), &ledger);
    ledger.wait_acknowledged(200).await?;
    load.stop().await?;
    Ok(ledger)
}

/// Adds n4 and n5 to the zone of n1, with plan 1. They do not vote in the membership service.
async fn with_three_in_a_zone(options: ClusterOptions) -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::start(options).await?;
    cluster.add_spare("z1").await?;
    cluster.add_spare("z1").await?;

    expect(&cluster, "settings --grace 0s --repair-after 2s", 0, "").await?;
    expect(&cluster, "join n4 n5 --now --wait --yes", 0, "").await?;
    Ok(cluster)
}

async fn wait_rebuilt_on_n1(cluster: &Cluster, after: u64) -> anyhow::Result<()> {
    let plan =
        wait_plan(cluster, "the repair", after, PLAN_DEADLINE, PlanRecord::is_serving).await?;
    ensure!(plan.moves.iter().all(|mv| mv.gain.as_deref() == Some("n1")), "{plan:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repair_finds_other_targets_when_one_stops_for_maintenance() -> anyhow::Result<()> {
    let held = HoldFile::new("")?;
    let cluster = with_three_in_a_zone(held.options()?).await?;
    let ledger = fill(&cluster).await?;

    held.set("catching_up")?;
    cluster.node(N4).kill()?;
    wait_plan(&cluster, "the first attempt", 1, PLAN_DEADLINE, |_| true).await?;
    eventually(&cluster, "node maintenance on n5", 0, "").await?;
    cluster.node(N5).terminate(READY_DEADLINE).await?;
    wait_plan(&cluster, "the second attempt", 2, PLAN_DEADLINE, |_| true).await?;
    held.release()?;
    wait_rebuilt_on_n1(&cluster, 2).await?;

    cluster.restart(N5).await?;
    expect(&cluster, "node maintenance off n5", 0, "").await?;
    wait_check(&cluster, PLAN_DEADLINE).await?;
    ledger.check_through(&cluster.addresses(), 0).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn maintenance_cancels_the_eviction_of_a_dead_node_until_it_ends() -> anyhow::Result<()> {
    let held = HoldFile::new("")?;
    let cluster = with_three_in_a_zone(held.options()?).await?;

    held.set("verified")?;
    cluster.node(N4).kill()?;
    wait_plan(&cluster, "the repair", 1, PLAN_DEADLINE, |_| true).await?;
    eventually(&cluster, "node maintenance on n4", 0, "").await?;
    held.release()?;
    eventually(&cluster, "migrate ls", 0, "aborted").await?;

    expect(&cluster, "node maintenance off n4", 0, "").await?;
    wait_plan(&cluster, "the second repair", 2, PLAN_DEADLINE, PlanRecord::is_serving).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plans_go_around_a_full_disk_and_a_review_keeps_its_restrictions() -> anyhow::Result<()> {
    let mut cluster = with_three_in_a_zone(ClusterOptions::default()).await?;
    let ledger = fill(&cluster).await?;
    let review = [
        ("node maintenance on n5", 0, ""),
        ("drain n4", 0, "staged"),
        ("node maintenance off n5", 0, ""),
        ("plan show", 0, "in place of n5 (in maintenance)"),
        ("plan clear", 0, ""),
    ];
    expect_all(&cluster, &review).await?;

    cluster.node(N5).kill()?;
    cluster.set_own_arguments(N5, &FULL_DISK);
    cluster.node(N5).start()?;
    cluster.node(N4).kill()?;
    wait_rebuilt_on_n1(&cluster, 1).await?;

    ledger.check_through(&cluster.addresses(), 0).await?;
    cluster.finish()
}

/// Five replicas on six nodes, of which two die. `command` gets the name of a dead node, and adds n7.
async fn check_superseding(command: fn(&str) -> String) -> anyhow::Result<()> {
    let mut cluster =
        Cluster::start_without_bootstrap(ClusterOptions { nodes: 6, ..ClusterOptions::default() })
            .await?;
    expect(&cluster, "init --partitions 16 --replication-factor 5", 0, "").await?;
    cluster.wait_ready().await?;
    let ledger = fill(&cluster).await?;

    let voters = cluster.status(0).await?.group0.voters;
    let votes = |name: &str| voters.iter().any(|voter| voter.as_str() == name);
    let dead =
        [["n2", "n5"], ["n3", "n6"]].map(|[one, other]| if votes(one) { other } else { one });
    expect(&cluster, "settings --repair-after 1s", 0, "").await?;
    cluster.add_spare("z2").await?;
    for name in dead {
        cluster.node(cluster.index_of(name)?).kill()?;
    }
    eventually(&cluster, "check", 1, "add a spare: `kvctl join n7 --now`").await?;
    expect(&cluster, "status", 0, "supersedes plan 1 and evicts its dead nodes").await?;

    let review =
        expect(&cluster, &command(dead[0]), 0, "supersedes the blocked repair (plan 1)").await?;
    ensure!(review.contains("ignores the throttle"), "{review}");
    wait_check(&cluster, PLAN_DEADLINE).await?;
    expect(&cluster, &format!("remove {} --yes", dead[0]), 0, "removed").await?;

    ensure!(cluster.status(0).await?.nodes.len() == 5);
    ledger.check_through(&cluster.addresses(), 0).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replacement_supersedes_a_blocked_repair() -> anyhow::Result<()> {
    check_superseding(|dead| format!("replace {dead} n7 --now --yes")).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_join_supersedes_a_blocked_repair() -> anyhow::Result<()> {
    check_superseding(|_| "join n7 --now --yes".to_owned()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn end_grace_passes_over_a_later_repair() -> anyhow::Result<()> {
    let held = HoldFile::new("")?;
    let mut cluster = Cluster::start(held.options()?).await?;
    cluster.add_spare("z1").await?;
    expect_all(&cluster, &[("join n4 --now --yes", 0, ""), ("settings --repair-after 1s", 0, "")])
        .await?;

    held.set("verified")?;
    cluster.node(N4).kill()?;
    wait_plan(&cluster, "the repair", 1, PLAN_DEADLINE, |_| true).await?;
    expect(&cluster, "migrate end-grace --yes", 0, "plan 1 is finishing").await?;

    held.release()?;
    wait_check(&cluster, PLAN_DEADLINE).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_two_replicas_the_review_and_maintenance_warn_of_outages() -> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions::default()).await?;
    let steps = [
        ("replication-factor 2 --reduce-redundancy --now --yes", 0, "if its disk is lost"),
        ("node maintenance on n1", 0, "will be unavailable while n1 is stopped"),
        ("settings --repair-after 1s", 0, ""),
        ("migrate end-grace --yes", 0, ""),
        ("migrate watch --wait", 0, ""),
    ];
    expect_all(&cluster, &steps).await?;

    cluster.node(2).kill()?;
    eventually(&cluster, "check", 1, "Restart n3. Automatic repair is blocked").await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lowering_waits_for_a_node_in_maintenance_and_counts_its_replicas() -> anyhow::Result<()>
{
    let cluster = Cluster::start(ClusterOptions::default()).await?;
    expect(&cluster, "node maintenance on n3", 0, "").await?;
    cluster.node(2).terminate(READY_DEADLINE).await?;
    eventually(&cluster, "status", 0, "n3 has been down since").await?;

    let steps = [
        ("replication-factor 2 --reduce-redundancy", 0, "staged"),
        ("plan show", 0, "wait for n3 (currently down)"),
    ];
    expect_all(&cluster, &steps).await?;
    let review = cluster.client().ask::<DraftAnswer>(PLAN_PATH).await?.preview;
    ensure!(review.as_ref().is_some_and(|review| review.after.copies == 2), "{review:?}");

    expect(&cluster, "plan apply --yes", 0, "").await?;
    eventually(&cluster, "migrate why", 0, "start n3 if it is down").await?;
    cluster.finish()
}

mod from_268dc24 {
    use integration_tests::cluster::released_binary;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn digests_match_after_a_repair_under_load_in_a_mixed_cluster() -> anyhow::Result<()> {
        Box::pin(super::check_mixed_repair(released_binary("kvnode", "268dc24")?)).await
    }
}

async fn check_mixed_repair(old: PathBuf) -> anyhow::Result<()> {
    let binary = Some(old);
    let cluster =
        with_three_in_a_zone(ClusterOptions { binary, ..ClusterOptions::default() }).await?;
    for node in [0, 1] {
        cluster.node(node).terminate(READY_DEADLINE).await?;
        cluster.node(node).set_binary(&find_binary("kvnode", "KVNODE")?);
        cluster.restart(node).await?;
    }

    let ledger = Arc::new(Ledger::default());
    let load = Load::start(&cluster.addresses()[..3], &LoadOptions::light(), &ledger);
    ledger.wait_acknowledged(200).await?;

    cluster.node(N4).kill()?;
    wait_plan(&cluster, "the repair", 1, PLAN_DEADLINE, PlanRecord::is_serving).await?;
    wait_check(&cluster, PLAN_DEADLINE).await?;
    expect(&cluster, "scrub", 0, "").await?;

    load.stop().await?;
    ledger.check_through(&cluster.addresses(), 0).await?;
    cluster.finish()
}
