//! Nodes that are up, but slow, stalled or crashing.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE, find_binary};
use integration_tests::ledger::Ledger;
use integration_tests::load::{Load, LoadOptions};
use integration_tests::network::{LinkFault, Links};
use integration_tests::plans::{PLAN_DEADLINE, kvctl, kvctl_ok, serve};
use integration_tests::shim::{Calls, Fault, Shim};
use integration_tests::wait::{hold, wait_for};
use storage::EXIT_STORE_FAILED;

const SICK: usize = 0;
const HEALTHY: usize = 1;

async fn start(arguments: &[&str]) -> anyhow::Result<(Shim, Cluster)> {
    let (shim, arguments) = (Shim::build()?, arguments.iter().map(ToString::to_string).collect());
    let options = ClusterOptions {
        partitions: 8,
        arguments,
        preload: Some(shim.clone()),
        ..ClusterOptions::default()
    };
    let cluster = Cluster::start(options).await?;
    wait_leading(&cluster, true).await?;
    Ok((shim, cluster))
}

/// Returns the number of partitions that n1 leads, according to a healthy node.
async fn led(cluster: &Cluster) -> anyhow::Result<usize> {
    let replicas = cluster.info(HEALTHY).await?.replicas.context("n2 lists no replicas")?;
    ensure!(replicas.iter().all(|it| it.leader.is_some()), "an election is in progress");
    Ok(replicas
        .iter()
        .filter(|it| it.leader.as_ref().is_some_and(|it| it.as_str() == "n1"))
        .count())
}

async fn wait_leading(cluster: &Cluster, leads: bool) -> anyhow::Result<()> {
    wait_for(&format!("n1 to lead: {leads}"), PLAN_DEADLINE, async || match led(cluster).await {
        Ok(count) if if leads { count >= 2 } else { count == 0 } => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await
}

/// Waits until n1 has an alarm with this text, and leads nothing.
async fn wait_sick(cluster: &Cluster, code: &str, text: &str) -> anyhow::Result<()> {
    wait_for(code, READY_DEADLINE, async || {
        let alarms = cluster.status(HEALTHY).await.map_err(|error| format!("{error:#}"))?.alarms;
        let is_raised = alarms
            .iter()
            .any(|it| it.code == code && it.detail.starts_with(&format!("n1: {text}")));
        is_raised.then_some(()).ok_or_else(|| format!("{alarms:?}"))
    })
    .await?;
    wait_leading(cluster, false).await
}

fn load(addresses: &[String], prefix: &'static str) -> (Load, Arc<Ledger>) {
    let options = LoadOptions { prefix, timeout: Duration::from_secs(5), ..LoadOptions::light() };
    let ledger = Arc::default();
    (Load::start(addresses, &options, &ledger), ledger)
}

async fn check_no_failure((load, ledger): (Load, Arc<Ledger>)) -> anyhow::Result<Arc<Ledger>> {
    ledger.wait_acknowledged(100).await?;
    load.stop().await?;
    let totals = ledger.totals();
    ensure!(totals.not_applied + totals.unknown == 0, "{totals:?}");
    Ok(ledger)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_disk_loses_its_leaderships_and_regains_them_while_idle() -> anyhow::Result<()> {
    let (shim, cluster) = start(&[]).await?;
    let writes = load(&cluster.addresses(), "slow");
    shim.delay("n1", Duration::from_millis(100))?;
    wait_sick(&cluster, "node-degraded", "a disk sync takes").await?;
    check_no_failure(writes).await?;
    let check = kvctl_ok(&cluster, &["check"]).await?;
    ensure!(check.lines().any(|it| it.starts_with("WARN") && it.contains("n1")), "{check}");
    let warning =
        String::from_utf8(kvctl(&cluster, &["node", "maintenance", "on", "n2"]).await?.stderr)?;
    ensure!(warning.contains("n1 is degraded"), "{warning}");
    kvctl_ok(&cluster, &["node", "maintenance", "off", "n2"]).await?;
    shim.delay("n1", Duration::ZERO)?;
    wait_leading(&cluster, true).await?;
    let events = kvctl_ok(&cluster, &["events", "--node", "n1"]).await?;
    ensure!(events.contains("alarm node-degraded raised: a disk sync takes"), "{events}");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_link_loses_its_leaderships() -> anyhow::Result<()> {
    let options = ClusterOptions { partitions: 8, is_secure: false, ..ClusterOptions::default() };
    let mut cluster = Cluster::start_without_bootstrap(options).await?;
    let links = Links::bootstrap(&mut cluster).await?;
    let writes = load(&cluster.addresses()[HEALTHY..], "link");
    // The nodes first have to measure their distances.
    writes.1.wait_acknowledged(1500).await?;
    links.impair(&cluster, SICK, LinkFault::Slow).await?;
    wait_sick(&cluster, "node-degraded", "the network delays").await?;
    check_no_failure(writes).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_starved_process_loses_its_leaderships() -> anyhow::Result<()> {
    let (_shim, cluster) = start(&[]).await?;
    let starve = async || -> anyhow::Result<()> {
        loop {
            cluster.node(SICK).pause()?;
            hold(Duration::from_millis(180)).await;
            cluster.node(SICK).resume()?;
            hold(Duration::from_millis(20)).await;
        }
    };
    tokio::select! {
        failed = starve() => failed?,
        sick = wait_sick(&cluster, "node-degraded", "work waits") => sick?,
    }
    cluster.node(SICK).resume()?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_keeps_pausing_gets_no_leaderships() -> anyhow::Result<()> {
    let (_shim, cluster) = start(&[]).await?;

    // A busy machine makes the other nodes falter too, so this can take more than two pauses.
    for pauses in 1.. {
        cluster.node(SICK).pause()?;
        hold(Duration::from_secs(2)).await;
        cluster.node(SICK).resume()?;
        hold(Duration::from_secs(4)).await;

        let alarms = cluster.status(HEALTHY).await?.alarms;
        if alarms.iter().any(|alarm| alarm.detail.starts_with("n1: it keeps")) {
            break;
        }
        ensure!(pauses < 10, "{alarms:?}");
    }
    wait_leading(&cluster, false).await?;

    kvctl_ok(&cluster, &["node", "maintenance", "on", "n1"]).await?;
    kvctl_ok(&cluster, &["node", "maintenance", "off", "n1"]).await?;
    wait_leading(&cluster, true).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_disk_keeps_its_leaderships_without_the_comparison() -> anyhow::Result<()> {
    let (shim, cluster) = start(&["--compare-latencies=false"]).await?;
    shim.delay("n1", Duration::from_millis(100))?;
    hold(Duration::from_secs(12)).await;

    ensure!(!cluster.node(SICK).log().contains("a disk sync takes"));
    wait_leading(&cluster, true).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hung_reads_are_served_by_other_replicas_and_the_node_can_be_replaced() -> anyhow::Result<()>
{
    let (shim, mut cluster) = start(&["--block-cache-bytes=1KiB"]).await?;
    let ledger = check_no_failure(load(&cluster.addresses(), "cold")).await?;
    // A restart flushes the memtables, so that reads reach the disk.
    cluster.node(SICK).terminate(READY_DEADLINE).await?;
    cluster.restart(SICK).await?;
    wait_leading(&cluster, true).await?;
    shim.arm("n1", &cluster.node(SICK).data_dir.join("db"), Fault::Hang(Calls::Reads), 0)?;
    ledger.check_everywhere(&cluster).await?;
    wait_sick(&cluster, "node-stalled", "disk reads hang").await?;
    let status = cluster.status(SICK).await?;
    ensure!(status.hint.as_ref().is_some_and(|it| it.starts_with("n1: ")), "{:?}", status.hint);
    ensure!(status.alarms.iter().all(|it| it.code != "unreadable-data"), "{:?}", status.alarms);

    let zone = cluster.node(SICK).zone.clone();
    cluster.add_spare(&zone).await?;
    kvctl_ok(&cluster, &["replace", "n1", "n4"]).await?;
    serve(&cluster, 0).await?;
    ledger.check_everywhere(&cluster).await?;
    let check = async || kvctl_ok(&cluster, &["check"]).await.map_err(|error| format!("{error:#}"));
    wait_for("the check to pass during the grace period", READY_DEADLINE, check).await?;
    shim.disarm("n1")?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hung_reads_are_detected_without_client_reads() -> anyhow::Result<()> {
    let (shim, cluster) = start(&[]).await?;
    check_no_failure(load(&cluster.addresses(), "cold")).await?;
    kvctl_ok(&cluster, &["compact"]).await?;
    shim.arm("n1", &cluster.node(SICK).data_dir.join("db"), Fault::Hang(Calls::Reads), 0)?;
    wait_sick(&cluster, "node-stalled", "disk reads hang").await?;
    for path in ["/v1/kv?prefix=cold", "/metrics"] {
        cluster.http_get(SICK, path).await?;
    }
    let status = String::from_utf8(kvctl(&cluster, &["status"]).await?.stdout)?;
    ensure!(status.contains("n1 is stalled on 8"), "{status}");
    let (_, ended) = cluster.node(SICK).terminate(READY_DEADLINE).await?;
    ensure!(ended.code() == Some(18), "{ended}");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_node_is_not_ready_and_forwards_requests() -> anyhow::Result<()> {
    let (shim, cluster) = start(&["--stall-timeout=0s"]).await?;
    let (background, _) = load(&cluster.addresses(), "before");
    shim.arm("n1", &cluster.node(SICK).data_dir, Fault::Hang(Calls::Writes), 0)?;
    cluster.wait_status(SICK, "/readyz", 503).await?;
    wait_sick(&cluster, "node-stalled", "a Raft thread is blocked").await?;
    let ledger = check_no_failure(load(&cluster.addresses()[..=SICK], "through")).await?;
    ledger.check_through(&cluster.addresses(), SICK).await?;
    ensure!(cluster.status(SICK).await?.availability.stopped_by_node.len() == 2);
    ensure!(cluster.info(SICK).await?.leaders == 0);
    shim.disarm("n1")?;
    cluster.wait_node_ready(SICK).await?;
    background.stop().await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hung_write_of_the_sync_mark_is_a_stall() -> anyhow::Result<()> {
    let (shim, cluster) = start(&[]).await?;
    let (writes, ledger) = load(&cluster.addresses(), "mark");
    ledger.wait_acknowledged(100).await?;
    shim.arm("n1", &cluster.node(SICK).data_dir.join("SYNCED"), Fault::Hang(Calls::Writes), 0)?;
    wait_sick(&cluster, "node-stalled", "disk syncs hang").await?;
    shim.disarm("n1")?;
    writes.stop().await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_syncs_hang_is_no_redundancy() -> anyhow::Result<()> {
    let (shim, cluster) = start(&[]).await?;
    shim.hold("n1", true)?;
    wait_sick(&cluster, "node-stalled", "disk syncs hang").await?;
    let at_risk = cluster.status(HEALTHY).await?.availability.stopped_by_node;
    ensure!(at_risk.values().eq(&[8, 8]), "{at_risk:?}");
    let rejected = kvctl(&cluster, &["node", "maintenance", "on", "n2"]).await?;
    ensure!(!rejected.status.success() && String::from_utf8_lossy(&rejected.stderr).contains("n1"));
    shim.hold("n1", false)?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stalled_node_exits_only_while_its_peers_serve() -> anyhow::Result<()> {
    let (shim, cluster) = start(&["--stall-timeout=3s"]).await?;
    let (writes, _) = load(&cluster.addresses(), "exit");
    cluster.nodes().iter().try_for_each(|it| shim.hold(&it.name, true))?;
    cluster.wait_status(SICK, "/readyz", 503).await?;
    hold(Duration::from_secs(7)).await;
    cluster.nodes().iter().try_for_each(|it| it.check_running())?;
    cluster.nodes()[HEALTHY..].iter().try_for_each(|it| shim.hold(&it.name, false))?;
    let ended = cluster.node(SICK).wait_exit(READY_DEADLINE).await?;
    ensure!(
        ended.code() == Some(EXIT_STORE_FAILED)
            && cluster.node(SICK).log().contains("after stall_timeout")
    );
    writes.stop().await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_keeps_crashing_gets_no_leaderships() -> anyhow::Result<()> {
    let (_shim, cluster) = start(&[]).await?;
    for _ in 0..4 {
        cluster.node(SICK).kill()?;
        wait_leading(&cluster, false).await?;
        cluster.restart(SICK).await?;
    }
    wait_sick(&cluster, "node-degraded", "it has crashed repeatedly").await?;
    let hint = cluster.status(HEALTHY).await?.hint;
    ensure!(hint.as_ref().is_some_and(|it| it.starts_with("n1 has crashed")), "{hint:?}");
    hold(Duration::from_secs(3)).await;
    ensure!(led(&cluster).await? == 0);
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaderships_leave_and_return_under_load_on_slow_disks() -> anyhow::Result<()> {
    let (shim, cluster) = start(&[]).await?;
    cluster.nodes().iter().try_for_each(|it| shim.delay(&it.name, Duration::from_millis(80)))?;
    let options =
        LoadOptions { writers: 100, timeout: Duration::from_secs(5), ..LoadOptions::default() };
    let ledger = Arc::default();
    let writes = Load::start(&cluster.addresses()[HEALTHY..], &options, &ledger);
    ledger.wait_acknowledged(500).await?;
    let maintain = async {
        for switch in ["on", "off"] {
            kvctl_ok(&cluster, &["node", "maintenance", switch, "n1"]).await?;
            wait_leading(&cluster, switch == "off").await?;
        }
        anyhow::Ok(())
    };
    let unready = wait_for("n2 to be unready", PLAN_DEADLINE, async || {
        cluster.http_get(HEALTHY, "/readyz").await.err().ok_or_else(String::new)
    });
    tokio::select! {
        maintained = maintain => maintained?,
        Ok(error) = unready => return Err(error),
    }
    cluster.node(SICK).terminate(READY_DEADLINE).await?;
    check_no_failure((writes, ledger)).await?;
    ensure!(cluster.nodes().iter().all(|it| !it.log().contains("node-degraded")));
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn healthy_nodes_stay_ready_while_two_of_five_hang() -> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions { nodes: 5, ..ClusterOptions::default() }).await?;
    let hung = [cluster.node(0), cluster.node(1)];

    let hang = async {
        hold(Duration::from_secs(2)).await;
        hung.iter().try_for_each(|node| node.pause())?;
        hold(Duration::from_secs(8)).await;
        hung.iter().try_for_each(|node| node.resume())?;
        hold(Duration::from_secs(3)).await;
        anyhow::Ok(())
    };
    // The only node of its zone has a replica of every partition.
    let unready = wait_for("n3 to be unready", PLAN_DEADLINE, async || {
        cluster.http_get(2, "/readyz").await.err().ok_or_else(String::new)
    });

    tokio::select! {
        ended = hang => ended?,
        Ok(error) = unready => return Err(error),
    }
    cluster.finish()
}

mod from_268dc24 {
    use integration_tests::cluster::released_binary;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_stalled_node_is_no_redundancy_during_an_upgrade() -> anyhow::Result<()> {
        Box::pin(super::check_stall_during_upgrade(released_binary("kvnode", "268dc24")?)).await
    }
}

async fn check_stall_during_upgrade(old: PathBuf) -> anyhow::Result<()> {
    let shim = Shim::build()?;
    let cluster = Cluster::start(ClusterOptions {
        partitions: 8,
        binary: Some(old),
        preload: Some(shim.clone()),
        ..ClusterOptions::default()
    })
    .await?;
    for node in [SICK, HEALTHY] {
        cluster.node(node).terminate(READY_DEADLINE).await?;
        cluster.node(node).set_binary(&find_binary("kvnode", "KVNODE")?);
        cluster.restart(node).await?;
    }
    let (writes, _) = load(&cluster.addresses(), "mixed");
    shim.hold("n1", true)?;
    wait_sick(&cluster, "node-stalled", "disk syncs hang").await?;
    let at_risk = cluster.status(HEALTHY).await?.availability.stopped_by_node;
    ensure!(at_risk.values().eq(&[8, 8]), "{at_risk:?}");
    shim.hold("n1", false)?;
    writes.stop().await?;
    cluster.finish()
}
