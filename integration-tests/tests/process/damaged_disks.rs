//! Damaged logs, marks and small files, and what operators see of damage. `damage_campaign` tries
//! random damage to all kinds of files.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use integration_tests::caller::Caller;
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE, find_binary};
use integration_tests::history::{Call, Outcome};
use integration_tests::ledger::Ledger;
use integration_tests::plans::{PLAN_DEADLINE, wait_check};
use integration_tests::wait::wait_for;
use placement::NodeId;

use crate::mistakes::operator::{eventually, expect, run_on};

const EXIT_DAMAGED: i32 = 15;
const KEYS: u64 = 100;

pub async fn start(arguments: &[&str], partitions: u32) -> anyhow::Result<Cluster> {
    let arguments = arguments.iter().map(ToString::to_string).collect();
    Cluster::start(ClusterOptions { arguments, partitions, ..ClusterOptions::default() }).await
}

/// Returns a long key that does not compress.
pub fn key(prefix: &str, number: u64) -> String {
    let hash =
        |part| format!("{:016x}", placement::key_hash(format!("{number} {part}").as_bytes()));
    format!("{prefix}-{}", (0..30).map(hash).collect::<String>())
}

/// Writes keys through the first node.
pub async fn fill(cluster: &Cluster, ledger: &Ledger, prefix: &str) -> anyhow::Result<()> {
    let mut caller = Caller::new(&cluster.addresses()[..1]);
    for number in 0..KEYS {
        let key = key(prefix, number);
        let version = caller.put_with_retries(key.as_bytes(), number).await?;
        ledger.record(key, number, Outcome::Written(version))?;
    }
    Ok(())
}

pub async fn stop(cluster: &Cluster, node: usize) -> anyhow::Result<()> {
    cluster.node(node).terminate(READY_DEADLINE).await.map(drop)
}

/// Lists a node's files in `db` whose names contain `part`, oldest first.
fn files(cluster: &Cluster, node: usize, part: &str) -> anyhow::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(cluster.node(node).data_dir.join("db"))? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.contains(part) && !name.ends_with(".trash") {
            files.push(entry.path());
        }
    }
    files.sort();
    Ok(files)
}

pub fn newest(cluster: &Cluster, node: usize, part: &str) -> anyhow::Result<PathBuf> {
    files(cluster, node, part)?.pop().with_context(|| format!("no file is named {part}"))
}

/// Returns a node's table files of a column family, oldest first.
pub fn tables_of(cluster: &Cluster, node: usize, family: &str) -> anyhow::Result<Vec<PathBuf>> {
    // The file's properties have the family's name.
    let mark = format!("name{family}");
    let mut tables = Vec::new();
    for path in files(cluster, node, ".sst")? {
        if fs::read(&path)?.windows(mark.len()).any(|window| window == mark.as_bytes()) {
            tables.push(path);
        }
    }
    Ok(tables)
}

/// Returns a node's largest table file of a column family.
pub fn table_of(cluster: &Cluster, node: usize, family: &str) -> anyhow::Result<PathBuf> {
    let tables = tables_of(cluster, node, family)?.into_iter();
    let largest = tables.max_by_key(|path| path.metadata().map_or(0, |it| it.len()));
    largest.with_context(|| format!("no table file of {family}"))
}

pub fn flip(path: &Path, percent: usize) -> anyhow::Result<()> {
    let bytes = fs::read(path)?;
    flip_byte(path, &bytes, bytes.len() * percent / 100)
}

/// Damages the block of a table file that has the first occurrence of `text`.
pub fn flip_in(path: &Path, text: &str) -> anyhow::Result<()> {
    let bytes = fs::read(path)?;
    let at = bytes.windows(text.len()).position(|window| window == text.as_bytes());
    flip_byte(path, &bytes, at.with_context(|| format!("{} lacks {text}", path.display()))?)
}

fn flip_byte(path: &Path, bytes: &[u8], at: usize) -> anyhow::Result<()> {
    use std::os::unix::fs::FileExt;

    let file = fs::File::options().write(true).open(path)?;
    Ok(file.write_all_at(&[bytes[at] ^ 1], at as u64)?)
}

pub async fn wait_logged(cluster: &Cluster, node: usize, text: &str) -> anyhow::Result<()> {
    wait_for(text, READY_DEADLINE, async || {
        let log = cluster.node(node).log();
        if log.contains(text) { Ok(()) } else { Err(log) }
    })
    .await
}

/// Waits until a node has replaced itself and has deleted its former files.
async fn wait_replaced(cluster: &Cluster, node: usize, former: NodeId) -> anyhow::Result<()> {
    let kept = cluster.node(node).data_dir.join(format!("damaged/{former}"));
    wait_for("the former files to be deleted", PLAN_DEADLINE, async || {
        match fs::read_dir(&kept).map(Iterator::count) {
            Ok(0) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await?;

    cluster.wait_node_ready(node).await?;
    ensure!(cluster.info(node).await?.id != former, "the node has kept its identity");
    wait_check(cluster, PLAN_DEADLINE).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_an_earlier_manifest_exits_or_replaces_itself() -> anyhow::Result<()> {
    let mut cluster = start(&[], 4).await?;
    let ledger = Ledger::default();
    for round in ["a", "b"] {
        fill(&cluster, &ledger, round).await?;
        expect(&cluster, "compact n1", 0, "").await?;
    }
    let former = cluster.info(0).await?.id;
    let earlier = fs::read(newest(&cluster, 0, "MANIFEST")?)?;
    fill(&cluster, &ledger, "c").await?;
    stop(&cluster, 0).await?;
    cluster.restart(0).await?;
    stop(&cluster, 0).await?;

    fs::write(newest(&cluster, 0, "MANIFEST")?, earlier)?;
    cluster.node(0).start()?;
    let status = cluster.node(0).wait_exit(READY_DEADLINE).await?;
    ensure!(status.code() == Some(EXIT_DAMAGED), "{status}");

    cluster.set_own_arguments(0, &["--rejoin"]);
    cluster.node(0).start()?;
    wait_replaced(&cluster, 0, former).await?;
    ledger.check_everywhere(&cluster).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_store_stays_in_place_while_the_others_have_no_majority() -> anyhow::Result<()> {
    let cluster = start(&["--rejoin"], 4).await?;
    let ledger = Ledger::default();
    fill(&cluster, &ledger, "key").await?;
    let former = cluster.info(0).await?.id;
    stop(&cluster, 0).await?;
    cluster.node(1).kill()?;

    let wal = newest(&cluster, 0, ".log")?;
    flip(&wal, 50)?;
    cluster.node(0).start()?;
    wait_logged(&cluster, 0, "keeps its corrupt store").await?;
    ensure!(wal.exists() && !cluster.node(0).data_dir.join("damaged").exists(), "files have moved");

    cluster.node(1).start()?;
    wait_replaced(&cluster, 0, former).await?;
    ledger.check_everywhere(&cluster).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_that_keeps_failing_gets_no_fourth_store() -> anyhow::Result<()> {
    let cluster = start(&["--rejoin"], 4).await?;
    stop(&cluster, 0).await?;
    for number in 1..=3 {
        let earlier = format!("damaged/{}", NodeId::from_u128(number));
        fs::create_dir_all(cluster.node(0).data_dir.join(earlier))?;
    }

    flip(&newest(&cluster, 0, ".log")?, 50)?;
    cluster.node(0).start()?;
    let status = cluster.node(0).wait_exit(READY_DEADLINE).await?;
    ensure!(status.code() == Some(EXIT_DAMAGED), "{status}");
    wait_logged(&cluster, 0, "replace the disk").await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_node_replaces_itself_when_a_scrub_finds_its_votes_damaged() -> anyhow::Result<()>
{
    let cluster = start(&["--rejoin"], 4).await?;
    let ledger = Ledger::default();
    fill(&cluster, &ledger, "key").await?;
    let former = cluster.info(2).await?.id;
    expect(&cluster, "compact n3", 0, "").await?;

    flip(&table_of(&cluster, 2, "meta")?, 30)?;
    run_on(&[cluster.node(0)], "scrub").await?;
    wait_for("the store to be set aside", READY_DEADLINE, async || {
        // The node exits if a compaction meets the damage first.
        if cluster.node(2).wait_exit(Duration::from_millis(100)).await.is_ok() {
            cluster.node(2).start().map_err(|error| error.to_string())?;
        }
        fs::metadata(cluster.node(2).data_dir.join("damaged")).map_err(|error| error.to_string())
    })
    .await?;
    wait_replaced(&cluster, 2, former).await?;
    ledger.check_everywhere(&cluster).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_survive_the_deletion_of_all_logs_under_running_nodes() -> anyhow::Result<()> {
    let cluster = start(&[], 4).await?;
    let ledger = Ledger::default();
    fill(&cluster, &ledger, "before").await?;
    for node in 0..3 {
        files(&cluster, node, ".log")?.iter().try_for_each(fs::remove_file)?;
    }
    fill(&cluster, &ledger, "after").await?;
    eventually(&cluster, "check", 0, "disk-damage").await?;

    for node in 0..3 {
        stop(&cluster, node).await?;
    }
    (0..3).try_for_each(|node| cluster.node(node).start())?;
    cluster.wait_ready().await?;
    ledger.check_everywhere(&cluster).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_its_marks_elects_no_leader_that_lacks_its_writes() -> anyhow::Result<()> {
    let cluster = start(&[], 1).await?;
    stop(&cluster, 1).await?;
    let mut caller = Caller::new(&cluster.addresses());
    caller.put_with_retries(b"first", 1).await?;
    let wal = newest(&cluster, 0, ".log")?;
    let length = fs::metadata(&wal)?.len();
    let ledger = Ledger::default();
    fill(&cluster, &ledger, "key").await?;
    caller.put_with_retries(b"last", 1).await?;
    cluster.node(2).kill()?;
    cluster.node(0).kill()?;

    fs::File::options().write(true).open(wal)?.set_len(length)?;
    for mark in ["SYNCED", "SYNCED.copy"] {
        fs::write(cluster.node(0).data_dir.join(mark), b"")?;
    }
    cluster.node(0).start()?;
    cluster.node(1).start()?;
    eventually(&cluster, "status", 0, "restart n3, because n1 may have lost writes").await?;
    let read = caller.call(1, b"last", Call::Get, Duration::from_secs(3)).await?;
    ensure!(!matches!(read.outcome, Outcome::Absent), "an acknowledged write is gone");

    cluster.node(2).start()?;
    cluster.wait_ready().await?;
    ledger.check_everywhere(&cluster).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_or_older_record_of_starts_fences_nobody() -> anyhow::Result<()> {
    let cluster = start(&[], 4).await?;
    let starts = cluster.node(0).data_dir.join("STARTS");
    let older = fs::read(&starts)?;

    stop(&cluster, 0).await?;
    flip(&starts, 50)?;
    cluster.restart(0).await?;
    stop(&cluster, 0).await?;
    fs::write(&starts, older)?;
    cluster.restart(0).await?;

    wait_check(&cluster, PLAN_DEADLINE).await?;
    cluster.finish()
}

/// Restarts the first two nodes with these arguments.
async fn restart_sources(cluster: &mut Cluster, arguments: &[&str]) -> anyhow::Result<()> {
    for node in 0..2 {
        stop(cluster, node).await?;
        cluster.set_own_arguments(node, arguments);
        cluster.restart(node).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_replica_counts_as_missing_until_it_is_rebuilt() -> anyhow::Result<()> {
    let binary = Some(find_binary("kvnode-faults", "KVNODE_FAULTS")?);
    let options = ClusterOptions { binary, partitions: 1, ..ClusterOptions::default() };
    let mut cluster = Cluster::start(options).await?;
    let ledger = Ledger::default();
    fill(&cluster, &ledger, "key").await?;
    // No snapshot arrives intact.
    restart_sources(&mut cluster, &["--fault", "corrupt-chunk"]).await?;
    expect(&cluster, "compact n3", 0, "").await?;

    flip(&table_of(&cluster, 2, "data")?, 30)?;
    expect(&cluster, "scrub", 1, "damaged files are in use on n3").await?;
    let status = eventually(&cluster, "status", 0, "n3 has 1 damaged replica").await?;
    ensure!(status.contains("if n1 or n2 fails") && !status.contains("recover`"), "{status}");
    expect(&cluster, "node maintenance on n1", 4, "n3").await?;

    restart_sources(&mut cluster, &[]).await?;
    wait_check(&cluster, PLAN_DEADLINE).await?;
    eventually(&cluster, "scrub", 0, "identical").await?;
    ledger.check_everywhere(&cluster).await?;
    cluster.finish()
}
