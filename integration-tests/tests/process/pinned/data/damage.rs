//! A release's repairs of damaged disks stay in effect.

use std::path::PathBuf;

use anyhow::{Context, ensure};
use integration_tests::cluster::READY_DEADLINE;
use integration_tests::plans::kvctl_ok;
use integration_tests::wait::wait_for;
use integration_tests::wire::{Request, Wire};
use placement::PartitionId;
use serde::Deserialize;
use storage::StoppedStore;

use super::{Fixture, Key, Release, Versions, finish_join, send, wire_to};
use crate::clock::Clock;
use crate::mistakes::operator::eventually;

/// The node whose replica was rebuilt.
const REBUILT_ON: usize = 1;

/// A replica that n2 has rebuilt while n3 was down.
#[derive(Deserialize)]
pub(super) struct Rebuilt {
    partition: PartitionId,
    /// A key of the damaged block.
    key: Key,
}

/// The keys of a block that was damaged on all replicas.
#[derive(Deserialize)]
pub(super) struct Discard {
    partition: PartitionId,
    keys_b64: Vec<String>,
}

/// Checks that the rebuilt replica awaits a comparison. It must serve the damaged key, and equal the
/// other replicas after the upgrade.
pub(in crate::pinned) async fn check_rebuilt(release: Release) -> anyhow::Result<()> {
    let fixture = Fixture::unpack(release)?;
    let Rebuilt { partition, key } =
        fixture.expected.rebuilt.as_ref().context("the fixture has no rebuilt replica")?;

    let (record, _) =
        fixture.open("n2")?.replicas.remove(partition).context("n2 has no replica")?;
    ensure!(record.needs_comparison && record.copied_from.is_some(), "{record:?}");

    let clock = Clock::build()?;
    let cluster = fixture.resume(&clock).await?;
    kvctl_ok(&cluster, &["upgrade", "finish", "--yes"]).await?;

    // The join may move this replica, so it is read first.
    let mut wire = Wire::new(cluster.node(REBUILT_ON).client_address());
    let request = Request::get(format!("/v1/kv64/{}?consistency=stale", key.key_b64));
    let reply = wait_for("n2 to serve the key", READY_DEADLINE, async || {
        let reply = send(&mut wire, &request).await.map_err(|error| format!("{error:#}"))?;
        let is_local = reply.header("kv-served-by") == Some("n2");
        if is_local { Ok(reply) } else { Err(reply.to_string()) }
    })
    .await?;
    key.check(&reply, Versions::Same)?;

    finish_join(&cluster).await?;
    eventually(&cluster, "scrub", 0, "identical").await?;
    cluster.finish()
}

/// Checks that the partition's replicas count the discard before and after the upgrade, and that its
/// keys stay absent.
pub(in crate::pinned) async fn check_discard(release: Release) -> anyhow::Result<()> {
    let fixture = Fixture::unpack(release)?;
    let discard = fixture.expected.discard.as_ref().context("the fixture has no discard")?;
    ensure!(!discard.keys_b64.is_empty(), "the fixture has lost no key");
    check_counted(&fixture.data_directories(), discard.partition)?;

    let clock = Clock::build()?;
    let cluster = fixture.resume(&clock).await?;
    finish_join(&cluster).await?;
    kvctl_ok(&cluster, &["upgrade", "finish", "--yes"]).await?;
    eventually(&cluster, "scrub", 0, "identical").await?;

    let mut wire = wire_to(&cluster)?;
    for key in &discard.keys_b64 {
        let reply = send(&mut wire, &Request::get(format!("/v1/kv64/{key}"))).await?;
        ensure!(reply.status == 404, "{key} has returned: {reply}");
    }

    cluster.nodes().iter().try_for_each(|node| node.kill())?;
    let directories: Vec<_> = cluster.nodes().iter().map(|node| node.data_dir.clone()).collect();
    check_counted(&directories, discard.partition)?;
    cluster.finish()
}

/// Checks that three replicas of a partition count one discard.
fn check_counted(directories: &[PathBuf], partition: PartitionId) -> anyhow::Result<()> {
    let mut counts = Vec::new();
    for directory in directories {
        let store = StoppedStore::open(directory)?;
        counts.extend(store.replicas.get(&partition).map(|(_, progress)| progress.state.discards));
    }

    // A learner that has no snapshot yet counts none.
    let counting = counts.iter().filter(|count| **count == 1).count();
    ensure!(counting >= 3, "the replicas count {counts:?} discards");
    Ok(())
}
