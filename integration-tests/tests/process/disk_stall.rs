//! Disks whose syncs hang or are slow, and the number of syncs per write.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use integration_tests::caller::Caller;
use integration_tests::cluster::{Cluster, ClusterOptions};
use integration_tests::history::{Call, Outcome};
use integration_tests::ledger::Ledger;
use integration_tests::load::{Load, LoadOptions};
use integration_tests::measure::{Times, key_in};
use integration_tests::shim::{Shim, Syncs};
use integration_tests::wait::{hold, wait_for};
use placement::PartitionId;
use tokio::task::JoinSet;

/// Time within which writes must resume while one disk hangs.
const RESUME_DEADLINE: Duration = Duration::from_secs(2);
/// A cluster that does not serve within this time counts as stuck.
const LIVENESS_DEADLINE: Duration = Duration::from_secs(30);

/// Exit code of a node whose store failed.
const EXIT_STORE_FAILED: i32 = 74;

async fn start(shim: &Shim) -> anyhow::Result<Cluster> {
    let options = ClusterOptions { preload: Some(shim.clone()), ..ClusterOptions::default() };
    Cluster::start(options).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn while_two_of_three_disks_hang_nothing_is_acknowledged() -> anyhow::Result<()> {
    let shim = Shim::build()?;
    let cluster = start(&shim).await?;
    let ledger = Arc::new(Ledger::default());
    write_everywhere(&cluster, "before", &ledger).await?;

    for node in &cluster.nodes()[1..] {
        shim.hold(&node.name, true)?;
    }
    let mut writers = JoinSet::new();
    for number in 0..48_u64 {
        let mut caller = Caller::new(&cluster.addresses());
        let ledger = Arc::clone(&ledger);
        writers.spawn(async move {
            let key = format!("during-{number}");
            let node = usize::try_from(number % 3)?;
            let call = Call::Put(number);
            let response = caller.call(node, key.as_bytes(), call, Duration::from_secs(4)).await?;
            ledger.record(key, number, response.outcome)?;
            anyhow::Ok(response)
        });
    }
    while let Some(response) = writers.join_next().await {
        let response = response??;
        let is_acknowledged = matches!(response.outcome, Outcome::Written(_));
        ensure!(!is_acknowledged, "acknowledged without a majority of disks: {response:?}");
    }
    for node in &cluster.nodes()[1..] {
        ensure!(
            shim.held(&node.name)? > 0,
            "no sync of {} was held, so the test proves nothing",
            node.name
        );
        shim.hold(&node.name, false)?;
    }
    println!("two disks hung: {:?}", ledger.totals());

    cluster.wait_ready().await?;
    write_everywhere(&cluster, "after", &ledger).await?;
    for node in 0..cluster.nodes().len() {
        ledger.check_through(&cluster.addresses(), node).await?;
    }
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_sync_fails_exits_immediately_and_logs_why() -> anyhow::Result<()> {
    let shim = Shim::build()?;
    let cluster = start(&shim).await?;
    let ledger = Arc::new(Ledger::default());
    let node = cluster.node(1);
    shim.fail(&node.name)?;
    write_everywhere(&cluster, "during", &ledger).await?;
    let ended = node.wait_exit(LIVENESS_DEADLINE).await?;
    let log = node.log();
    let last = log.lines().last().context("the log is empty")?;
    println!("{last}");
    ensure!(ended.code() == Some(EXIT_STORE_FAILED), "the node exited with {ended}");
    ensure!(last.contains("the store failed") && last.contains("sync"), "{last}");
    shim.hold(&node.name, false)?;
    cluster.restart(1).await?;
    ledger.check_everywhere(&cluster).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_hung_disk_delays_no_write_for_long() -> anyhow::Result<()> {
    let shim = Shim::build()?;
    let cluster = start(&shim).await?;
    let ledger = Arc::new(Ledger::default());
    write_everywhere(&cluster, "before", &ledger).await?;
    let mut slow = Vec::new();
    // Hang each node's disk in turn, which also covers the leader of group 0. Each node leads some
    // partitions and follows in the others.
    for victim in 0..cluster.nodes().len() {
        let name = cluster.node(victim).name.clone();
        let observer = (victim + 1) % cluster.nodes().len();
        let leads_cluster = cluster.cluster_leader(observer).await? == victim;
        let mut led = Vec::new();
        for partition in (0..cluster.partitions()).map(PartitionId::new) {
            let key = key_in(partition, cluster.partitions(), "led");
            led.push(cluster.leader_of(observer, key.as_bytes()).await? == victim);
        }
        shim.hold(&name, true)?;
        let waited = first_acknowledgements(&cluster, victim, &ledger).await;
        let held = shim.held(&name)?;
        shim.hold(&name, false)?;
        let waited = waited.with_context(|| format!("while the disk of {name} hangs"))?;
        ensure!(held > 0, "no sync of {name} was held, so the test proves nothing");
        let of_role = |is_led: bool| {
            let chosen = waited.iter().zip(&led).filter(|(_, led)| **led == is_led);
            Times::of(chosen.map(|(time, _)| *time).collect())
        };
        println!("the disk of {name} hangs, leader of group 0: {leads_cluster}");
        println!("  partitions that it leads:  {}", of_role(true));
        println!("  partitions that it follows: {}", of_role(false));
        slow.extend(waited.iter().copied().filter(|time| *time > RESUME_DEADLINE));
        cluster.wait_ready().await?;
        write_everywhere(&cluster, &format!("after-{victim}"), &ledger).await?;
    }
    ensure!(slow.is_empty(), "writes resumed only after {slow:?}");
    for node in 0..cluster.nodes().len() {
        ledger.check_through(&cluster.addresses(), node).await?;
    }
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_continue_whether_one_disk_is_slow_or_all_are() -> anyhow::Result<()> {
    let shim = Shim::build()?;
    let cluster = start(&shim).await?;
    let ledger = Arc::new(Ledger::default());
    // The single slow node is slow enough to transfer its leaderships. If all nodes were that slow,
    // no election would finish in time.
    for (prefix, slow, delay_ms) in [("one", 1, 500), ("all", 3, 100)] {
        for node in &cluster.nodes()[..slow] {
            shim.delay(&node.name, Duration::from_millis(delay_ms))?;
        }
        let before = ledger.totals().acknowledged;
        let (pace, timeout) = (Duration::from_millis(100), Duration::from_secs(10));
        let options = LoadOptions { prefix, pace, timeout, ..LoadOptions::default() };
        let load = Load::start(&cluster.addresses(), &options, &ledger);
        wait_for("writes and a slow disk warning", LIVENESS_DEADLINE, async || {
            let is_logged = cluster.node(0).log().contains("disk is slow");
            let totals = ledger.totals();
            match is_logged && totals.acknowledged >= before + 48 {
                true => Ok(()),
                false => Err(format!("{totals:?}, logged: {is_logged}")),
            }
        })
        .await?;
        let longest = load.stop().await?;
        println!("slow disks: {prefix}; {:?}, the longest took {longest:?}", ledger.totals());
    }
    for node in cluster.nodes() {
        shim.delay(&node.name, Duration::ZERO)?;
    }
    ledger.check_everywhere(&cluster).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_acknowledged_write_is_synced_and_concurrent_writes_share_syncs() -> anyhow::Result<()>
{
    let shim = Shim::build()?;
    let cluster = start(&shim).await?;
    write_everywhere(&cluster, "before", &Arc::new(Ledger::default())).await?;
    for (connections, writes) in [(1, 200), (128, 40)] {
        let before = all_syncs(&cluster, &shim)?;
        write_concurrently(&cluster, connections, writes).await?;
        let acknowledged = connections * writes;
        let after = all_syncs(&cluster, &shim)?;
        let durable = after.durable() - before.durable();
        println!(
            "{connections} connections: {acknowledged} acknowledged writes, {durable} syncs on all \
             nodes together ({} fdatasync, {} fsync, {} sync_file_range)",
            after.fdatasyncs - before.fdatasyncs,
            after.fsyncs - before.fsyncs,
            after.ranges - before.ranges,
        );
        if connections == 1 {
            ensure!(durable >= 2 * acknowledged, "fewer syncs than two per acknowledged write");
        } else {
            ensure!(durable < acknowledged, "writes do not share syncs");
        }
    }
    cluster.finish()
}

/// Writes one key to every partition, through each node in turn.
async fn write_everywhere(
    cluster: &Cluster,
    stem: &str,
    ledger: &Arc<Ledger>,
) -> anyhow::Result<()> {
    let mut caller = Caller::new(&cluster.addresses());
    for number in 0..cluster.partitions() {
        let key = key_in(PartitionId::new(number), cluster.partitions(), stem);
        let version = caller.put_with_retries(key.as_bytes(), u64::from(number)).await?;
        ledger.record(key, u64::from(number), Outcome::Written(version))?;
    }
    Ok(())
}

/// Returns, per partition, the time until a write through a node with a working disk is
/// acknowledged.
async fn first_acknowledgements(
    cluster: &Cluster,
    victim: usize,
    ledger: &Arc<Ledger>,
) -> anyhow::Result<Vec<Duration>> {
    let started = Instant::now();
    let mut writers = JoinSet::new();
    for number in 0..cluster.partitions() {
        let partitions = cluster.partitions();
        let mut caller = Caller::new(&cluster.addresses());
        let node = (victim + 1 + number as usize % 2) % cluster.nodes().len();
        let ledger = Arc::clone(ledger);
        writers.spawn(async move {
            for attempt in 0_u64.. {
                let stem = format!("hung-{victim}-{attempt}");
                let key = key_in(PartitionId::new(number), partitions, &stem);
                let call = Call::Put(attempt);
                let timeout = Duration::from_millis(300);
                let response = caller.call(node, key.as_bytes(), call, timeout).await?;
                ledger.record(key, attempt, response.outcome)?;
                if let Outcome::Written(_) = response.outcome {
                    break;
                }
                ensure!(started.elapsed() < LIVENESS_DEADLINE, "partition {number}: {response:?}");
                hold(Duration::from_millis(10)).await;
            }
            anyhow::Ok((number, started.elapsed()))
        });
    }
    let mut waited = vec![Duration::ZERO; cluster.partitions() as usize];
    while let Some(writer) = writers.join_next().await {
        let (number, time) = writer??;
        waited[number as usize] = time;
    }
    Ok(waited)
}

fn all_syncs(cluster: &Cluster, shim: &Shim) -> anyhow::Result<Syncs> {
    let mut all = Syncs::default();
    for node in cluster.nodes() {
        let syncs = shim.syncs(&node.name)?;
        all.fdatasyncs += syncs.fdatasyncs;
        all.fsyncs += syncs.fsyncs;
        all.ranges += syncs.ranges;
    }
    Ok(all)
}

/// Makes `writes` sequential writes on each connection. Every write must be acknowledged.
async fn write_concurrently(
    cluster: &Cluster,
    connections: u64,
    writes: u64,
) -> anyhow::Result<()> {
    let mut writers = JoinSet::new();
    for connection in 0..connections {
        let mut caller = Caller::new(&cluster.addresses());
        writers.spawn(async move {
            let node = usize::try_from(connection % 3)?;
            for number in 0..writes {
                let key = format!("counted-{connection}-{number}");
                let timeout = Duration::from_secs(5);
                let response =
                    caller.call(node, key.as_bytes(), Call::Put(number), timeout).await?;
                ensure!(matches!(response.outcome, Outcome::Written(_)), "{key}: {response:?}");
            }
            anyhow::Ok(())
        });
    }
    while let Some(writer) = writers.join_next().await {
        writer??;
    }
    Ok(())
}
