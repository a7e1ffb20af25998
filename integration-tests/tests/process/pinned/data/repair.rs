//! A release's repair that went around a node stays on record, and its uneven ring stays in use.

use anyhow::{Context, ensure};
use integration_tests::cluster::Cluster;
use integration_tests::plans::plans;
use kvapi::plans::PlanPhase;
use serde::Deserialize;

use super::{Fixture, Release, finish_join};
use crate::clock::Clock;

/// What the release reported after the repair.
#[derive(Deserialize)]
pub(super) struct Repair {
    plan: u64,
    /// The node that died.
    evicted: String,
    /// The node that got all new replicas.
    target: String,
    /// The node in maintenance, to which an even ring would have given some of them.
    bypassed: String,
    /// The number of replicas of the bypassed node, before the repair and after it.
    bypassed_replicas: u32,
    /// A change that was staged during the join, with the same node in maintenance.
    staged: Vec<String>,
}

/// Compares the repair's moves and their result with the release's, and finishes the join that was
/// planned from that ring.
pub(in crate::pinned) async fn check_detour(release: Release) -> anyhow::Result<()> {
    let fixture = Fixture::unpack(release)?;
    let repair = fixture.expected.repair.as_ref().context("the fixture has no repair")?;

    let clock = Clock::build()?;
    let cluster = fixture.resume(&clock).await?;
    check_record(&cluster, repair).await?;

    let status = cluster.status(0).await?;
    let node = |name: &str| status.nodes.iter().find(|node| node.name.as_str() == name);
    let replicas = node(&repair.bypassed).map(|node| node.replicas);
    ensure!(replicas == Some(repair.bypassed_replicas), "the bypassed node has {replicas:?}");
    ensure!(node(&repair.evicted).is_none(), "{} is a member again", repair.evicted);
    ensure!(status.staged == repair.staged, "the staged changes are {:?}", status.staged);

    finish_join(&cluster).await?;
    check_record(&cluster, repair).await?;
    cluster.finish()
}

async fn check_record(cluster: &Cluster, repair: &Repair) -> anyhow::Result<()> {
    let plans = plans(cluster, 0).await?;
    let plan = plans.iter().find(|plan| plan.id == repair.plan).context("the repair is gone")?;
    ensure!(plan.kind == "automatic repair" && plan.phase == PlanPhase::Finished, "{plan:#?}");

    let targets: Vec<&String> = plan.moves.iter().filter_map(|mv| mv.gain.as_ref()).collect();
    ensure!(!targets.is_empty() && targets.iter().all(|it| **it == repair.target), "{plan:#?}");
    Ok(())
}
