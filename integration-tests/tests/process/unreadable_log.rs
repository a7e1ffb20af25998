//! Bad blocks in the applied part of the Raft logs. No node may exit, or need a new store.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::ensure;
use integration_tests::cluster::{Cluster, READY_DEADLINE};
use integration_tests::ledger::Ledger;
use integration_tests::plans::{PLAN_DEADLINE, wait_check};
use integration_tests::wait::wait_for;

use crate::damaged_disks::{fill, start, stop, table_of, wait_logged};
use crate::mistakes::operator::{eventually, expect, run_on};

/// The end of a table file, which has its index and properties.
const TAIL_BYTES: usize = 2 << 10;

/// Restarts a node, which moves its logs from memory to a table file. Returns that file.
async fn flush_log(cluster: &Cluster, node: usize) -> anyhow::Result<PathBuf> {
    cluster.node(node).kill()?;
    cluster.restart(node).await?;
    // Otherwise RocksDB soon rewrites the file.
    expect(cluster, &format!("compact n{}", node + 1), 0, "").await?;
    table_of(cluster, node, "log")
}

fn damage_all_blocks(table: &Path) -> anyhow::Result<()> {
    let bytes = std::fs::read(table)?;
    let file = File::options().write(true).open(table)?;
    for at in (0..bytes.len() - TAIL_BYTES).step_by(500) {
        file.write_all_at(&[bytes[at] ^ 1], at as u64)?;
    }
    Ok(())
}

/// Waits until the files are gone and the cluster is healthy, and checks that it stays so after a restart.
async fn check_healed(cluster: Cluster, ledger: &Ledger, files: &[PathBuf]) -> anyhow::Result<()> {
    let is_over = wait_for("the damaged files to be removed", READY_DEADLINE, async || {
        let has_exited = cluster.nodes().iter().find_map(|node| node.check_running().err());
        match (has_exited, files.iter().find(|file| file.exists())) {
            (Some(error), _) => Ok(Err(error)),
            (None, Some(file)) => Err(file.display().to_string()),
            (None, None) => Ok(Ok(())),
        }
    });
    is_over.await??;

    fill(&cluster, ledger, "after").await?;
    wait_check(&cluster, PLAN_DEADLINE).await?;
    eventually(&cluster, "scrub", 0, "identical").await?;
    let check = expect(&cluster, "check", 0, "").await?;
    ensure!(!check.contains("unreadable-data"), "{check}");

    flush_log(&cluster, 0).await?;
    ledger.check_everywhere(&cluster).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_returns_although_the_log_that_was_kept_for_it_is_unreadable() -> anyhow::Result<()>
{
    let cluster = start(&[], 4).await?;
    let ledger = Ledger::default();
    stop(&cluster, 2).await?;
    fill(&cluster, &ledger, "key").await?;
    let files = [flush_log(&cluster, 0).await?, flush_log(&cluster, 1).await?];
    fill(&cluster, &ledger, "later").await?;

    files.iter().try_for_each(|file| damage_all_blocks(file))?;
    cluster.node(2).start()?;
    wait_for("a read of the log to fail", READY_DEADLINE, async || {
        let logs = cluster.node(0).log() + &cluster.node(1).log();
        let has_failed = logs.contains("reading the log");
        if has_failed { Ok(()) } else { Err(logs) }
    })
    .await?;

    // A node that leads nothing does not read its log.
    run_on(&[cluster.node(2)], "scrub").await?;
    check_healed(cluster, &ledger, &files).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_start_although_their_applied_log_is_unreadable() -> anyhow::Result<()> {
    let cluster = start(&[], 4).await?;
    let ledger = Ledger::default();
    fill(&cluster, &ledger, "key").await?;
    let mut files = Vec::new();
    for node in 0..3 {
        files.push(flush_log(&cluster, node).await?);
    }
    // Every replica has then applied the entries in those files.
    eventually(&cluster, "scrub", 0, "identical").await?;

    (0..3).try_for_each(|node| cluster.node(node).kill())?;
    files.iter().try_for_each(|file| damage_all_blocks(file))?;
    (0..3).try_for_each(|node| cluster.node(node).start())?;
    cluster.wait_ready().await?;
    check_healed(cluster, &ledger, &files).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_keeps_running_when_a_scrub_or_a_compaction_finds_its_log_unreadable()
-> anyhow::Result<()> {
    let cluster = start(&[], 4).await?;
    let ledger = Ledger::default();
    fill(&cluster, &ledger, "key").await?;
    let files = [flush_log(&cluster, 0).await?, flush_log(&cluster, 1).await?];
    fill(&cluster, &ledger, "later").await?;

    damage_all_blocks(&files[0])?;
    run_on(&[cluster.node(2)], "compact n1").await?;
    cluster.node(0).check_running()?;
    wait_logged(&cluster, 0, "removed the damaged file").await?;

    damage_all_blocks(&files[1])?;
    run_on(&[cluster.node(2)], "scrub").await?;
    check_healed(cluster, &ledger, &files).await
}
