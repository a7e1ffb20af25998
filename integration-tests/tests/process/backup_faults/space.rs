//! Backups on small disks.

use std::fs;
use std::time::Duration;

use anyhow::ensure;
use integration_tests::cluster::{Cluster, ClusterOptions};
use integration_tests::wait::hold;
use kvapi::PutOptions;
use rand::RngCore;

use super::site::{PRUNE, Site};
use crate::small_disks::SmallDisk;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_target_can_be_pruned_again_and_again() -> anyhow::Result<()> {
    let site = Site::start().await?;
    let _disk = SmallDisk::mount(&site.path("T"), 2)?;
    for value in ["1", "2", "3", "4"] {
        site.back_up(value).await?;
    }
    for keep in [3, 2, 1] {
        if keep == 1 {
            fs::remove_file(site.path("T/reserve"))?;
        }
        ensure!(fs::write(site.path(&format!("T/filler{keep}")), vec![0; 2 << 20]).is_err());
        ensure!(
            site.json(&PRUNE.replace('1', &keep.to_string())).await?["chunks"].as_u64() > Some(0)
        );
        ensure!(site.states("").await? == vec!["complete"; keep].join(" "));
    }
    site.cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_backup_stops_before_overwrites_fill_the_disk() -> anyhow::Result<()> {
    const DATA_MIB: usize = 128;
    let arguments =
        ["--disk-reserve-bytes=128MiB", "--wal-bytes-max=64MiB"].map(str::to_owned).to_vec();
    let options = ClusterOptions {
        nodes: 1,
        partitions: 2,
        arguments,
        is_secure: false,
        ..ClusterOptions::default()
    };
    let site = Site::of(Cluster::start(options).await?)?;
    let (node, saved) = (site.cluster.node(0), site.path("saved"));
    let copy = |from: &std::path::Path, to| {
        std::process::Command::new("cp").arg("-aT").arg(from).arg(to).status()
    };
    node.kill()?;
    ensure!(copy(&node.data_dir, &saved)?.success());
    let _disk = SmallDisk::mount(&node.data_dir, DATA_MIB * 3 / 2 + 128 + 64)?;
    ensure!(copy(&saved, &node.data_dir)?.success());
    site.cluster.restart(0).await?;
    let overwrite = async |count: usize, pause| {
        for number in (0..DATA_MIB * 16).cycle().take(count) {
            let mut value = vec![0; 64 << 10];
            rand::rng().fill_bytes(&mut value);
            site.cluster
                .client()
                .put(format!("k{number}").as_bytes(), value.into(), &PutOptions::default())
                .await?;
            hold(Duration::from_millis(pause)).await;
        }
        anyhow::Ok(())
    };
    overwrite(DATA_MIB * 16, 0).await?;
    for (flags, code, advice) in [
        ("--instant", 7, "add disk space"),
        ("--per-partition --read-timeout 1s", 1, "low on space"),
    ] {
        tokio::select! {
            Err(error) = overwrite(usize::MAX, 2) => return Err(error),
            ended = site.kvctl(&format!("backup create T --bytes-per-second 1MiB {flags}")).exits(code, advice) => drop(ended?),
        }
    }
    site.run("backup create T --instant").await?;
    node.kill()
}
