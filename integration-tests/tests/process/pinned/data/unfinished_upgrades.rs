//! Clusters that ran 0.6.0 below its feature level, and stopped while the replicas of group 0 were at
//! different indexes. `scripts/upgrade-fixtures` wrote them.
//!
//! The rules of group 0 depend on the level. A replica that is behind must apply each command at the
//! level at which the others have applied it, or its state diverges.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, READY_DEADLINE, released_binary};
use integration_tests::plans::{PLAN_DEADLINE, kvctl_ok, newest_plan, wait_check};
use integration_tests::wait::wait_for;
use kvapi::plans::PlanPhase;
use kvcore::cluster::{ClusterCommand, ClusterState};
use kvcore::{GroupId, Level, LogIndex, codec};
use migration::PlanKind;
use raft::eraftpb::EntryType;
use storage::{Database, StorageSettings};

use super::restrictions::check_listed;
use super::ring::list_plans;
use super::{Fixture, Versions, check_keys, check_replays, start_at};
use crate::clock::Clock;
use crate::mistakes::operator::{eventually, expect, run_on};

/// The feature level of 0.6.0.
const RAISED_LEVEL: u8 = 18;
/// Exit code of a node that would be cut off from a member below the floor.
const EXIT_OLD_MEMBER: i32 = 14;
/// The node that no fixture stops. It is a voter of group 0.
const AHEAD: &str = "n3";
/// The node that the plan of the `raise` fixtures drains.
const DRAINED: &str = "n5";

macro_rules! level_tests {
    ($level:literal) => {
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn a_replica_applies_the_repair_in_its_log_like_the_others() -> anyhow::Result<()> {
            Box::pin(super::check_unapplied_repair($level)).await
        }

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn a_plan_finishes_although_the_level_rises_twice() -> anyhow::Result<()> {
            Box::pin(super::check_plan_across_levels($level)).await
        }

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn a_dead_member_returns() -> anyhow::Result<()> {
            Box::pin(super::check_returning_member($level)).await
        }

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn a_dead_member_is_removed() -> anyhow::Result<()> {
            Box::pin(super::check_removed_member($level)).await
        }
    };
}

mod level_5 {
    level_tests!(5);
}

mod level_17 {
    level_tests!(17);
}

mod from_268dc24 {
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_rolling_upgrade_is_refused_until_the_last_one_is_finished() -> anyhow::Result<()> {
        Box::pin(super::check_refused_start()).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_member_that_returns_below_the_floor_is_rejected_and_named() -> anyhow::Result<()> {
        Box::pin(super::check_old_member()).await
    }
}

/// Runs 0.6.0 at level 17, and follows the advice of a node that is upgraded too early.
async fn check_refused_start() -> anyhow::Result<()> {
    let old = released_binary("kvnode", "268dc24")?;
    let fixture = unpack("dead", 17)?;
    let clock = Clock::build()?;
    let mut cluster = fixture.install().await?;
    cluster.nodes().iter().for_each(|node| node.set_binary(&old));
    start_at(&mut cluster, &clock, fixture.expected.killed_at_ms).await?;

    let first = cluster.node(0);
    first.terminate(READY_DEADLINE).await?;
    let before = contents(&first.data_dir)?;
    first.set_binary(cluster.initial_binary());
    first.start()?;
    let ended = first.wait_exit(READY_DEADLINE).await?;
    ensure!(ended.code() == Some(EXIT_OLD_MEMBER), "it ended with {ended}");
    ensure!(first.log().contains("finish the upgrade with 0.6.0"), "{}", first.log());
    ensure!(contents(&first.data_dir)? == before, "the data directory has changed");

    first.set_binary(&old);
    cluster.restart(0).await?;

    let spare = cluster.start_spare("z1", &[])?;
    let spare = cluster.node(spare);
    wait_for("the advice of a new node", READY_DEADLINE, async || {
        let (_, text) = run_on(&[spare], "status").await.map_err(|error| format!("{error:#}"))?;
        if text.contains("upgrade the seed's cluster to 0.6.0") { Ok(()) } else { Err(text) }
    })
    .await?;
    spare.terminate(READY_DEADLINE).await?;

    finish_upgrade(&cluster).await?;
    for node in cluster.running() {
        wait_level(&cluster, node, RAISED_LEVEL).await?;
    }

    for node in cluster.running() {
        cluster.node(node).terminate(READY_DEADLINE).await?;
        cluster.node(node).set_binary(cluster.initial_binary());
        cluster.restart(node).await?;
    }
    finish_upgrade(&cluster).await?;
    check_end(cluster, &fixture).await
}

async fn check_old_member() -> anyhow::Result<()> {
    let fixture = unpack("dead", 17)?;
    let clock = Clock::build()?;
    let (cluster, dead) = resume_without_dead_member(&fixture, 17, &clock).await?;

    let member = cluster.node(dead);
    member.set_binary(&released_binary("kvnode", "268dc24")?);
    member.start()?;
    let ahead = cluster.node(cluster.index_of(AHEAD)?);
    let advice = format!("upgrade {} to ringkv", member.name);
    for command in ["status", "check"] {
        wait_for("the advice", READY_DEADLINE, async || {
            let (_, text) =
                run_on(&[ahead], command).await.map_err(|error| format!("{error:#}"))?;
            if text.contains(&advice) { Ok(()) } else { Err(text) }
        })
        .await?;
    }

    // The old member takes the others for down, and would advise a recovery.
    let (_, text) = run_on(&[member], "status").await?;
    ensure!(text.contains("run `kvctl status` on one of them"), "{text}");
    let (_, text) = run_on(&[member, ahead], "status").await?;
    ensure!(text.contains(&advice), "{text}");

    member.terminate(READY_DEADLINE).await?;
    ensure!(storage::is_below_floor(&member.data_dir), "the old member has caught up");

    member.set_binary(cluster.initial_binary());
    cluster.restart(dead).await?;
    finish_upgrade(&cluster).await?;
    check_end(cluster, &fixture).await
}

async fn check_unapplied_repair(level: u8) -> anyhow::Result<()> {
    let Voters { ahead, behind } = Voters::of("repair", level)?;
    ensure!(behind.tail.iter().any(is_repair), "the tail has no repair: {:?}", behind.tail);
    ensure!(ahead.state.ring.epoch() > behind.state.ring.epoch(), "the repair is not published");
    ensure!(ahead.state.level.get() == level, "the level is {}", ahead.state.level);

    let fixture = unpack("repair", level)?;
    let clock = Clock::build()?;
    let cluster = fixture.resume(&clock).await?;
    check_ring(&cluster, &fixture).await?;

    finish_upgrade(&cluster).await?;
    finish_plan(&cluster).await?;
    check_end(cluster, &fixture).await
}

async fn check_plan_across_levels(level: u8) -> anyhow::Result<()> {
    let Voters { ahead, behind } = Voters::of("raise", level)?;
    let levels = (behind.state.level.get(), ahead.state.level.get());
    ensure!(levels == (level, RAISED_LEVEL), "the levels are {levels:?}");
    ensure!(behind.tail.iter().any(is_raise), "the tail has no new level: {:?}", behind.tail);
    ensure!(behind.state.moving_plan().is_some(), "the plan is younger than the level");

    let fixture = unpack("raise", level)?;
    let clock = Clock::build()?;
    let cluster = fixture.resume(&clock).await?;
    check_ring(&cluster, &fixture).await?;

    finish_upgrade(&cluster).await?;
    let plan = newest_plan(&cluster).await?;
    ensure!(plan.phase == PlanPhase::Moving, "{plan:#?}");

    // The fixture's transfer rate is 0.
    expect(&cluster, "migrate throttle --bytes-per-second 64MiB --moves-per-node 8", 0, "").await?;
    finish_plan(&cluster).await?;
    cluster.node(cluster.index_of(DRAINED)?).wait_exit(READY_DEADLINE).await?;
    check_end(cluster, &fixture).await
}

async fn check_returning_member(level: u8) -> anyhow::Result<()> {
    let fixture = unpack("dead", level)?;
    let clock = Clock::build()?;
    let (cluster, dead) = resume_without_dead_member(&fixture, level, &clock).await?;

    cluster.restart(dead).await?;
    finish_upgrade(&cluster).await?;
    check_end(cluster, &fixture).await
}

async fn check_removed_member(level: u8) -> anyhow::Result<()> {
    let fixture = unpack("dead", level)?;
    let clock = Clock::build()?;
    let (cluster, dead) = resume_without_dead_member(&fixture, level, &clock).await?;

    eventually(&cluster, &format!("remove {}", cluster.node(dead).name), 0, "").await?;
    kvctl_ok(&cluster, &["plan", "apply", "--yes"]).await?;
    finish_plan(&cluster).await?;
    finish_upgrade(&cluster).await?;
    check_end(cluster, &fixture).await
}

/// Starts the other nodes, which must serve all keys. Returns the index of the dead member.
async fn resume_without_dead_member(
    fixture: &Fixture,
    level: u8,
    clock: &Clock,
) -> anyhow::Result<(Cluster, usize)> {
    let Voters { ahead, .. } = Voters::of("dead", level)?;
    let is_down = |node| ahead.state.is_down(node);
    ensure!(ahead.state.ring.nodes().iter().any(|node| is_down(node.id)), "no member is down");
    ensure!(ahead.state.level.get() == level, "the level is {}", ahead.state.level);

    let mut cluster = fixture.install().await?;
    let dead = cluster.index_of(behind(fixture)?)?;
    let environment = clock.environment(fixture.expected.killed_at_ms)?;
    for node in 0..cluster.nodes().len() {
        cluster.set_environment(node, environment.clone());
        if node != dead {
            cluster.node(node).start()?;
        }
    }
    cluster.wait_ready().await?;
    eventually(&cluster, "scan", 0, "").await?;
    wait_level(&cluster, cluster.index_of(AHEAD)?, Level::FLOOR.get()).await?;

    check_ring(&cluster, fixture).await?;
    check_contents(&cluster, fixture).await?;
    Ok((cluster, dead))
}

async fn wait_level(cluster: &Cluster, node: usize, level: u8) -> anyhow::Result<()> {
    wait_for("the feature level", READY_DEADLINE, async || {
        let found = cluster.status(node).await.map_err(|error| format!("{error:#}"))?.feature_level;
        if found == level { Ok(()) } else { Err(format!("level {found}")) }
    })
    .await
}

/// Reads all files under a directory.
fn contents(directory: &Path) -> anyhow::Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(contents(&path)?);
        } else {
            let bytes = fs::read(&path)?;
            files.insert(path, bytes);
        }
    }
    Ok(files)
}

async fn finish_upgrade(cluster: &Cluster) -> anyhow::Result<()> {
    eventually(cluster, "upgrade finish --yes", 0, "").await.map(drop)
}

/// Waits until the newest plan has finished. Ends its grace period, unless it has none.
async fn finish_plan(cluster: &Cluster) -> anyhow::Result<()> {
    wait_for("the end of the plan", PLAN_DEADLINE, async || {
        let plan = newest_plan(cluster).await.map_err(|error| format!("{error:#}"))?;
        if plan.is_serving() {
            let ended = kvctl_ok(cluster, &["migrate", "end-grace", "--yes"]).await;
            ended.map_err(|error| format!("{error:#}"))?;
        }
        if plan.phase == PlanPhase::Finished { Ok(()) } else { Err(format!("{plan:?}")) }
    })
    .await
}

async fn check_ring(cluster: &Cluster, fixture: &Fixture) -> anyhow::Result<()> {
    let expected = fixture.expected.placement.as_ref().context("the fixture has no ring")?;
    wait_for("the fixture's ring", READY_DEADLINE, async || {
        let ring = cluster.client().ring().await.map_err(|error| error.to_string())?.snapshot;
        if ring == expected.ring { Ok(()) } else { Err(format!("{ring:?}")) }
    })
    .await
}

/// Checks every key, idempotency record, token, rate limit and plan.
async fn check_contents(cluster: &Cluster, fixture: &Fixture) -> anyhow::Result<()> {
    let expected = &fixture.expected;
    check_replays(cluster, expected).await?;
    check_keys(cluster, &expected.keys, expected.killed_at_ms, Versions::Same).await?;
    check_listed(cluster, fixture).await?;

    let listed = list_plans(cluster).await?;
    for plan in &expected.placement.as_ref().context("the fixture has no plans")?.plans {
        let found = listed.iter().find(|it| it.id == plan.id);
        let is_kept = found.is_some_and(|it| it.changes == plan.changes);
        ensure!(is_kept, "{plan:?} is not among {listed:?}");
    }
    Ok(())
}

/// Checks that the cluster is healthy and complete at the newest level, and that the replicas of all
/// groups are equal.
async fn check_end(cluster: Cluster, fixture: &Fixture) -> anyhow::Result<()> {
    wait_check(&cluster, PLAN_DEADLINE).await?;
    eventually(&cluster, "scrub", 0, "identical").await?;
    check_contents(&cluster, fixture).await?;

    let voters = cluster.status(cluster.index_of(AHEAD)?).await?.group0.voters;
    for node in cluster.running() {
        cluster.node(node).kill()?;
    }

    let mut states: Vec<Arc<ClusterState>> = Vec::new();
    for voter in voters {
        let node = cluster.node(cluster.index_of(voter.as_str())?);
        let state = Replica::load(&node.data_dir)?.state;
        ensure!(state.level == Level::NEWEST, "{voter} ends at level {}", state.level);

        // The kill can come between two replicas' applications of a command.
        let mut comparable = states.iter().filter(|other| other.revision == state.revision);
        ensure!(comparable.all(|other| *other == state), "{voter} has diverged");
        states.push(state);
    }
    cluster.finish()
}

fn unpack(state: &str, level: u8) -> anyhow::Result<Fixture> {
    let archive = format!("fixtures/upgrades/{state}-{level}.tar.xz");
    Fixture::read(crate::pinned::unpack(&Path::new(env!("CARGO_MANIFEST_DIR")).join(archive))?)
}

fn behind(fixture: &Fixture) -> anyhow::Result<&str> {
    fixture.expected.behind.as_deref().context("no voter of the fixture is behind")
}

fn is_repair(command: &ClusterCommand) -> bool {
    matches!(command, ClusterCommand::Apply(proposal) if proposal.kind == PlanKind::Repair)
}

fn is_raise(command: &ClusterCommand) -> bool {
    // From level 14, the command is a private field of an idempotent command.
    format!("{command:?}").contains("RaiseLevel")
}

/// Two replicas of group 0 in a fixture.
struct Voters {
    ahead: Replica,
    behind: Replica,
}

impl Voters {
    /// Loads them from a copy of the fixture, because opening a store changes its files. Checks that
    /// the log can close the gap between them: a snapshot would apply no command.
    fn of(state: &str, level: u8) -> anyhow::Result<Self> {
        let fixture = unpack(state, level)?;
        let ahead = Replica::load(Path::new(&fixture.path(AHEAD)))?;
        let behind = Replica::load(Path::new(&fixture.path(behind(&fixture)?)))?;

        ensure!(behind.applied < ahead.applied, "both replicas have applied {}", ahead.applied);
        ensure!(ahead.truncated <= behind.applied, "the log is truncated at {}", ahead.truncated);
        Ok(Self { ahead, behind })
    }
}

/// A stopped node's replica of group 0.
struct Replica {
    state: Arc<ClusterState>,
    applied: LogIndex,
    truncated: LogIndex,
    /// The commands after the applied index.
    tail: Vec<ClusterCommand>,
}

impl Replica {
    fn load(data_dir: &Path) -> anyhow::Result<Self> {
        let (database, boot, _) = Database::open(data_dir, StorageSettings::default())?;
        ensure!(database.close(READY_DEADLINE), "the store does not close");
        let replica = boot.replicas.iter().find(|replica| replica.group == GroupId::CLUSTER);
        let replica = replica.context("the node has no replica of group 0")?;

        let mut tail = Vec::new();
        for entry in &replica.tail {
            if entry.get_entry_type() == EntryType::EntryNormal && !entry.data.is_empty() {
                tail.extend(codec::decode::<Vec<ClusterCommand>>(&entry.data)?);
            }
        }
        Ok(Self {
            state: boot.cluster.context("the node has no state of group 0")?,
            applied: replica.progress.applied.index,
            truncated: replica.record.truncated.index,
            tail,
        })
    }
}
