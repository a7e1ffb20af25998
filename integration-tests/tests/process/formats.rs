//! Data directories of every earlier format version can be read. `scripts/format-fixtures` wrote
//! them; never edit them.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::ensure;
use futures_util::TryStreamExt;
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::plans::kvctl_ok;
use kvapi::{GetOptions, ScanOptions};
use tempfile::TempDir;

use crate::offline_backup::{backup, restored};

/// The commits with the format versions 1 to 5. Version 6 is the [pinned release](crate::pinned).
const COMMITS: [&str; 5] = ["da9d107", "005ca76", "14bf45d", "dab677f", "5a89390"];
/// The first release. It hashed keys with braces differently.
const FIRST_HASH: &str = "e817817";

pub fn unpack(commit: &str) -> anyhow::Result<(TempDir, Vec<PathBuf>)> {
    let archive =
        Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("fixtures/formats/{commit}.tar.xz"));
    let directory = tempfile::tempdir()?;
    let output =
        Command::new("tar").arg("-xJf").arg(archive).arg("-C").arg(directory.path()).output()?;
    ensure!(output.status.success(), "{output:?}");
    let nodes = ["n1", "n2", "n3"].map(|name| directory.path().join(name)).into();
    Ok((directory, nodes))
}

/// Returns a stopped cluster with these data directories.
pub async fn install(nodes: &[PathBuf]) -> anyhow::Result<Cluster> {
    let cluster =
        Cluster::start_without_bootstrap(ClusterOptions { is_secure: false, ..Default::default() })
            .await?;
    for (node, directory) in cluster.nodes().iter().zip(nodes) {
        node.kill()?;
        fs::remove_dir_all(&node.data_dir)?;
        fs::rename(directory, &node.data_dir)?;
    }
    Ok(cluster)
}

/// Checks that the cluster has exactly the fixture's keys, each in the partition where a get looks
/// for it.
async fn check(cluster: &Cluster, fixture: &TempDir) -> anyhow::Result<()> {
    let expected: BTreeMap<String, String> =
        serde_json::from_slice(&fs::read(fixture.path().join("expected.json"))?)?;
    let listed: Vec<_> = cluster.client().scan(ScanOptions::default()).try_collect().await?;
    ensure!(listed.len() == expected.len(), "{} keys, not {}", listed.len(), expected.len());
    for (key, value) in expected {
        let found = cluster.client().get(key.as_bytes(), GetOptions::default()).await?.into_value();
        ensure!(
            found.as_ref().is_some_and(|it| it.bytes == value && it.content_type == "text/plain"),
            "{key} is {found:?}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_release_is_migrated_by_the_command_that_its_rejection_names()
-> anyhow::Result<()> {
    let (fixture, nodes) = unpack(FIRST_HASH)?;
    let old = install(&nodes).await?;
    old.node(0).start()?;
    let status = old.node(0).wait_exit(READY_DEADLINE).await?;
    ensure!(status.code() == Some(14) && old.node(0).log().contains("kvnode backup"), "{status}");
    let directories: Vec<_> = old.nodes().iter().map(|node| node.data_dir.clone()).collect();
    let cluster = restored(&backup(&directories, &[])?).await?;
    check(&cluster, &fixture).await?;
    cluster.finish().and(old.finish())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_later_format_is_backed_up_offline_and_also_starts_and_upgrades() -> anyhow::Result<()>
{
    for commit in COMMITS {
        println!("format of {commit}");
        let (fixture, nodes) = unpack(commit)?;
        let cluster = restored(&backup(&nodes, &[])?).await?;
        check(&cluster, &fixture).await?;
        cluster.finish()?;

        let cluster = install(&nodes).await?;
        cluster.nodes().iter().try_for_each(|node| node.start())?;
        cluster.wait_ready().await?;
        integration_tests::plans::wait_check(&cluster, READY_DEADLINE).await?;
        kvctl_ok(&cluster, &["upgrade", "finish", "--yes"]).await?;
        check(&cluster, &fixture).await?;
        cluster.finish()?;
    }
    Ok(())
}
