//! Mistakes in adding and removing nodes.

use anyhow::ensure;
use integration_tests::cluster::{Cluster, ClusterOptions};
use integration_tests::plans::{PLAN_DEADLINE, wait_check};

use super::operator::{at_once, eventually, expect, expect_all, expect_no_warning, get_text};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_slip_in_a_join_and_a_drain_is_harmless_or_rejected() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(ClusterOptions::default()).await?;
    expect_all(&cluster, &[("put k kept", 0, ""), ("join n4", 3, "no node is named n4")]).await?;
    cluster.add_spare("z1").await?;
    expect_all(
        &cluster,
        &[
            ("status", 0, "kvctl join n4 --now"),
            ("plan apply --yes", 3, "staged"),
            ("migrate rollback --yes", 3, "no plan"),
            ("join n1", 4, "already-member"),
            ("drain n4", 3, "unknown-node"),
            ("drain n1", 5, "redundancy"),
            ("remove n1 --yes", 5, "live-node"),
            ("replace n2 n4", 5, "zone-cover"),
            ("replace n4 n1", 3, "unknown-node"),
            ("reweight n9 2", 3, "no node is named n9"),
            ("rezone n9 z1", 3, "no node is named n9"),
        ],
    )
    .await?;
    ensure!(at_once(&cluster, ["join n4"; 2]).await? == [0, 4]);
    expect(&cluster, "check", 0, "WARN plans changes are staged").await?;
    ensure!(!expect(&cluster, "plan show", 0, "join n4").await?.contains("creates zone"));
    ensure!(matches!(at_once(&cluster, ["plan apply --yes"; 2]).await?, [0, 3 | 4]));
    expect_all(
        &cluster,
        &[
            ("migrate watch", 0, ""),
            ("join n4", 4, "already-member"),
            ("migrate cancel --yes", 4, "too late"),
            ("drain n2", 5, "zone-cover"),
        ],
    )
    .await?;
    ensure!(matches!(at_once(&cluster, ["migrate end-grace --yes"; 2]).await?, [0, 0 | 4]));
    wait_check(&cluster, PLAN_DEADLINE).await?;

    // Either node can leave, but not both.
    at_once(&cluster, ["drain n1", "drain n4"]).await?;
    if cluster.status(0).await?.staged.len() == 2 {
        expect(&cluster, "plan apply --yes", 5, "redundancy").await?;
    }
    expect_all(&cluster, &[("plan clear", 0, ""), ("plan clear", 0, ""), ("get k", 0, "kept")])
        .await?;
    expect_no_warning(&cluster).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mistyped_zone_is_reported_before_and_after_the_join() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(ClusterOptions::default()).await?;
    cluster.add_spare("Z-1").await?;
    eventually(&cluster, "check", 0, "WARN zones n4 is in zone Z-1, which has no member").await?;
    eventually(&cluster, "status", 0, "next step check --zone on n4").await?;
    expect(&cluster, "join n4 --now --yes", 0, "creates zone Z-1 for n4, beside z1, z2 and z3")
        .await?;
    eventually(&cluster, "check", 0, "Z-1 and z1 count as two zones").await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_node_that_dies_is_rolled_back_and_not_joined_again() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(ClusterOptions::default()).await?;
    let new = cluster.add_spare("z1").await?;
    expect_all(&cluster, &[("join n4 --now --yes", 0, ""), ("put k kept", 0, "")]).await?;
    cluster.node(new).kill()?;
    let why = eventually(&cluster, "migrate why", 0, "start n4, or kvctl migrate rollback").await?;
    eventually(&cluster, "status", 0, "8 blocked").await?;
    let status = expect(&cluster, "status", 0, "kvctl migrate rollback").await?;
    let page = get_text(&cluster, "/ui/").await?;
    ensure!(page.contains("8 moves blocked") && !page.contains(">moved</th>"), "{page}");
    ensure!([why, status, page].iter().all(|it| !it.contains("kvctl remove")));

    expect(&cluster, "migrate rollback --yes", 0, "").await?;
    cluster.restart(new).await?;
    expect_all(&cluster, &[("migrate watch", 0, ""), ("migrate end-grace --yes", 0, "")]).await?;
    wait_check(&cluster, PLAN_DEADLINE).await?;
    ensure!(
        !expect(&cluster, "events", 0, "roll back plan 1")
            .await?
            .contains("plan 1: grace period cut short")
    );
    eventually(&cluster, "status", 0, "n4 z1 up spare").await?;
    expect_all(&cluster, &[("status", 0, "next step none"), ("get k", 0, "kept")]).await?;
    cluster.finish()
}
