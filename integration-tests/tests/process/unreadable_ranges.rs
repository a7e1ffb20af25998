//! Damaged table files on every replica of a partition.

use std::fs;

use anyhow::ensure;
use integration_tests::caller::Caller;
use integration_tests::cluster::{Cluster, ClusterOptions};
use integration_tests::ledger::Ledger;
use integration_tests::plans::{PLAN_DEADLINE, wait_check};
use integration_tests::wait::wait_for;

use crate::damaged_disks::{fill, flip, newest, start, stop, table_of, tables_of, wait_logged};
use crate::mistakes::operator::{eventually, expect, run_on};
use crate::offline_backup::{backup, directories, restored};
use crate::scrub::block_transfers;

/// Returns a cluster whose one partition is in a table file of many blocks on each node.
pub async fn filled(arguments: &[&str]) -> anyhow::Result<(Cluster, Ledger)> {
    let cluster = start(arguments, 1).await?;
    let ledger = Ledger::default();
    for prefix in ["a", "b", "c", "d"] {
        fill(&cluster, &ledger, prefix).await?;
    }
    expect(&cluster, "compact", 0, "").await?;
    Ok((cluster, ledger))
}

/// Stops all nodes, flips a bit at a percentage of each one's table file, and starts them.
pub async fn damage(cluster: &Cluster, percents: [usize; 3]) -> anyhow::Result<()> {
    for node in 0..3 {
        stop(cluster, node).await?;
    }
    for (node, percent) in percents.into_iter().enumerate() {
        flip(&table_of(cluster, node, "data")?, percent)?;
        cluster.node(node).start()?;
    }
    cluster.wait_ready().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bad_block_at_different_keys_on_each_replica_loses_nothing() -> anyhow::Result<()> {
    let (cluster, ledger) = filled(&[]).await?;
    damage(&cluster, [15, 45, 75]).await?;

    eventually(&cluster, "scrub", 0, "identical").await?;
    let logs: String = cluster.nodes().iter().map(|node| node.log()).collect();
    ensure!(logs.contains("rebuilt a damaged replica"), "no replica was rebuilt");
    wait_check(&cluster, PLAN_DEADLINE).await?;
    ledger.check_everywhere(&cluster).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_that_lose_different_level_0_files_lose_nothing() -> anyhow::Result<()> {
    let cluster = start(&[], 1).await?;
    let ledger = Ledger::default();
    // Each restart flushes one file.
    for round in ["a", "b"] {
        for prefix in ["first", "last"] {
            fill(&cluster, &ledger, &format!("{prefix}-{round}")).await?;
        }
        wait_check(&cluster, PLAN_DEADLINE).await?;
        for node in 0..3 {
            stop(&cluster, node).await?;
        }
        (0..3).try_for_each(|node| cluster.node(node).start())?;
        cluster.wait_ready().await?;
    }

    for (node, lost) in [0, 1, 1].into_iter().enumerate() {
        stop(&cluster, node).await?;
        let tables = tables_of(&cluster, node, "data")?;
        ensure!(tables.len() == 2, "{tables:?}");
        match node {
            0 => fs::remove_file(&tables[lost])?,
            _ => fs::File::options().write(true).open(&tables[lost])?.set_len(5000)?,
        }
    }

    let copy = restored(&backup(&directories(&cluster), &[])?).await?;
    ledger.check_copy(&copy.addresses(), 0).await?;
    copy.finish()?;

    (0..3).try_for_each(|node| cluster.node(node).start())?;
    eventually(&cluster, "scrub", 0, "identical").await?;
    ledger.check_everywhere(&cluster).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_names_an_old_store_that_may_have_the_unreadable_keys() -> anyhow::Result<()> {
    let (cluster, ledger) = filled(&["--rejoin"]).await?;
    fill(&cluster, &ledger, "e").await?;
    for node in [0, 1] {
        stop(&cluster, node).await?;
        flip(&table_of(&cluster, node, "data")?, 45)?;
        cluster.restart(node).await?;
    }

    // The other nodes have not found their damage yet.
    stop(&cluster, 2).await?;
    flip(&newest(&cluster, 2, ".log")?, 50)?;
    cluster.node(2).start()?;

    let status = eventually(&cluster, "status", 0, "may have them").await?;
    ensure!(status.contains("run `kvnode backup`"), "{status}");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_needs_a_snapshot_supplies_a_block_while_the_third_is_down()
-> anyhow::Result<()> {
    let retention = ["--log-retain-bytes-max", "1MiB"];
    let (cluster, ledger) = filled(&retention).await?;
    let mut caller = Caller::new(&cluster.addresses()[..1]);
    // The nodes record the ages of their files in the background.
    eventually(&cluster, "scrub", 0, "identical").await?;

    stop(&cluster, 1).await?;
    for _ in 0..12 {
        cluster.client().put(b"large", vec![7; 512 << 10].into(), &Default::default()).await?;
    }
    fill(&cluster, &ledger, "later").await?;
    let table = table_of(&cluster, 0, "data")?;
    stop(&cluster, 2).await?;
    stop(&cluster, 0).await?;

    flip(&table, 45)?;
    cluster.node(0).start()?;
    cluster.node(1).start()?;
    wait_logged(&cluster, 0, "rebuilt a damaged replica").await?;
    caller.put_with_retries(b"after", 1).await?;
    ledger.check_through(&cluster.addresses(), 1).await?;

    cluster.node(2).start()?;
    wait_check(&cluster, PLAN_DEADLINE).await?;
    ledger.check_everywhere(&cluster).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_can_be_discarded_after_a_lost_node_was_replaced() -> anyhow::Result<()> {
    let (mut cluster, _) = filled(&[]).await?;
    damage(&cluster, [45; 3]).await?;
    cluster.node(2).kill()?;
    cluster.add_spare("z3").await?;
    run_on(&[cluster.node(0)], "--timeout 1s scan").await?;
    eventually(&cluster, "status", 0, "partition 0: keys after").await?;
    expect(&cluster, "scrub --discard-unreadable 0 --yes", 2, "n3 may still have").await?;

    eventually(&cluster, "status", 0, "z3 down").await?;
    expect(&cluster, "replace n3 n4", 0, "").await?;
    expect(&cluster, "plan apply --yes", 0, "").await?;
    eventually(&cluster, "status", 0, "kvctl scrub --discard-unreadable 0").await?;
    // The node can be evicted only once the membership service has declared it down.
    eventually(&cluster, "scrub --discard-unreadable 0 --yes", 0, "1 partition rebuilt").await?;

    wait_check(&cluster, PLAN_DEADLINE).await?;
    let left = expect(&cluster, "scan", 0, "").await?.split(' ').count();
    ensure!((300..400).contains(&left), "{left} of 400 keys are left");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sole_replica_serves_its_other_keys_until_the_unreadable_ones_are_discarded()
-> anyhow::Result<()> {
    let options = ClusterOptions { nodes: 1, zones: 1, partitions: 1, ..ClusterOptions::default() };
    let cluster = Cluster::start(options).await?;
    let ledger = Ledger::default();
    for prefix in ["a", "b"] {
        fill(&cluster, &ledger, prefix).await?;
    }
    expect(&cluster, "compact", 0, "").await?;
    stop(&cluster, 0).await?;
    flip(&table_of(&cluster, 0, "data")?, 70)?;
    cluster.restart(0).await?;

    ensure!(run_on(&[cluster.node(0)], "--timeout 1s scan b").await?.0 != 0, "no read fails");
    eventually(&cluster, "status", 0, "kvctl scrub --discard-unreadable 0").await?;
    expect(&cluster, "scan a --limit 10", 0, "a-").await?;

    expect(&cluster, "scrub --discard-unreadable 0 --yes", 0, "1 partition rebuilt").await?;
    let left = eventually(&cluster, "scan", 0, "").await?.split(' ').count();
    ensure!((160..200).contains(&left), "{left} of 200 keys are left");
    eventually(&cluster, "scrub", 0, "identical").await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_that_are_unreadable_everywhere_wait_for_an_operator_and_return_from_a_backup()
-> anyhow::Result<()> {
    let (cluster, _) = filled(&[]).await?;
    let backups = cluster.directory().join("backups").display().to_string();
    expect(&cluster, &format!("backup create {backups}"), 0, "").await?;
    let keys = expect(&cluster, "scan", 0, "").await?;
    expect(&cluster, "scrub --discard-unreadable 0 --yes", 2, "no keys that are known").await?;
    damage(&cluster, [45; 3]).await?;

    let scrub = eventually(&cluster, "scrub", 1, "waiting for partition 0: no running").await?;
    ensure!(scrub.contains("partition 0 not compared: no running replica can read"), "{scrub}");
    let status = eventually(&cluster, "status", 0, "kvctl scrub --discard-unreadable 0").await?;
    ensure!(
        status.contains("UNAVAILABLE") && status.contains("partition 0: keys after"),
        "{status}"
    );

    for command in ["scan".to_owned(), format!("backup create {backups} --full")] {
        let (code, text) = run_on(&[cluster.node(0)], &format!("--timeout 1s {command}")).await?;
        ensure!(code != 0, "`{command}` has left the keys out: {text}");
    }

    stop(&cluster, 2).await?;
    eventually(&cluster, "status", 0, "restart n3").await?;
    expect(&cluster, "scrub --discard-unreadable 0 --yes", 2, "n3 may still have").await?;
    let logged = cluster.node(2).log().len();
    cluster.node(2).start()?;
    wait_for("n3 to find the keys unreadable again", PLAN_DEADLINE, async || {
        let log = cluster.node(2).log().split_off(logged);
        log.contains("no running replica can supply").then_some(()).ok_or(log)
    })
    .await?;
    eventually(&cluster, "status", 0, "kvctl scrub --discard-unreadable 0").await?;

    expect(&cluster, "scrub --discard-unreadable 0 --yes", 0, "1 partition rebuilt").await?;
    eventually(&cluster, "scrub", 0, "identical").await?;
    let left = expect(&cluster, "scan", 0, "").await?.split(' ').count();
    ensure!((300..400).contains(&left), "{left} of 400 keys are left");

    let plan = cluster.directory().join("plan.jsonl").display().to_string();
    expect(&cluster, &format!("undo {backups} --prefix= --plan {plan} --yes"), 0, "").await?;
    ensure!(expect(&cluster, "scan", 0, "").await? == keys, "keys are still missing");
    wait_check(&cluster, PLAN_DEADLINE).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_has_missed_a_discard_never_serves_although_its_rows_become_readable()
-> anyhow::Result<()> {
    let (cluster, _) = filled(&[]).await?;
    damage(&cluster, [45; 3]).await?;
    let table = table_of(&cluster, 2, "data")?;
    block_transfers(&cluster, 2, true)?;
    expect(&cluster, "scrub", 1, "").await?;
    eventually(&cluster, "scrub --discard-unreadable 0 --yes", 0, "1 partition rebuilt").await?;

    cluster.node(2).kill()?;
    flip(&table, 45)?;
    block_transfers(&cluster, 2, false)?;
    cluster.restart(2).await?;

    // A replica that kept the rows would only be outvoted now.
    wait_check(&cluster, PLAN_DEADLINE).await?;
    expect(&cluster, "scrub", 0, "identical").await?;
    ensure!(!cluster.node(2).log().contains("outvoted"), "the replica has served the lost keys");
    cluster.finish()
}
