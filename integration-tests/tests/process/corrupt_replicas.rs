//! Replicas that are corrupted in transfer or on the target's disk, or that differ from their
//! source.
//!
//! The corruption must be detected before the ring is published, reported with its location, and
//! leave existing data intact.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use integration_tests::caller::Caller;
use integration_tests::cluster::{Cluster, ClusterOptions, find_binary};
use integration_tests::history::{Call, Outcome};
use integration_tests::ledger::Ledger;
use integration_tests::plans::{
    HoldFile, PLAN_DEADLINE, finish, kvctl, kvctl_ok, newest_plan, serve, wait_check, wait_plan,
};
use integration_tests::wait::wait_for;
use kvapi::plans::{MoveStage, PlanPhase, PlanRecord};
use serde_json::Value;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of keys written before a transfer starts.
const KEYS: u64 = 400;

/// A smaller table file cannot hold a partition filled with `long_key` keys.
const PARTITION_BYTES_MIN: u64 = 32 << 10;

/// Starts a cluster whose nodes corrupt the snapshot chunks that they serve. `chunks` is `=N` for
/// the first N chunks, or empty for all.
async fn start_corrupting(chunks: &str) -> anyhow::Result<Cluster> {
    let fault = format!("corrupt-chunk{chunks}");
    Cluster::start(ClusterOptions {
        binary: Some(find_binary("kvnode-faults", "KVNODE_FAULTS")?),
        arguments: vec!["--fault".to_owned(), fault],
        ..ClusterOptions::default()
    })
    .await
}

async fn fill(cluster: &Cluster) -> anyhow::Result<Arc<Ledger>> {
    fill_with(cluster, |number| format!("copied-{number}")).await
}

async fn fill_with(cluster: &Cluster, name: impl Fn(u64) -> String) -> anyhow::Result<Arc<Ledger>> {
    let ledger = Arc::new(Ledger::default());
    let mut caller = Caller::new(&cluster.addresses());
    for number in 0..KEYS {
        let key = name(number);
        let version = caller.put_with_retries(key.as_bytes(), number).await?;
        ledger.record(key, number, Outcome::Written(version))?;
    }
    Ok(ledger)
}

/// Returns the value of a counter from a node's `/metrics`.
async fn metric(cluster: &Cluster, node: usize, name: &str) -> anyhow::Result<u64> {
    let text = String::from_utf8(cluster.http_get(node, "/metrics").await?)?;
    let values = text.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    values.map(|value| value.trim().parse::<u64>().context("a counter")).sum()
}

/// Checks that no ring was published: every node is still at the bootstrap epoch.
async fn check_unpublished(cluster: &Cluster) -> anyhow::Result<()> {
    for node in 0..cluster.nodes().len() {
        let epoch = cluster.info(node).await?.epoch.get();
        ensure!(epoch == 1, "{} is at epoch {epoch}", cluster.node(node).name);
    }
    Ok(())
}

/// Waits until a node has no replicas.
async fn wait_empty(cluster: &Cluster, node: usize) -> anyhow::Result<()> {
    wait_for("the replicas to be removed", PLAN_DEADLINE, async || {
        let info = cluster.info(node).await.map_err(|error| format!("{error:#}"))?;
        match info.partitions {
            0 => Ok(()),
            left => Err(format!("{left} are left")),
        }
    })
    .await
}

/// Returns the alarms with this code from all nodes, each prefixed with the node's name.
async fn alarms(cluster: &Cluster, code: &str) -> anyhow::Result<Vec<String>> {
    let mut found = Vec::new();
    for (index, node) in cluster.nodes().iter().enumerate() {
        let alarms = cluster.info(index).await?.alarms;
        let of_kind = alarms.into_iter().filter(|alarm| alarm.code == code);
        found.extend(of_kind.map(|alarm| format!("{}: {}", node.name, alarm.detail)));
    }
    Ok(found)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_chunks_are_requested_again_and_the_join_succeeds() -> anyhow::Result<()> {
    let mut cluster = start_corrupting("=3").await?;
    let ledger = fill(&cluster).await?;
    let target = cluster.add_spare("z1").await?;
    kvctl_ok(&cluster, &["join", "n4"]).await?;
    let plan = serve(&cluster, 0).await?;
    let damaged = metric(&cluster, target, "ringkv_copy_damaged_chunks_total").await?;
    println!("{damaged} chunks came damaged, {} moves serve", plan.moves.len());
    ensure!(damaged > 0, "no chunk was corrupted, so the test proves nothing");
    finish(&cluster, 0).await?;
    wait_check(&cluster, PLAN_DEADLINE).await?;
    ledger.check_everywhere(&cluster).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_source_that_corrupts_every_chunk_blocks_the_plan_and_the_error_is_recorded()
-> anyhow::Result<()> {
    let mut cluster = start_corrupting("").await?;
    let ledger = fill(&cluster).await?;
    let target = cluster.add_spare("z1").await?;
    kvctl_ok(&cluster, &["join", "n4"]).await?;
    kvctl_ok(&cluster, &["plan", "apply", "--yes"]).await?;
    let blocked =
        |plan: &PlanRecord| plan.moves.iter().any(|moved| moved.stage == MoveStage::Blocked);
    let plan = wait_plan(&cluster, "a blocked move", 0, PLAN_DEADLINE, blocked).await?;
    let subject = plan
        .moves
        .iter()
        .find(|moved| moved.stage == MoveStage::Blocked)
        .context("no move is blocked")?;
    ensure!(subject.step == Some(MoveStage::Copying), "{subject:?}");

    let why = kvctl_ok(&cluster, &["migrate", "why", &subject.partition.to_string()]).await?;
    println!("{why}");
    for text in ["n4", "corrupt", "kvctl migrate cancel"] {
        ensure!(why.contains(text), "{text:?} is missing: {why}");
    }
    let record = kvctl_ok(&cluster, &["migrate", "show", "-o", "json"]).await?;
    let record: Value = serde_json::from_str(&record)?;
    let moves = record["moves"].as_array().context("the plan lists no moves")?;
    let same = |it: &&Value| it["partition"].as_u64() == Some(subject.partition.get().into());
    let it = moves.iter().find(same).context("the plan does not list the move")?;
    let last = it["last_error"].as_str().unwrap_or_default();
    ensure!(last.contains("was corrupt") && it["failures"].as_u64() >= Some(3), "{it}");
    check_unpublished(&cluster).await?;

    kvctl_ok(&cluster, &["migrate", "cancel", "--yes"]).await?;
    let is_aborted = |plan: &PlanRecord| plan.phase == PlanPhase::Aborted;
    wait_plan(&cluster, "the end of the plan", 0, PLAN_DEADLINE, is_aborted).await?;
    wait_empty(&cluster, target).await?;
    wait_check(&cluster, PLAN_DEADLINE).await?;
    check_unpublished(&cluster).await?;
    ledger.check_everywhere(&cluster).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_whose_digest_differs_is_never_published_and_an_alarm_names_the_sub_range()
-> anyhow::Result<()> {
    let faulty = find_binary("kvnode-faults", "KVNODE_FAULTS")?;
    let options = ClusterOptions { binary: Some(faulty), ..ClusterOptions::default() };
    let mut cluster = Cluster::start(options).await?;
    let ledger = fill(&cluster).await?;
    let target = cluster.add_spare_with("z1", &["--fault", "corrupt-digest"]).await?;
    kvctl_ok(&cluster, &["join", "n4"]).await?;
    kvctl_ok(&cluster, &["plan", "apply", "--yes"]).await?;
    let is_aborted = |plan: &PlanRecord| plan.phase == PlanPhase::Aborted;
    let plan = wait_plan(&cluster, "the end of the plan", 0, PLAN_DEADLINE, is_aborted).await?;
    check_mismatch_reported(&cluster, &plan, "n4 differs in key hashes").await?;
    check_unpublished(&cluster).await?;
    wait_empty(&cluster, target).await?;
    ledger.check_everywhere(&cluster).await?;
    cluster.finish()
}

/// Checks that the digest mismatch that aborted a plan is reported everywhere an operator may look:
/// the plan's record, `kvctl migrate why`, the alarms and `kvctl check`.
async fn check_mismatch_reported(
    cluster: &Cluster,
    plan: &PlanRecord,
    difference: &str,
) -> anyhow::Result<()> {
    let record = kvctl_ok(cluster, &["migrate", "show", "-o", "json"]).await?;
    let record: Value = serde_json::from_str(&record)?;
    let reason = record["reason"].as_str().unwrap_or_default();
    ensure!(reason.contains(difference), "the plan's record says {reason:?}");
    let moves = record["moves"].as_array().context("the plan lists no moves")?;
    let differs = |it: &&Value| it["reason"].as_str().is_some_and(|it| it.contains(difference));
    let subject = moves.iter().find(differs).context("no move's record names the difference")?;
    ensure!(subject["stage"].as_str() == Some("aborted"), "{subject}");
    ensure!(plan.moves.iter().all(|moved| moved.stage == MoveStage::Aborted), "{}", plan.stages());

    let partition = subject["partition"].as_u64().context("a move without a partition")?;
    let why = kvctl_ok(cluster, &["migrate", "why", &partition.to_string()]).await?;
    println!("{why}");
    ensure!(why.contains(difference) && why.contains("try"), "{why}");
    let alarms = alarms(cluster, "replicas-differ").await?;
    println!("{alarms:#?}");
    ensure!(alarms.iter().any(|alarm| alarm.contains(difference)), "{alarms:?}");
    let check = kvctl(cluster, &["check"]).await?;
    let text = String::from_utf8_lossy(&check.stdout);
    ensure!(check.status.code() == Some(1) && text.contains("replicas-differ"), "{text}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_table_file_on_the_target_is_transferred_again_before_the_cutover()
-> anyhow::Result<()> {
    let hold = HoldFile::new("copying")?;
    let mut cluster = Cluster::start(hold.options()?).await?;
    let ledger = fill_with(&cluster, long_key).await?;
    // One transfer at a time, because compactions would merge several replicas into one file.
    kvctl_ok(&cluster, &["migrate", "throttle", "--moves-per-node", "1"]).await?;
    let target = cluster.add_spare("z1").await?;
    kvctl_ok(&cluster, &["join", "n4"]).await?;
    kvctl_ok(&cluster, &["plan", "apply", "--yes"]).await?;
    wait_for("replicas to be installed on the target", PLAN_DEADLINE, async || {
        let info = cluster.info(target).await.map_err(|error| format!("{error:#}"))?;
        let replicas = info.replicas.unwrap_or_default();
        let installed = replicas.iter().filter(|it| it.applied_index > 1).count();
        match installed == replicas.len() && installed > 0 {
            true => Ok(()),
            false => Err(format!("{installed} of {} replicas are installed", replicas.len())),
        }
    })
    .await?;
    // Restart the node, because cached blocks would hide the corruption on disk.
    cluster.node(target).kill()?;
    let damaged = corrupt_tables(&cluster.node(target).data_dir.join("db"))?;
    ensure!(damaged > 0, "the target has no table file");
    cluster.node(target).start()?;
    cluster.wait_node_ready(target).await?;
    check_unpublished(&cluster).await?;
    let plan = newest_plan(&cluster).await?;
    ensure!(
        plan.phase == PlanPhase::Moving && plan.at(MoveStage::Copying).count() > 0,
        "{}",
        plan.stages()
    );

    hold.release()?;
    wait_plan(&cluster, "the plan to continue", 0, PLAN_DEADLINE, PlanRecord::is_serving).await?;
    println!("{damaged} table files were damaged");
    let log = cluster.node(target).log();
    ensure!(log.contains("restored the data from another replica"), "{log}");
    ledger.check_everywhere(&cluster).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_corrupt_table_files_refetches_its_data_and_no_request_fails()
-> anyhow::Result<()> {
    let options = ClusterOptions { partitions: 1, ..ClusterOptions::default() };
    let cluster = Cluster::start(options).await?;
    let mut caller = Caller::new(&cluster.addresses());
    let mut versions = Vec::new();
    for number in 0..KEYS {
        versions.push(caller.put_with_retries(long_key(number).as_bytes(), number).await?);
    }
    // A restart flushes the memtables to table files.
    let victim = 2;
    cluster.node(victim).kill()?;
    cluster.restart(victim).await?;
    cluster.node(victim).kill()?;
    let damaged = corrupt_tables(&cluster.node(victim).data_dir.join("db"))?;
    ensure!(damaged > 0, "the node has no table file");
    cluster.restart(victim).await?;
    // A conditional write makes every replica read the stored record.
    for (number, version) in (0..KEYS).zip(versions) {
        let name = long_key(number);
        let found = caller.call(victim, name.as_bytes(), Call::Get, REQUEST_TIMEOUT).await?;
        ensure!(found.outcome == Outcome::Found { value: number, version }, "{name}: {found:?}");
        let swap = Call::Swap { version, value: number + 1 };
        let swapped = caller.call(victim, name.as_bytes(), swap, REQUEST_TIMEOUT).await?;
        ensure!(matches!(swapped.outcome, Outcome::Written(_)), "{name}: {swapped:?}");
    }
    cluster.node(victim).check_running()?;
    wait_for("the corruption to be logged", PLAN_DEADLINE, async || {
        let log = cluster.node(victim).log();
        if log.contains("cannot be read") { Ok(()) } else { Err(log) }
    })
    .await?;
    wait_for("the corrupt files to be removed", PLAN_DEADLINE, async || {
        let alarms = alarms(&cluster, "unreadable-data").await;
        let alarms = alarms.map_err(|error| format!("{error:#}"))?;
        if alarms.is_empty() { Ok(()) } else { Err(format!("{alarms:?}")) }
    })
    .await?;
    kvctl_ok(&cluster, &["compact", "n3"]).await?;
    cluster.node(victim).check_running()?;
    cluster.finish()
}

/// Returns a key so long and incompressible that a partition's keys span several blocks of a table
/// file.
fn long_key(number: u64) -> String {
    let noise: String = (0..120)
        .map(|part| format!("{:016x}", placement::key_hash(format!("{number} {part}").as_bytes())))
        .collect();
    format!("copied-{number}-{noise}")
}

/// Returns whether the properties at the end of a table file name the Raft log column family.
fn is_log_table(file: &File, length: u64) -> anyhow::Result<bool> {
    let mut end = vec![0; 4 << 10];
    file.read_exact_at(&mut end, length - 4096)?;
    Ok(end.windows(7).any(|bytes| bytes == b"namelog"))
}

/// Flips a bit in the middle of every table file that holds a transferred partition, and returns
/// the number of files.
///
/// At startup a node reads each file's metadata and each partition's first block. Corrupting those
/// would keep the node from starting.
fn corrupt_tables(store: &Path) -> anyhow::Result<usize> {
    let mut damaged = 0;
    for entry in fs::read_dir(store)? {
        let path = entry?.path();
        if path.extension().is_none_or(|extension| extension != "sst") {
            continue;
        }
        let file = File::options().read(true).write(true).open(&path)?;
        let length = file.metadata()?.len();
        if length < PARTITION_BYTES_MIN || is_log_table(&file, length)? {
            continue;
        }
        let middle = length / 2;
        let mut byte = [0];
        file.read_exact_at(&mut byte, middle)?;
        file.write_all_at(&[byte[0] ^ 1], middle)?;
        damaged += 1;
    }
    Ok(damaged)
}
