//! A node returns after its log entries were truncated, or with an outdated disk.

use std::process::Command;
use std::sync::Arc;

use anyhow::ensure;
use integration_tests::absence::{AbsenceOptions, TransferFault, run};
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::ledger::Ledger;
use integration_tests::load::{Load, LoadOptions};

const MIB: u64 = 1 << 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_behind_the_truncated_log_catches_up_by_snapshot_although_transfers_are_paused()
-> anyhow::Result<()> {
    // 16 MiB of state, and a log of twice that.
    let report = run(AbsenceOptions {
        values: 128,
        value_bytes: 128 << 10,
        rounds: 2,
        fault: TransferFault::None,
    })
    .await?;
    println!("{report:#?}");
    for (before, peak) in report.memory_before.iter().zip(report.memory_peak) {
        // Holding a whole snapshot in memory would exceed this limit.
        ensure!(peak < before.max(&(96 * MIB)) + 64 * MIB, "memory grew: {report:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_node_takes_over_immediately_when_the_source_of_a_snapshot_dies()
-> anyhow::Result<()> {
    let report = run(AbsenceOptions {
        values: 768,
        value_bytes: 128 << 10,
        rounds: 1,
        fault: TransferFault::KillSender,
    })
    .await?;
    println!("{report:#?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_an_old_copy_of_its_disk_exits_and_logs_why() -> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions::default()).await?;
    let node = cluster.node(2);
    let copy = cluster.directory().join("copy");
    node.terminate(READY_DEADLINE).await?;
    let copied = Command::new("cp").arg("-a").args([&node.data_dir, &copy]).status()?;
    ensure!(copied.success(), "cp ended with {copied}");
    node.start()?;
    cluster.wait_ready().await?;
    let ledger = Arc::new(Ledger::default());
    let load = Load::start(&cluster.addresses(), &LoadOptions::default(), &ledger);
    ledger.wait_acknowledged(300).await?;
    load.stop().await?;

    node.terminate(READY_DEADLINE).await?;
    node.wipe()?;
    std::fs::rename(copy, &node.data_dir)?;
    node.start()?;
    let status = node.wait_exit(READY_DEADLINE).await?;
    ensure!(status.code() == Some(74), "it ended with {status}");
    let log = node.log();
    ensure!(
        log.contains("The data directory is an old copy"),
        "the node did not log the reason: {log}"
    );
    // The node does not wait for another notification, because the leader that detected the old
    // disk may be gone.
    node.start()?;
    let status = node.wait_exit(READY_DEADLINE).await?;
    ensure!(status.code() == Some(15), "started again, it ended with {status}");
    ledger.check_through(&cluster.addresses(), 0).await?;
    cluster.finish()
}
