//! Changes of the replication factor under load.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::ensure;
use integration_tests::checker;
use integration_tests::cluster::{Cluster, ClusterOptions};
use integration_tests::history::RunClock;
use integration_tests::hot_keys::{HotKeyClient, Protocol, Shared};
use integration_tests::ledger::Ledger;
use integration_tests::load::{Load, LoadOptions};
use integration_tests::measure::key_in;
use integration_tests::plans::{PLAN_DEADLINE, finish, newest_plan, wait_check};
use placement::PartitionId;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::task::JoinSet;

use crate::mistakes::operator::{eventually, expect, expect_all};

async fn start(factor: u8) -> anyhow::Result<Cluster> {
    let cluster = Cluster::start_without_bootstrap(ClusterOptions {
        nodes: 6,
        partitions: 8,
        ..ClusterOptions::default()
    })
    .await?;
    expect(&cluster, &format!("init --partitions 8 --replication-factor {factor}"), 0, "").await?;
    cluster.wait_ready().await?;
    Ok(cluster)
}

/// Runs a command that starts a plan, and checks that it needs the override if and only if it lowers the factor.
async fn change(cluster: &Cluster, command: &str, from: u8, to: u8) -> anyhow::Result<()> {
    if to < from {
        expect(cluster, command, 5, "--reduce-redundancy").await?;
    }
    expect(
        cluster,
        &format!("{command}{}", if to < from { " --reduce-redundancy" } else { "" }),
        0,
        "",
    )
    .await?;
    expect(cluster, "migrate watch", 0, "is in effect").await?;
    let plan = newest_plan(cluster).await?;
    ensure!(
        plan.moves.len() >= 16
            && plan.moves.iter().all(|it| it.gate.is_some())
            && plan.can_roll_back,
        "{plan:?}"
    );
    eventually(cluster, "check", 0, &format!("{to} per partition")).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_three_five_and_three_replicas_and_each_rollback_are_linearizable() -> anyhow::Result<()>
{
    let cluster = start(1).await?;
    let (shared, ledger, clock) =
        (Arc::<Shared>::default(), Arc::<Ledger>::default(), RunClock::start());
    let load = Load::start(&cluster.addresses(), &LoadOptions::light(), &ledger);
    let mut clients = JoinSet::new();
    for number in 0..4 {
        let random = SmallRng::seed_from_u64(number.into());
        let client = HotKeyClient::new(
            number,
            &cluster.addresses(),
            Protocol::Http,
            random,
            Arc::clone(&shared),
        );
        clients.spawn(client.run(Duration::from_millis(25), clock));
    }
    for (from, to) in [(1, 3), (3, 5), (5, 3)] {
        let command = format!("replication-factor {to} --now --yes");
        change(&cluster, &command, from, to).await?;
        change(&cluster, "migrate rollback --yes", to, from).await?;
        change(&cluster, &command, from, to).await?;
    }
    finish(&cluster, 8).await?;
    wait_check(&cluster, PLAN_DEADLINE).await?;
    shared.stop.store(true, Ordering::Relaxed);
    load.stop().await?;
    let history =
        clients.join_all().await.into_iter().collect::<anyhow::Result<Vec<_>>>()?.concat();
    ensure!(checker::check(&history, cluster.directory())?.writes > 100);
    ledger.check_through(&cluster.addresses(), 0).await?;
    expect(&cluster, "scrub", 0, "").await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_five_replicas_any_two_nodes_can_die() -> anyhow::Result<()> {
    let cluster = start(3).await?;
    expect_all(
        &cluster,
        &[
            ("replication-factor 7", 5, "7 replicas need 7 nodes"),
            ("replication-factor 4", 5, "use an odd replication factor"),
            ("replication-factor 5", 0, "staged"),
            ("replication-factor 5", 4, "already staged"),
            ("plan show", 0, ", 0% of two-node failures"),
            ("plan apply --yes --follow", 0, "kvctl settings --membership-voters 5"),
            ("status", 0, "kvctl migrate rollback --reduce-redundancy"),
            ("status", 0, "kvctl settings --membership-voters 5"),
        ],
    )
    .await?;
    finish(&cluster, 0).await?;
    for (one, other) in (0..6).flat_map(|one| (0..one).map(move |other| (one, other))) {
        cluster.node(one).kill()?;
        cluster.node(other).kill()?;
        for partition in (0..8).map(PartitionId::new) {
            eventually(&cluster, &format!("put {} v", key_in(partition, 8, "k")), 0, "").await?;
        }
        tokio::try_join!(cluster.restart(one), cluster.restart(other))?;
    }
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_review_warns_if_a_rollback_would_be_rejected() -> anyhow::Result<()> {
    let cluster = start(4).await?;
    expect_all(
        &cluster,
        &[
            ("replication-factor 3 --reduce-redundancy", 0, ""),
            ("plan show", 0, "cannot be rolled back"),
        ],
    )
    .await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_eviction_is_announced_for_the_only_replica() -> anyhow::Result<()> {
    let cluster = start(1).await?;
    cluster.node(5).kill()?;
    eventually(&cluster, "check", 1, "no eviction is scheduled").await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blocked_repair_of_five_replicas_names_its_cause() -> anyhow::Result<()> {
    let cluster = start(5).await?;
    wait_check(&cluster, PLAN_DEADLINE).await?;
    // Each zone has one voter of the membership service, which must keep its majority.
    let voters = cluster.status(0).await?.group0.voters;
    for [one, other] in [["n2", "n5"], ["n3", "n6"]] {
        let victim = if voters.iter().any(|voter| voter.as_str() == one) { other } else { one };
        cluster.node(cluster.index_of(victim)?).kill()?;
    }
    eventually(&cluster, "settings --repair-after 1s", 0, "").await?;
    eventually(&cluster, "check", 1, "too few nodes would remain for 5 replicas").await?;
    cluster.finish()
}
