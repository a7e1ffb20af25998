//! Replicas differ, and no majority of independent replicas shows which is right.

use std::time::Duration;

use anyhow::ensure;
use integration_tests::cluster::{Cluster, ClusterOptions};
use integration_tests::plans::wait_check;
use integration_tests::wait::hold;

use super::{DEADLINE, KEY, corrupt, primary, saved_rows, wait_stale_read};
use crate::damaged_disks::{flip, stop, table_of, wait_logged};
use crate::mistakes::operator::{eventually, expect, run_on};

async fn with_key() -> anyhow::Result<Cluster> {
    let cluster =
        Cluster::start(ClusterOptions { partitions: 1, ..ClusterOptions::default() }).await?;
    expect(&cluster, "put other same", 0, "").await?;
    expect(&cluster, &format!("put {KEY} right"), 0, "").await?;
    Ok(cluster)
}

/// Checks that everything fails which could return or change the disputed key.
async fn check_rejected(cluster: &Cluster) -> anyhow::Result<()> {
    let backups = cluster.directory().join("backups").display().to_string();
    for command in [
        format!("get {KEY}"),
        format!("get {KEY} --consistency stale"),
        format!("put {KEY} new"),
        "scan".to_owned(),
        format!("backup create {backups} --read-timeout 1s"),
    ] {
        let running: Vec<_> = cluster.nodes().iter().filter(|node| node.is_started()).collect();
        let command = format!("--timeout 1s {command}");
        let (code, text) = run_on(&running, &command).await?;
        ensure!(code != 0 && text.contains("differ"), "`{command}` exited with {code}: {text}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_with_three_different_values_are_rejected_until_an_operator_chooses()
-> anyhow::Result<()> {
    let cluster = with_key().await?;
    corrupt(&cluster, 0, Some("wrong")).await?;
    corrupt(&cluster, 1, None).await?;
    eventually(&cluster, "scrub", 1, "kvctl scrub --repair NODE").await?;

    // Every replica has the verdict in its own state.
    for node in 0..3 {
        wait_stale_read(&cluster, node, 503).await?;
        stop(&cluster, node).await?;
        cluster.restart(node).await?;
    }
    let status = eventually(&cluster, "status", 0, "whose replicas differ").await?;
    ensure!(status.contains("UNAVAILABLE") && status.contains("kvctl scrub"), "{status}");
    check_rejected(&cluster).await?;

    expect(&cluster, "put other changed", 0, "").await?;
    expect(&cluster, "get other", 0, "changed").await?;
    let backups = cluster.directory().join("stale").display().to_string();
    expect(&cluster, &format!("backup create {backups} --stale --read-timeout 1s"), 0, "").await?;

    eventually(&cluster, "scrub --repair n1 --repair n2 --yes", 0, "1 partition repaired").await?;
    eventually(&cluster, &format!("get {KEY}"), 0, "right").await?;
    ensure!(saved_rows(&cluster, 0)?.iter().any(|(_, text)| text.contains("wrong")));
    wait_check(&cluster, DEADLINE).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_replica_and_its_copy_do_not_outvote_the_right_one() -> anyhow::Result<()> {
    let cluster = with_key().await?;
    let source = primary(&cluster).await?;
    let copy = (source + 1) % 3;
    wait_stale_read(&cluster, copy, 200).await?;
    stop(&cluster, copy).await?;
    cluster.restart(copy).await?;
    corrupt(&cluster, source, Some("wrong")).await?;
    eventually(&cluster, &format!("get {KEY}"), 0, "wrong").await?;

    // The leader's snapshot repairs a bad block, and a comparison follows.
    stop(&cluster, copy).await?;
    flip(&table_of(&cluster, copy, "data")?, 1)?;
    cluster.node(copy).start()?;
    wait_logged(&cluster, copy, "restored the data from another replica").await?;
    eventually(&cluster, "status", 0, "whose replicas differ").await?;
    let found = expect(&cluster, "scrub", 1, "kvctl scrub --repair NODE").await?;
    ensure!(!found.contains("outvoted"), "{found}");
    check_rejected(&cluster).await?;

    let incomplete = format!("scrub --repair n{} --yes", source + 1);
    eventually(&cluster, &incomplete, 2, "name every faulty node").await?;
    let repair = format!("scrub --repair n{} --repair n{} --yes", source + 1, copy + 1);
    eventually(&cluster, &repair, 0, "1 partition repaired").await?;
    eventually(&cluster, &format!("get {KEY}"), 0, "right").await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_copy_of_a_wrong_replica_does_not_overwrite_a_node_that_was_down() -> anyhow::Result<()>
{
    let cluster = with_key().await?;
    let copy = primary(&cluster).await?;
    let (source, absent) = ((copy + 1) % 3, (copy + 2) % 3);
    for node in [copy, absent] {
        wait_stale_read(&cluster, node, 200).await?;
        stop(&cluster, node).await?;
        cluster.restart(node).await?;
    }
    stop(&cluster, absent).await?;
    corrupt(&cluster, source, Some("wrong")).await?;

    stop(&cluster, copy).await?;
    flip(&table_of(&cluster, copy, "data")?, 1)?;
    cluster.node(copy).start()?;
    wait_logged(&cluster, copy, "restored the data from another replica").await?;
    // An intact primary gets its leadership back within this time.
    hold(Duration::from_secs(3)).await;

    cluster.restart(absent).await?;
    eventually(&cluster, "status", 0, "whose replicas differ").await?;
    let repair = format!("scrub --repair n{} --repair n{} --yes", source + 1, copy + 1);
    eventually(&cluster, &repair, 0, "1 partition repaired").await?;
    eventually(&cluster, &format!("get {KEY}"), 0, "right").await?;
    cluster.finish()
}

mod from_268dc24 {
    use integration_tests::cluster::{find_binary, released_binary};

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_known_difference_is_judged_when_the_upgrade_finishes() -> anyhow::Result<()> {
        let binary = Some(released_binary("kvnode", "268dc24")?);
        let options = ClusterOptions { binary, partitions: 1, ..ClusterOptions::default() };
        let cluster = Cluster::start(options).await?;
        expect(&cluster, &format!("put {KEY} right"), 0, "").await?;
        for node in 0..3 {
            stop(&cluster, node).await?;
            cluster.node(node).set_binary(&find_binary("kvnode", "KVNODE")?);
            cluster.restart(node).await?;
        }
        corrupt(&cluster, 0, Some("wrong")).await?;
        // A change of leader would repeat the comparison too.
        hold(Duration::from_secs(3)).await;
        eventually(&cluster, "scrub", 1, "kvctl scrub --repair NODE").await?;
        eventually(&cluster, "status", 0, "reads of 1 partition, whose replicas differ").await?;

        eventually(&cluster, "upgrade finish --yes", 0, "").await?;
        eventually(&cluster, "status", 0, "rows-saved").await?;
        ensure!(saved_rows(&cluster, 0)?.iter().any(|(_, text)| text.contains("wrong")));
        expect(&cluster, &format!("get {KEY}"), 0, "right").await?;
        cluster.finish()
    }
}
