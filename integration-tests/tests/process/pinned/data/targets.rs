//! A release's paged backup and its encrypted recovery points can still be restored.

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions};
use integration_tests::plans::kvctl_ok;
use serde::Deserialize;

use super::{Fixture, Key, Release, Versions, check_keys};
use crate::clock::now_ms;

#[derive(Deserialize)]
pub(super) struct RecoveryPoint {
    /// In RFC 3339, so that it selects the same point however old the fixture is.
    time: String,
    /// All keys of the cluster at that time.
    keys: Vec<Key>,
}

/// Verifies and restores the backup whose manifest has pages.
pub(in crate::pinned) async fn check_paged_backup(release: Release) -> anyhow::Result<()> {
    let fixture = Fixture::unpack(release)?;
    check_target(&[&fixture.path("paged")], &[], &fixture.expected.keys).await
}

/// Verifies the encrypted target, and restores each of its recovery points.
pub(in crate::pinned) async fn check_recovery_points(release: Release) -> anyhow::Result<()> {
    let fixture = Fixture::unpack(release)?;
    let points = &fixture.expected.recovery_points;
    ensure!(!points.is_empty(), "the fixture has no recovery points");

    let directory = fixture.path("encrypted");
    let key_file = fixture.path("encrypted.key");
    let target = [directory.as_str(), "--key-file", key_file.as_str()];

    for RecoveryPoint { time, keys } in points {
        let checked = check_target(&target, &["--at", time], keys).await;
        checked.with_context(|| format!("the recovery point at {time}"))?;
    }
    Ok(())
}

/// Verifies a target and restores it into a new cluster, which must then have exactly these keys.
async fn check_target(target: &[&str], restore_flags: &[&str], keys: &[Key]) -> anyhow::Result<()> {
    let options =
        ClusterOptions { nodes: 1, partitions: 4, is_secure: false, ..Default::default() };
    let cluster = Cluster::start(options).await?;

    kvctl_ok(&cluster, &[&["backup", "verify"], target].concat()).await?;
    kvctl_ok(&cluster, &[&["restore"], target, restore_flags].concat()).await?;

    check_keys(&cluster, keys, now_ms()?, Versions::Higher).await?;
    cluster.finish()
}
