//! Disks whose reads or writes fail temporarily.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use integration_tests::caller::Caller;
use integration_tests::cluster::{Cluster, ClusterOptions, Node, READY_DEADLINE};
use integration_tests::history::{Call, Outcome};
use integration_tests::ledger::Ledger;
use integration_tests::plans::{PLAN_DEADLINE, kvctl, kvctl_ok, wait_check};
use integration_tests::shim::{Calls, Fault, Shim};
use integration_tests::wait::wait_for;
use storage::EXIT_STORE_FAILED;

use crate::larger_than_memory::metric;

const KEYS: u64 = 40;
const VICTIM: usize = 1;
/// The OS error message for EIO.
const EIO: &str = "Input/output error";
/// Exit code of a node whose data directory cannot be read or written.
const EXIT_UNAVAILABLE: i32 = 16;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_writes_fail_exits_and_can_restart_once_its_disk_works() -> anyhow::Result<()>
{
    let (shim, cluster, ledger) = start().await?;
    let node = cluster.node(VICTIM);
    shim.arm(&node.name, &node.data_dir, Fault::FailFromThenOn(Calls::Writes), 5)?;
    write(&cluster, "during", &ledger).await?;
    check_exit(node, EXIT_STORE_FAILED).await?;
    node.start()?;
    check_exit(node, EXIT_UNAVAILABLE).await?;
    ledger.check_everywhere(&cluster).await?;
    shim.disarm(&node.name)?;
    cluster.restart(VICTIM).await?;
    check_healthy(cluster, &ledger).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_reads_fail_returns_no_wrong_result_and_recovers_with_its_disk()
-> anyhow::Result<()> {
    let (shim, cluster, ledger) = start().await?;
    let node = cluster.node(VICTIM);
    // A restart flushes the memtables, so that reads reach the disk.
    node.terminate(READY_DEADLINE).await?;
    cluster.restart(VICTIM).await?;
    let (once, persistent) = (Fault::FailOnce(Calls::Reads), Fault::FailFromThenOn(Calls::Reads));
    for (fault, reader) in
        [(once, Reader::Scan), (once, Reader::Condition), (persistent, Reader::Get)]
    {
        wait_leading(&cluster).await?;
        let log_offset = node.log().len();
        shim.arm(&node.name, &node.data_dir.join("db"), fault, 0)?;
        match reader {
            Reader::Get => ledger.check_through(&cluster.addresses(), 0).await?,
            Reader::Scan => listed(&cluster).await?,
            Reader::Condition => check_creates_fail(&cluster).await?,
        }
        ensure!(shim.disarm(&node.name)?, "no read failed, so the test proves nothing");
        write(&cluster, &format!("{reader:?}"), &ledger).await?;
        wait_recovered(&cluster).await?;
        let log = node.log();
        let result = log[log_offset..].lines().find(|line| line.contains(EIO));
        println!("{fault:?}, {reader:?}: {}", result.unwrap_or("the read was tried again"));
    }
    ensure!(node.log().contains(EIO), "the node did not log the error");
    check_healthy(cluster, &ledger).await
}

/// The store must resume without a write: a node that waits for snapshots has nothing to write, and
/// cannot install them until its store resumes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_runs_out_of_space_in_a_flush_resumes_without_a_client_write()
-> anyhow::Result<()> {
    let (shim, cluster, ledger) = start().await?;
    let node = cluster.node(VICTIM);
    let files = node.data_dir.join("db");
    let count = |extension: &str| {
        let files = std::fs::read_dir(&files).into_iter().flatten().flatten();
        files.filter(|file| file.path().extension().is_some_and(|it| it == extension)).count()
    };
    wait_for("the partitions to sleep", READY_DEADLINE, async || {
        match metric(&cluster, VICTIM, "ringkv_replicas_awake").await {
            Ok(awake) if awake <= 1.0 => Ok(()),
            other => Err(format!("{other:?} are awake")),
        }
    })
    .await?;
    let tables = count("sst");
    shim.arm(&node.name, &files, Fault::NoSpace, 0)?;
    kvctl(&cluster, &["compact", &node.name]).await?;
    ensure!(shim.disarm(&node.name)?, "no write failed, so the test proves nothing");
    wait_for("the flush", PLAN_DEADLINE, async || {
        (count("sst") > tables).then_some(()).ok_or_else(|| node.log())
    })
    .await?;
    check_healthy(cluster, &ledger).await
}

/// The operation that hits the read error first.
#[derive(Clone, Copy, Debug)]
enum Reader {
    Get,
    Scan,
    Condition,
}

/// Waits until the victim has restored its data from another replica. If a compaction hit the
/// error, the victim exits instead and is restarted.
async fn wait_recovered(cluster: &Cluster) -> anyhow::Result<()> {
    let node = cluster.node(VICTIM);
    // That warning stays for an hour.
    let is_notice = |alarm: &kvapi::Alarm| alarm.code == "disk-damage";
    wait_for("the end of the alarms", PLAN_DEADLINE, async || match cluster.info(VICTIM).await {
        Ok(info) if info.alarms.iter().all(is_notice) => Ok(()),
        Err(_) if node.check_running().is_err() => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await?;
    if node.check_running().is_err() {
        check_exit(node, EXIT_STORE_FAILED).await?;
        cluster.restart(VICTIM).await?;
    }
    Ok(())
}

/// Waits until the victim leads the partition of one of the keys.
async fn wait_leading(cluster: &Cluster) -> anyhow::Result<()> {
    wait_check(cluster, PLAN_DEADLINE).await?;
    wait_for("a leadership", READY_DEADLINE, async || {
        for number in 0..KEYS {
            let leader = cluster.leader_of(0, key("before", number).as_bytes()).await;
            if leader.is_ok_and(|leader| leader == VICTIM) {
                return Ok(());
            }
        }
        Err("others lead".to_owned())
    })
    .await
}

async fn start() -> anyhow::Result<(Shim, Cluster, Arc<Ledger>)> {
    let shim = Shim::build()?;
    let options = ClusterOptions {
        partitions: 8,
        // Cached blocks would keep reads from reaching the disk.
        arguments: vec!["--block-cache-bytes=1KiB".to_owned()],
        preload: Some(shim.clone()),
        ..ClusterOptions::default()
    };
    let (cluster, ledger) = (Cluster::start(options).await?, Arc::new(Ledger::default()));
    write(&cluster, "before", &ledger).await?;
    Ok((shim, cluster, ledger))
}

/// Returns a long key, so that the keys span several blocks of a table file.
fn key(stem: &str, number: u64) -> String {
    format!("{stem}-{number:02}-{}", "k".repeat(2000))
}

async fn write(cluster: &Cluster, stem: &str, ledger: &Ledger) -> anyhow::Result<()> {
    let mut caller = Caller::new(&cluster.addresses());
    for number in 0..KEYS {
        let version = caller.put_with_retries(key(stem, number).as_bytes(), number).await?;
        ledger.record(key(stem, number), number, Outcome::Written(version))?;
    }
    Ok(())
}

async fn listed(cluster: &Cluster) -> anyhow::Result<()> {
    let listed = kvctl_ok(cluster, &["scan", "before-"]).await?.lines().count();
    ensure!(listed as u64 == KEYS, "{listed} of {KEYS} keys are listed");
    Ok(())
}

/// Checks that create-if-absent fails for existing keys. A replica that mistook a read error for an
/// absent key would apply these writes.
async fn check_creates_fail(cluster: &Cluster) -> anyhow::Result<()> {
    let mut caller = Caller::new(&cluster.addresses());
    for number in 0..KEYS {
        let (key, call) = (key("before", number), Call::Create(KEYS));
        let result = caller.call(0, key.as_bytes(), call, Duration::from_secs(2)).await?;
        ensure!(!matches!(result.outcome, Outcome::Written(_)), "key {number}: {result:?}");
    }
    Ok(())
}

async fn check_exit(node: &Node, code: i32) -> anyhow::Result<()> {
    let ended = node.wait_exit(READY_DEADLINE).await?;
    let log = node.log();
    let last = log.lines().last().context("the log is empty")?;
    println!("{last}");
    ensure!(ended.code() == Some(code) && last.contains(EIO), "{ended}: {last}");
    Ok(())
}

async fn check_healthy(cluster: Cluster, ledger: &Ledger) -> anyhow::Result<()> {
    wait_check(&cluster, PLAN_DEADLINE).await?;
    ledger.check_everywhere(&cluster).await?;
    let compared = kvctl_ok(&cluster, &["scrub"]).await?;
    ensure!(compared.contains("all replicas are identical"), "{compared}");
    for node in cluster.nodes() {
        ensure!(!node.log().contains("differs in"), "{} raised a false alarm", node.name);
    }
    cluster.finish()
}
