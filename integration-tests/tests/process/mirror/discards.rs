//! An operator discards unreadable keys whose last copy is in a mirror or a backup.

use std::fs;

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, find_binary};
use serde_json::Value;

use super::{SYNCED, cluster_argument, contents, mirror, output_text, start_mirror, wait_equal};
use crate::damaged_disks::{key, start, stop, tables_of};
use crate::mistakes::operator::{eventually, expect, run_on};
use crate::unreadable_ranges::{damage, filled};

const STOPPED: &str = "has discarded unreadable keys of partition 0";
/// The keys that [`filled`] writes.
const KEYS: usize = 400;

async fn discard_some_keys(cluster: &Cluster) -> anyhow::Result<()> {
    damage(cluster, [45; 3]).await?;
    discard(cluster).await
}

async fn discard(cluster: &Cluster) -> anyhow::Result<()> {
    run_on(&[cluster.node(0)], "--timeout 1s scan").await?;
    eventually(cluster, "status", 0, "kvctl scrub --discard-unreadable 0").await?;
    expect(cluster, "scrub --discard-unreadable 0 --yes", 0, "1 partition rebuilt").await?;

    eventually(cluster, "scan", 0, "").await?;
    ensure!(contents(cluster).await?.len() < KEYS, "no key was discarded");
    Ok(())
}

async fn export(cluster: &Cluster) -> anyhow::Result<Vec<Value>> {
    let path = cluster.directory().join("export.jsonl");
    expect(cluster, &format!("export {}", path.display()), 0, "").await?;
    fs::read_to_string(path)?.lines().map(|line| Ok(serde_json::from_str(line)?)).collect()
}

/// Checks that every way to run the mirror fails, and leaves the destination's keys alone.
async fn check_stops(from: &Cluster, to: &Cluster) -> anyhow::Result<()> {
    let resumed = start_mirror(&find_binary("kvctl", "KVCTL")?, from, to, &[])?;
    resumed.wait_stderr(STOPPED).await?;

    let output = mirror(from, to, &["--cut-over"])?.output().await?;
    let text = output_text(&output);
    ensure!(output.status.code() == Some(4) && text.contains(STOPPED), "{text}");
    ensure!(contents(to).await?.len() == KEYS + 1, "the destination has lost keys");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_mirror_stops_at_a_discard_and_its_keys_can_be_imported() -> anyhow::Result<()> {
    let ((from, ledger), to) = tokio::try_join!(filled(&[]), start(&[], 2))?;
    let kvctl = find_binary("kvctl", "KVCTL")?;
    // The flag accepts only what was lost before the start.
    let running = start_mirror(&kvctl, &from, &to, &["--after-recovery"])?;
    running.wait_stderr(SYNCED).await?;

    discard_some_keys(&from).await?;
    running.wait_stderr(STOPPED).await?;
    check_stops(&from, &to).await?;

    let (left, mut lost) = (export(&from).await?, export(&to).await?);
    lost.retain(|line| line["key"] != "ringkv/mirror" && !left.contains(line));
    let path = from.directory().join("lost.jsonl");
    fs::write(&path, lost.iter().map(Value::to_string).collect::<Vec<_>>().join("\n"))?;
    expect(&from, &format!("import {}", path.display()), 0, "").await?;

    let output = mirror(&from, &to, &["--after-recovery", "--cut-over"])?.output().await?;
    ensure!(output.status.success(), "{}", output_text(&output));
    ledger.check_copy(&to.addresses(), 0).await?;
    from.finish()?;
    to.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resumed_mirror_deletes_discarded_keys_only_with_the_flag() -> anyhow::Result<()> {
    let ((from, _), to) = tokio::try_join!(filled(&[]), start(&[], 2))?;
    let kvctl = find_binary("kvctl", "KVCTL")?;
    start_mirror(&kvctl, &from, &to, &[])?.wait_stderr(SYNCED).await?;

    discard_some_keys(&from).await?;
    check_stops(&from, &to).await?;

    start_mirror(&kvctl, &from, &to, &["--after-recovery"])?.wait_stderr(SYNCED).await?;
    wait_equal(&from, &to).await?;
    let output = mirror(&from, &to, &["--cut-over"])?.output().await?;
    ensure!(output.status.success(), "{}", output_text(&output));
    from.finish()?;
    to.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_changed_key_that_is_discarded_before_its_copy_is_not_deleted() -> anyhow::Result<()> {
    let ((from, _), to) = tokio::try_join!(filled(&[]), start(&[], 2))?;
    let running = start_mirror(&find_binary("kvctl", "KVCTL")?, &from, &to, &[])?;
    running.wait_stderr(SYNCED).await?;

    // The mirror waits for the destination with the first change, so the second stays pending.
    to.nodes().iter().try_for_each(|node| node.pause())?;
    for prefix in ["a", "b"] {
        expect(&from, &format!("put {} changed", key(prefix, 0)), 0, "").await?;
    }
    expect(&from, "compact", 0, "").await?;

    for node in 0..3 {
        stop(&from, node).await?;
    }
    to.nodes().iter().try_for_each(|node| node.resume())?;
    running.wait_stderr(&format!("waiting for {}", cluster_argument(&from))).await?;

    for node in 0..3 {
        tables_of(&from, node, "data")?.iter().try_for_each(fs::remove_file)?;
        from.node(node).start()?;
    }
    discard(&from).await?;

    running.wait_stderr(STOPPED).await?;
    ensure!(!running.stderr().contains("fell behind"), "the watch has ended first");
    ensure!(contents(&to).await?.len() == KEYS + 1, "the destination has lost keys");
    from.finish()?;
    to.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prune_keeps_the_last_backup_before_a_discard() -> anyhow::Result<()> {
    let (cluster, _) = filled(&[]).await?;
    let backups = cluster.directory().join("backups").display().to_string();
    let create = format!("backup create {backups}");
    let prune = format!("backup prune {backups} --keep-last 1 --yes");
    expect(&cluster, &create, 0, "").await?;

    discard_some_keys(&cluster).await?;
    let note = expect(&cluster, &create, 0, "were discarded after backup ").await?;
    let name = note.split("after backup ").nth(1).and_then(|rest| rest.split(',').next());
    let name = name.context("no name")?;
    ensure!(!expect(&cluster, &create, 0, "").await?.contains("discarded"));
    expect(&cluster, &prune, 0, "").await?;

    let plan = cluster.directory().join("plan.jsonl").display().to_string();
    expect(&cluster, &format!("undo {backups} {name} --prefix= --plan {plan} --yes"), 0, "")
        .await?;
    ensure!(contents(&cluster).await?.len() == KEYS, "keys are still missing");

    expect(&cluster, &format!("backup keep --remove {backups} {name}"), 0, "").await?;
    expect(&cluster, &prune, 0, "").await?;
    ensure!(!expect(&cluster, &format!("backup ls {backups}"), 0, "").await?.contains(name));
    cluster.finish()
}
