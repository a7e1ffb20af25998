//! A node restarts with an empty disk.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{bail, ensure};
use integration_tests::caller::Caller;
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::history::{Call, Outcome};
use integration_tests::ledger::Ledger;
use integration_tests::load::{Load, LoadOptions};
use integration_tests::wait::{hold, wait_for};

/// The node that loses its disk, the node that is killed later, and the node that stays up.
const WIPED: usize = 2;
const KILLED: usize = 1;
const SURVIVOR: usize = 0;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_node_does_not_rejoin_with_its_old_identity() -> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions::default()).await?;
    let ledger = Arc::new(Ledger::default());
    let options = LoadOptions { prefix: "before", ..LoadOptions::default() };
    let load = Load::start(&cluster.addresses(), &options, &ledger);
    ledger.wait_acknowledged(300).await?;
    load.stop().await?;
    let old = cluster.info(WIPED).await?;

    cluster.node(WIPED).kill()?;
    cluster.node(WIPED).wipe()?;
    cluster.node(WIPED).start()?;
    let new = wait_for("the wiped node's name to be rejected", READY_DEADLINE, async || {
        cluster.node(WIPED).check_running().map_err(|error| error.to_string())?;
        let info = cluster.info(WIPED).await.map_err(|error| format!("{error:#}"))?;
        let is_rejected = info
            .alarms
            .iter()
            .any(|alarm| alarm.code.contains("name") || alarm.detail.contains("name"));
        if is_rejected { Ok(info) } else { Err(format!("{info:?}")) }
    })
    .await?;
    println!("alarms of the wiped node: {:?}", new.alarms);
    ensure!(new.id != old.id, "the wiped node has its old identity");
    ensure!(
        new.partitions == 0,
        "the wiped node has replicas although it is not a member: {new:?}"
    );

    check_two_nodes_serve(&cluster, &ledger).await?;
    check_wiped_node_does_not_vote(&cluster).await?;

    cluster.restart(KILLED).await?;
    for node in [SURVIVOR, KILLED] {
        ledger.check_through(&cluster.addresses(), node).await?;
    }
    println!("writes: {:?}", ledger.totals());
    cluster.finish()
}

/// Checks that the two other nodes accept every write and have all earlier writes.
async fn check_two_nodes_serve(cluster: &Cluster, ledger: &Arc<Ledger>) -> anyhow::Result<()> {
    let mut caller = Caller::new(&cluster.addresses());
    for number in 0..200_u64 {
        let key = format!("meanwhile-{number}");
        let node = if number % 2 == 0 { SURVIVOR } else { KILLED };
        let call = Call::Put(number);
        let response = caller.call(node, key.as_bytes(), call, Duration::from_secs(10)).await?;
        ensure!(matches!(response.outcome, Outcome::Written(_)), "{key}: {response:?}");
        ledger.record(key, number, response.outcome)?;
    }
    ledger.check_through(&cluster.addresses(), SURVIVOR).await
}

/// Kills a second node and checks that no write is acknowledged. If the wiped node voted under its
/// old identity, there would appear to be a majority.
async fn check_wiped_node_does_not_vote(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.node(KILLED).kill()?;
    let mut caller = Caller::new(&cluster.addresses());
    // Longer than any lease and any election.
    let started = std::time::Instant::now();
    let mut tried = 0_u64;
    while started.elapsed() < Duration::from_secs(6) {
        for node in [SURVIVOR, WIPED] {
            let key = format!("alone-{tried}");
            let timeout = Duration::from_millis(500);
            let response = caller.call(node, key.as_bytes(), Call::Put(tried), timeout).await?;
            if let Outcome::Written(_) = response.outcome {
                bail!("{key} was acknowledged by one node of three: {response:?}");
            }
            tried += 1;
        }
        hold(Duration::from_millis(20)).await;
    }
    println!("{tried} writes without a majority, none acknowledged");
    Ok(())
}
