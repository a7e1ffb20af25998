//! A release's rebalance and its change of the replication factor stay in effect.

use anyhow::{Context, ensure};
use integration_tests::cluster::Cluster;
use integration_tests::plans::plans;
use kvapi::balance::{BALANCE_PATH, BalanceReport, Measure};
use kvapi::plans::PlanPhase;
use placement::{Epoch, RingSnapshot};
use serde::Deserialize;

use super::{Fixture, Release, finish_join};
use crate::clock::Clock;

/// What the release reported during the join.
#[derive(Deserialize)]
pub(super) struct Placement {
    pub ring: RingSnapshot,
    balanced_by: Vec<Measure>,
    /// Oldest first.
    pub plans: Vec<Plan>,
}

#[derive(Debug, PartialEq, Deserialize)]
pub(super) struct Plan {
    pub id: u64,
    pub phase: PlanPhase,
    pub epoch: Option<Epoch>,
    pub changes: Vec<String>,
}

/// Compares the ring and the plans with the release's. The next ring must keep the replication
/// factor and the measures.
pub(in crate::pinned) async fn check_placement(release: Release) -> anyhow::Result<()> {
    let fixture = Fixture::unpack(release)?;
    let expected = fixture.expected.placement.as_ref().context("the fixture has no ring")?;
    ensure!(!expected.balanced_by.is_empty(), "the fixture has no rebalance");

    let clock = Clock::build()?;
    let cluster = fixture.resume(&clock).await?;

    let ring = cluster.client().ring().await?.snapshot;
    ensure!(ring == expected.ring, "the ring is {ring:?} instead of {:?}", expected.ring);

    let listed = list_plans(&cluster).await?;
    ensure!(listed == expected.plans, "the plans are {listed:?} instead of {:?}", expected.plans);

    finish_join(&cluster).await?;

    let factor = cluster.client().ring().await?.snapshot.replication_factor();
    ensure!(factor == ring.replication_factor(), "the replication factor is now {factor:?}");

    let balance: BalanceReport = cluster.client().ask(BALANCE_PATH).await?;
    ensure!(balance.balanced_by == expected.balanced_by, "the measures differ: {balance:?}");
    cluster.finish()
}

/// Returns the plans, oldest first.
pub(super) async fn list_plans(cluster: &Cluster) -> anyhow::Result<Vec<Plan>> {
    let mut records = plans(cluster, cluster.running()[0]).await?;
    records.sort_by_key(|record| record.id);

    let listed = records.into_iter().map(|record| Plan {
        id: record.id,
        phase: record.phase,
        epoch: record.epoch,
        changes: record.changes,
    });
    Ok(listed.collect())
}
