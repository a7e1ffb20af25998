//! The versions of lost writes are never issued again, so fencing tokens keep rising.

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, READY_DEADLINE};
use integration_tests::plans::kvctl_ok;
use integration_tests::wait::wait_for;
use kvapi::PutOptions;

use crate::histories::{recover_on, start};

/// Enough keys to reach each of four partitions.
const KEYS: usize = 24;

/// Writes all keys, and returns their versions.
async fn write_all(cluster: &Cluster) -> anyhow::Result<Vec<u64>> {
    let mut versions = Vec::new();
    for number in 0..KEYS {
        let key = format!("k{number}");
        let put = async || {
            let written =
                cluster.client().put(key.as_bytes(), "v".into(), &PutOptions::default()).await;
            written.map_err(|error| error.to_string())
        };
        let written = wait_for("a write", READY_DEADLINE, put).await?;
        versions.push(written.version.context("the write has no version")?);
    }
    Ok(versions)
}

/// Writes all keys often enough that the next writes cannot catch up by counting.
async fn write_repeatedly(cluster: &Cluster) -> anyhow::Result<Vec<u64>> {
    for _ in 0..3 {
        write_all(cluster).await?;
    }
    write_all(cluster).await
}

async fn check_versions_are_above(cluster: &Cluster, lost: &[u64]) -> anyhow::Result<()> {
    let versions = write_all(cluster).await?;
    ensure!(versions.iter().zip(lost).all(|(new, lost)| new > lost), "{versions:?} after {lost:?}");
    Ok(())
}

async fn start_all(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.nodes().iter().try_for_each(|node| node.start())?;
    cluster.wait_ready().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_from_an_outdated_replica_skips_them() -> anyhow::Result<()> {
    let cluster = start(3, 4).await?;
    write_all(&cluster).await?;
    cluster.node(2).terminate(READY_DEADLINE).await?;
    let lost = write_repeatedly(&cluster).await?;

    cluster.node(0).kill()?;
    cluster.node(1).kill()?;
    cluster.node(2).start()?;
    recover_on(&cluster, 2).await?;

    check_versions_are_above(&cluster, &lost).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_restore_from_disk_snapshots_skips_them_but_a_restart_skips_nothing()
-> anyhow::Result<()> {
    let (cluster, snapshots) = (start(3, 4).await?, tempfile::tempdir()?);
    let snapshot = |round: usize, node: usize| snapshots.path().join(format!("{round}-{node}"));

    // The partitions have logged nothing yet.
    cluster.nodes().iter().try_for_each(|node| node.kill())?;
    for round in 0..2 {
        (0..3).try_for_each(|node| cluster.node(node).snapshot(&snapshot(round, node)))?;
    }

    start_all(&cluster).await?;
    let mut lost = write_repeatedly(&cluster).await?;
    ensure!(lost.iter().all(|version| *version < 1000), "{lost:?}");

    for round in 0..2 {
        cluster.nodes().iter().try_for_each(|node| node.kill())?;
        for (index, node) in cluster.nodes().iter().enumerate() {
            node.wipe()?;
            std::fs::rename(snapshot(round, index), &node.data_dir)?;
            if round == 1 {
                // As the manual asks for an image of the volume, which looks like the original.
                std::fs::remove_file(node.data_dir.join("STORE-ID"))?;
            }
        }
        start_all(&cluster).await?;

        check_versions_are_above(&cluster, &lost).await?;
        lost = write_repeatedly(&cluster).await?;
    }

    kvctl_ok(&cluster, &["scrub"]).await?;
    cluster.nodes().iter().try_for_each(|node| node.kill())?;
    start_all(&cluster).await?;
    let versions = write_all(&cluster).await?;
    ensure!(
        versions.iter().zip(&lost).all(|(new, old)| *new < old + 1000),
        "{versions:?} after {lost:?}"
    );
    cluster.finish()
}
