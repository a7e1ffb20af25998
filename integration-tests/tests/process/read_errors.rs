//! A file is intact, damaged or unchecked, depending on the errno.

use std::path::Path;

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::ledger::Ledger;
use integration_tests::plans::PLAN_DEADLINE;
use integration_tests::shim::Shim;
use integration_tests::wait::wait_for;
use rustix::io::Errno;

use crate::damaged_disks::{fill, newest, stop, table_of, tables_of, wait_logged};
use crate::mistakes::operator::{eventually, expect, run_on};

/// Starts a cluster whose first node has its keys in a level 0 file.
async fn start(shim: &Shim, nodes: usize, ledger: &Ledger) -> anyhow::Result<Cluster> {
    let preload = Some(shim.clone());
    let options = ClusterOptions { nodes, partitions: 4, preload, ..ClusterOptions::default() };
    let cluster = Cluster::start_without_bootstrap(options).await?;
    expect(&cluster, &format!("init --partitions 4 --replication-factor {nodes} --yes"), 0, "")
        .await?;
    cluster.wait_ready().await?;

    fill(&cluster, ledger, "key").await?;
    // A restart flushes the memtables to table files.
    stop(&cluster, 0).await?;
    cluster.restart(0).await?;

    // After its first read point, RocksDB rewrites each file that it has flushed at startup. Those files
    // are older than the manifest.
    eventually(&cluster, "scrub", 0, "identical").await?;
    let manifest = number_of(&newest(&cluster, 0, "MANIFEST")?);
    wait_for("the files to be rewritten", READY_DEADLINE, async || {
        let tables = tables_of(&cluster, 0, "data").map_err(|error| error.to_string())?;
        match &tables[..] {
            [table] if number_of(table) > manifest => Ok(()),
            _ => Err(format!("{tables:?}")),
        }
    })
    .await?;
    Ok(cluster)
}

fn number_of(file: &Path) -> Option<u64> {
    file.file_stem()?.to_str()?.trim_start_matches("MANIFEST-").parse().ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scrub_finds_a_bad_sector_and_its_level_0_file_is_removed() -> anyhow::Result<()> {
    let shim = Shim::build()?;
    let ledger = Ledger::default();
    let cluster = start(&shim, 3, &ledger).await?;
    // This also puts the rows into the block cache.
    ledger.check_everywhere(&cluster).await?;

    let path = table_of(&cluster, 0, "data")?;
    let file = std::fs::File::open(&path)?;
    shim.make_unreadable("n1", &file, 8192..12288)?;
    run_on(&[cluster.node(1)], "scrub").await?;

    wait_for("the removal of the file", PLAN_DEADLINE, async || match path.exists() {
        true => Err(cluster.node(0).log()),
        false => Ok(()),
    })
    .await?;
    eventually(&cluster, "check", 0, "No data available").await?;
    eventually(&cluster, "scrub", 0, "identical").await?;
    ledger.check_everywhere(&cluster).await?;
    cluster.finish()
}

async fn check_lack_of_descriptors(nodes: usize) -> anyhow::Result<()> {
    let shim = Shim::build()?;
    let ledger = Ledger::default();
    let cluster = start(&shim, nodes, &ledger).await?;
    let path = table_of(&cluster, 0, "data")?;
    let name = path.file_name().context("a file has a name")?.to_string_lossy();

    shim.fail_opens("n1", &name, Errno::MFILE.raw_os_error())?;
    expect(&cluster, "scrub", 1, &format!("{name}: Too many open files")).await?;
    expect(&cluster, "scrub --status", 0, "3 of 4 partitions").await?;
    ledger.check_everywhere(&cluster).await?;

    shim.fail_opens("n1", "", 0)?;
    eventually(&cluster, "scrub --status", 0, "4 of 4 partitions").await?;
    let checks = eventually(&cluster, "check", 0, "PASS").await?;
    ensure!(!checks.contains("scrub-failed"), "{checks}");

    let log = cluster.node(0).log();
    ensure!(path.exists() && !log.contains("damaged") && !log.contains("differ"), "{log}");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lack_of_descriptors_fails_the_scrub_and_condemns_nothing() -> anyhow::Result<()> {
    check_lack_of_descriptors(3).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sole_replica_repeats_a_scrub_that_has_left_a_file_unchecked() -> anyhow::Result<()> {
    check_lack_of_descriptors(1).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_start_without_descriptors_condemns_nothing() -> anyhow::Result<()> {
    const EXIT_UNAVAILABLE: i32 = 16;
    let shim = Shim::build()?;
    let ledger = Ledger::default();
    let mut cluster = start(&shim, 3, &ledger).await?;
    let identity = cluster.info(0).await?.id;
    stop(&cluster, 0).await?;
    cluster.set_own_arguments(0, &["--rejoin"]);

    for suffix in ["SYNCED", "CURRENT", ".log", ".sst"] {
        shim.fail_opens("n1", suffix, Errno::MFILE.raw_os_error())?;
        cluster.node(0).start()?;
        let status = cluster.node(0).wait_exit(READY_DEADLINE).await?;
        ensure!(status.code() == Some(EXIT_UNAVAILABLE), "{suffix}: {status}");
    }
    let store = cluster.node(0).data_dir.join("db");
    wait_logged(&cluster, 0, &format!("{}/0", store.display())).await?;

    shim.fail_opens("n1", "", 0)?;
    cluster.restart(0).await?;
    ensure!(cluster.info(0).await?.id == identity, "the node has replaced itself");
    ensure!(!cluster.node(0).log().contains("damaged"), "{}", cluster.node(0).log());
    ledger.check_everywhere(&cluster).await?;
    cluster.finish()
}
