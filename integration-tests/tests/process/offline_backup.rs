//! `kvnode backup` creates a restorable backup from the data directories of stopped nodes.

mod merge;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, READY_DEADLINE, find_binary};
use integration_tests::plans::kvctl_ok;
use tempfile::TempDir;

use crate::histories::{KEYS, count, fill, recover_on, start, stderr};

/// Runs `kvnode backup`, and checks that it changed no file in the data directories.
pub fn backup(directories: &[PathBuf], arguments: &[&OsStr]) -> anyhow::Result<(TempDir, Output)> {
    let snapshot = || directories.iter().map(|it| files(it)).collect::<anyhow::Result<Vec<_>>>();
    let (target, before) = (tempfile::tempdir()?, snapshot()?);
    let mut command = Command::new(find_binary("kvnode", "KVNODE")?);
    let output = command
        .args(["backup", "--to"])
        .arg(target.path())
        .args(arguments)
        .args(directories)
        .output()?;
    ensure!(snapshot()? == before, "a data directory has changed");
    Ok((target, output))
}

fn files(directory: &Path) -> anyhow::Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(directory)? {
        match entry?.path() {
            path if path.is_dir() => found.append(&mut files(&path)?),
            path => drop(found.insert(path.clone(), fs::read(path)?)),
        }
    }
    Ok(found)
}

/// Checks that a backup succeeded, and restores it into a new cluster.
pub async fn restored((target, output): &(TempDir, Output)) -> anyhow::Result<Cluster> {
    ensure!(output.status.success(), "{output:?}");
    let cluster = start(1, 2).await?;
    kvctl_ok(&cluster, &["restore", &target.path().display().to_string(), "--allow-incomplete"])
        .await?;
    Ok(cluster)
}

async fn check_restores(
    created: &(TempDir, Output),
    value: &str,
    keys: usize,
) -> anyhow::Result<()> {
    let cluster = restored(created).await?;
    let found = count(&cluster, value).await?;
    ensure!(found == keys, "{found} keys are {value}, not {keys}: {}", stderr(&created.1));
    cluster.finish()
}

pub fn directories(cluster: &Cluster) -> Vec<PathBuf> {
    cluster.nodes().iter().map(|node| node.data_dir.clone()).collect()
}

/// Returns the largest file of a store with this extension, and its size.
fn largest(directory: &Path, extension: &str) -> anyhow::Result<(File, u64)> {
    let all = files(&directory.join("db"))?;
    let wanted = all.iter().filter(|(path, _)| path.extension().is_some_and(|it| it == extension));
    let (path, bytes) = wanted.max_by_key(|(_, bytes)| bytes.len()).context("no such file")?;
    Ok((File::options().write(true).open(path)?, bytes.len() as u64))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_most_advanced_replica_is_taken_and_a_recovery_makes_another_history()
-> anyhow::Result<()> {
    let cluster = start(3, 4).await?;
    let all = directories(&cluster);
    fill(&cluster, "old").await?;
    kvctl_ok(&cluster, &["scrub"]).await?;
    cluster.node(0).terminate(READY_DEADLINE).await?;
    fill(&cluster, "new").await?;
    // The followers have acknowledged the last writes, but have not yet learned that they are
    // committed.
    cluster.node(1).kill()?;
    let running = Command::new(find_binary("kvnode", "KVNODE")?)
        .args(["backup", "--to"])
        .arg(cluster.directory().join("b"))
        .arg(&all[2])
        .output()?;
    ensure!(running.status.code() == Some(12), "{running:?}");
    cluster.node(2).kill()?;
    let created = backup(&all[..2], &[])?;
    ensure!(stderr(&created.1).is_empty(), "{:?}", created.1);
    check_restores(&created, "new", KEYS).await?;
    let (target, minority) = backup(&all[..1], &[])?;
    ensure!(minority.status.code() == Some(19) && files(target.path())?.is_empty(), "{minority:?}");
    let created = backup(&all[..1], &["--partial".as_ref()])?;
    ensure!(stderr(&created.1).contains("newest writes may be missing"), "{:?}", created.1);

    cluster.node(0).start()?;
    recover_on(&cluster, 0).await?;
    cluster.node(0).kill()?;
    let (target, rejected) = backup(&all, &[])?;
    ensure!(rejected.status.code() == Some(20) && files(target.path())?.is_empty(), "{rejected:?}");
    for (node, value) in [(0, "old"), (1, "new")] {
        check_restores(&backup(&all, &["--history-of".as_ref(), all[node].as_ref()])?, value, KEYS)
            .await?;
    }
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corruption_is_reported_and_other_replicas_are_used_instead() -> anyhow::Result<()> {
    let cluster = start(3, 2).await?;
    let all = directories(&cluster);
    fill(&cluster, "old").await?;
    kvctl_ok(&cluster, &["scrub"]).await?;
    kvctl_ok(&cluster, &["compact"]).await?;
    fill(&cluster, "new").await?;
    kvctl_ok(&cluster, &["scrub"]).await?;
    cluster.nodes().iter().try_for_each(|node| node.kill())?;

    let (log, bytes) = largest(&all[0], "log")?;
    log.write_all_at(b"rot", bytes / 2)?;
    let created = backup(&all[..1], &["--partial".as_ref()])?;
    ensure!(stderr(&created.1).contains("may lack writes"), "{:?}", created.1);
    let partly = restored(&created).await?;
    let (old, new) = (count(&partly, "old").await?, count(&partly, "new").await?);
    ensure!(old > 0 && new > 0 && old + new == KEYS, "{old} old and {new} new keys");
    let listed = kvctl_ok(&partly, &["scan", "--values", "k"]).await?;
    let has_gap = (0..new).any(|number| !listed.contains(&format!("k{number}\tnew")));
    ensure!(!has_gap, "writes after the damage were replayed: {listed}");
    partly.finish()?;

    // The properties of a table file name its column family.
    for (path, bytes) in files(&all[1].join("db"))? {
        if path.extension().is_some_and(|it| it == "sst")
            && bytes.windows(8).any(|it| it == b"namedata")
        {
            File::options().write(true).open(path)?.write_all_at(b"rot", 20)?;
        }
    }
    let (_, rejected) = backup(&all[1..2], &[])?;
    ensure!(
        rejected.status.code() == Some(19) && stderr(&rejected).contains("partitions 0, 1"),
        "{rejected:?}"
    );
    check_restores(&backup(&all, &[])?, "new", KEYS).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_incomplete_directory_is_reported_and_a_lost_blob_costs_only_its_value()
-> anyhow::Result<()> {
    let cluster = start(1, 1).await?;
    let all = directories(&cluster);
    fill(&cluster, "v").await?;
    cluster.client().put(b"a-large-value", vec![7; 64 << 10].into(), &Default::default()).await?;
    kvctl_ok(&cluster, &["compact"]).await?;
    cluster.node(0).kill()?;
    let (_, parent) = backup(&[all[0].join("db")], &[])?;
    ensure!(parent.status.code() == Some(13), "{parent:?}");

    fs::remove_file(all[0].join("SYNCED"))?;
    fs::remove_file(all[0].join("SYNCED.copy"))?;
    let (blob, bytes) = largest(&all[0], "blob")?;
    blob.write_all_at(b"rot", bytes / 2)?;
    let created = backup(&all, &["--partial".as_ref()])?;
    let message = stderr(&created.1);
    ensure!(
        message.contains("SYNCED is missing") && message.contains("\"a-large-value\" is missing"),
        "{message}"
    );
    check_restores(&created, "v", KEYS).await?;

    let manifest = fs::read_to_string(all[0].join("db/CURRENT"))?;
    fs::remove_file(all[0].join("db").join(manifest.trim_end()))?;
    let (_, nothing) = backup(&all, &[])?;
    ensure!(
        nothing.status.code() == Some(19) && stderr(&nothing).contains("is left out"),
        "{nothing:?}"
    );
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_is_read_without_its_small_files_and_without_its_log() -> anyhow::Result<()> {
    let cluster = start(1, 4).await?;
    let node = cluster.node(0);
    fill(&cluster, "v").await?;
    // A restart flushes the WAL.
    node.kill()?;
    node.start()?;
    cluster.wait_ready().await?;
    node.kill()?;
    fs::write(node.data_dir.join("FORMAT"), "")?;
    fs::remove_file(node.data_dir.join("FORMAT.copy"))?;
    for path in files(&node.data_dir.join("db"))?.into_keys() {
        if path.ends_with("CURRENT") || path.extension().is_some_and(|it| it == "log") {
            fs::remove_file(path)?;
        }
    }
    // Nothing tells that the lost WAL had no writes.
    let (_, rejected) = backup(&directories(&cluster), &[])?;
    ensure!(rejected.status.code() == Some(19), "{rejected:?}");

    let created = backup(&directories(&cluster), &["--partial".as_ref()])?;
    let message = stderr(&created.1);
    ensure!(message.contains("FORMAT") && message.contains("CURRENT"), "{message}");
    ensure!(message.contains(".log"), "{message}");
    check_restores(&created, "v", KEYS).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bad_block_costs_only_its_keys_and_lost_marks_need_partial() -> anyhow::Result<()> {
    let cluster = crate::damaged_disks::start(&[], 1).await?;
    let ledger = Default::default();
    for prefix in ["a", "b", "c", "d"] {
        crate::damaged_disks::fill(&cluster, &ledger, prefix).await?;
    }
    kvctl_ok(&cluster, &["compact"]).await?;
    cluster.client().put(b"z-in-the-wal", "v".into(), &Default::default()).await?;
    let all = directories(&cluster);
    cluster.nodes().iter().try_for_each(|node| node.kill().map(drop))?;
    ensure!(backup(&all, &[])?.1.status.success(), "the control has failed");

    for mark in all.iter().flat_map(|it| [it.join("SYNCED"), it.join("SYNCED.copy")]) {
        fs::write(mark, "")?;
    }
    let (_, unmarked) = backup(&all, &[])?;
    ensure!(unmarked.status.code() == Some(19), "{unmarked:?}");

    // The files differ in size, so an offset would not always hit the same keys on every node.
    let key = crate::damaged_disks::key("a", 0);
    for node in 0..3 {
        let table = crate::damaged_disks::table_of(&cluster, node, "data")?;
        crate::damaged_disks::flip_in(&table, &key[100..116])?;
    }
    let (_, partial) = backup(&all, &["--partial".as_ref()])?;
    let text = String::from_utf8_lossy(&partial.stdout);
    let records: u32 = text.split_whitespace().last().unwrap_or_default().parse()?;
    ensure!((370..400).contains(&records), "{records} of 401 keys: {}", stderr(&partial));
    cluster.finish()
}
