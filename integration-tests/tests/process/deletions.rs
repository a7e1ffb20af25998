//! Keys that are deleted, and keys that are deleted and written again, in every stage of a join.

use anyhow::{Context, bail, ensure};
use integration_tests::caller::Caller;
use integration_tests::cluster::{Cluster, READY_DEADLINE};
use integration_tests::history::{Call, Outcome};
use integration_tests::matrix::KillPoint;
use integration_tests::measure::key_in;
use integration_tests::plans::{
    HoldFile, PLAN_DEADLINE, kvctl_ok, newest_plan, wait_check, wait_plan,
};
use kvapi::plans::{PlanPhase, PlanRecord};
use placement::PartitionId;

/// Stages in which the source is killed and restarted.
const KILL_STAGES: [KillPoint; 4] =
    [KillPoint::Copying, KillPoint::CatchingUp, KillPoint::AfterPublish, KillPoint::Grace];

/// Two keys of one partition for one stage. Both are deleted in that stage, and the second is
/// written again.
#[derive(Debug)]
struct Pair {
    deleted: String,
    recreated: String,
    /// The expected value of `recreated`. `version` is its last observed version.
    value: u64,
    version: u64,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_deleted_in_any_stage_of_a_join_stay_deleted_and_versions_keep_increasing()
-> anyhow::Result<()> {
    let hold = HoldFile::new("pending")?;
    let mut cluster = Cluster::start(hold.options()?).await?;
    let spare = cluster.add_spare("z1").await?;
    let mut caller = Caller::new(&cluster.addresses());
    let mut pairs = Vec::new();
    for stage in KillPoint::ALL {
        pairs.push((stage, prepare(&cluster, &mut caller, stage).await?));
    }
    kvctl_ok(&cluster, &["join", &cluster.node(spare).name]).await?;
    kvctl_ok(&cluster, &["plan", "apply", "--yes"]).await?;
    for number in 0..pairs.len() {
        let stage = pairs[number].0;
        reach(&cluster, &hold, stage).await?;
        let source = match KILL_STAGES.contains(&stage) {
            true => Some(source(&cluster, stage).await?),
            false => None,
        };
        if let Some(source) = source {
            cluster.node(source).kill()?;
        }
        for pair in &mut pairs[number].1 {
            delete_and_write_again(&mut caller, pair, source).await?;
        }
        if let Some(source) = source {
            cluster.restart(source).await?;
        }
        for (_, pairs) in &mut pairs[..=number] {
            // If a node was restarted, read through that node.
            check(&mut caller, pairs, source.unwrap_or(number % 4)).await?;
        }
        let reached = newest_plan(&cluster).await?;
        println!("{stage:?}: {}; source killed: {}", reached.stages(), source.is_some());
    }
    hold.release()?;
    let finished = |plan: &PlanRecord| plan.phase == PlanPhase::Finished;
    wait_plan(&cluster, "the plan's end", 0, PLAN_DEADLINE, finished).await?;
    wait_check(&cluster, PLAN_DEADLINE).await?;
    for node in 0..cluster.nodes().len() {
        for (_, pairs) in &mut pairs {
            check(&mut caller, pairs, node).await?;
        }
    }
    cluster.finish()
}

/// Writes a pair of keys for each partition.
async fn prepare(
    cluster: &Cluster,
    caller: &mut Caller,
    stage: KillPoint,
) -> anyhow::Result<Vec<Pair>> {
    let mut pairs = Vec::new();
    for number in 0..cluster.partitions() {
        let key = |what: &str| {
            let stem = format!("{what}-{stage:?}");
            key_in(PartitionId::new(number), cluster.partitions(), &stem)
        };
        let (deleted, recreated) = (key("doomed"), key("reborn"));
        caller.put_with_retries(deleted.as_bytes(), 1).await?;
        let version = caller.put_with_retries(recreated.as_bytes(), 1).await?;
        pairs.push(Pair { deleted, recreated, version, value: 1 });
    }
    Ok(pairs)
}

/// Advances the plan to a stage and holds it there.
async fn reach(cluster: &Cluster, hold: &HoldFile, stage: KillPoint) -> anyhow::Result<()> {
    match stage {
        // The plan stays in the grace period until `kvctl migrate end-grace`.
        KillPoint::Grace => hold.release()?,
        KillPoint::Retiring => {
            hold.set(stage.hold_step())?;
            kvctl_ok(cluster, &["migrate", "end-grace", "--yes"]).await?;
        }
        _ => hold.set(stage.hold_step())?,
    }
    let reached = |plan: &PlanRecord| stage.is_reached(plan);
    wait_plan(cluster, &format!("{stage:?}"), 0, PLAN_DEADLINE, reached).await?;
    Ok(())
}

/// Returns the source node of a move that is in this stage.
async fn source(cluster: &Cluster, stage: KillPoint) -> anyhow::Result<usize> {
    let plan = newest_plan(cluster).await?;
    let subject = plan.at(stage.step()).next().context("no move is in this stage")?;
    cluster.index_of(subject.lose.as_deref().context("the move has no source")?)
}

/// Deletes both keys of a pair and writes the second again, through live nodes.
async fn delete_and_write_again(
    caller: &mut Caller,
    pair: &mut Pair,
    dead: Option<usize>,
) -> anyhow::Result<()> {
    delete_with_retry(caller, &pair.deleted, dead).await?;
    delete_with_retry(caller, &pair.recreated, dead).await?;
    let version = caller.put_with_retries(pair.recreated.as_bytes(), 2).await?;
    ensure!(
        version > pair.version,
        "{} was written again with version {version}, after {}",
        pair.recreated,
        pair.version
    );
    (pair.version, pair.value) = (version, 2);
    Ok(())
}

/// Retries a delete until it is acknowledged. Retrying is safe: the key is absent either way.
async fn delete_with_retry(
    caller: &mut Caller,
    key: &str,
    dead: Option<usize>,
) -> anyhow::Result<()> {
    let mut last = String::new();
    for attempt in 0..60 {
        let node = attempt % 3;
        if dead == Some(node) {
            continue;
        }
        let response = caller.call(node, key.as_bytes(), Call::Delete, READY_DEADLINE).await?;
        match response.outcome {
            Outcome::Deleted => return Ok(()),
            _ => last = response.reason,
        }
    }
    bail!("{key} cannot be deleted: {last}")
}

async fn check(caller: &mut Caller, pairs: &mut [Pair], node: usize) -> anyhow::Result<()> {
    for pair in pairs {
        let read = read_with_retry(caller, &pair.deleted, node).await?;
        ensure!(read == Outcome::Absent, "{} reappeared: {read:?}", pair.deleted);
        let read = read_with_retry(caller, &pair.recreated, node).await?;
        match read {
            // A write whose first response was lost may have been applied twice.
            Outcome::Found { value, version } if value == pair.value && version >= pair.version => {
                pair.version = version;
            }
            other => bail!("{pair:?} is {other:?}"),
        }
    }
    Ok(())
}

/// Retries a read through a node until it succeeds, because leaders may be changing.
async fn read_with_retry(caller: &mut Caller, key: &str, node: usize) -> anyhow::Result<Outcome> {
    let mut last = String::new();
    for _ in 0..60 {
        let response = caller.call(node, key.as_bytes(), Call::Get, READY_DEADLINE).await?;
        match response.outcome {
            Outcome::Found { .. } | Outcome::Absent => return Ok(response.outcome),
            _ => last = response.reason,
        }
    }
    bail!("{key} cannot be read: {last}")
}
