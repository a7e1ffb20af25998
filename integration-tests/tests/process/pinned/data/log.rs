//! The patches, series and bounded increments in a release's Raft logs still apply to the same state.

use anyhow::{Context, ensure};
use integration_tests::cluster::READY_DEADLINE;
use integration_tests::plans::kvctl_ok;
use integration_tests::wait::wait_for;
use integration_tests::wire::{Request, Wire};
use kvapi::paths::encode_key64;
use kvcore::partition::{Action, Command, EntryPayload};
use raft::eraftpb::EntryType;
use storage::{StoppedStore, WalScope};

use super::{Fixture, Release, Versions, finish_join, send};
use crate::clock::Clock;

/// The node that was killed before the last writes, so that only the log can bring them to it.
const BEHIND: usize = 2;

/// Checks that n3 lacks a hash patch and a series that n1 has in its log. Once n3 has applied them,
/// it must have the values that the release computed.
pub(in crate::pinned) async fn check_missed_entries(release: Release) -> anyhow::Result<()> {
    let fixture = Fixture::unpack(release)?;
    let keys = &fixture.expected.keys_in_log;

    let missed = missed_commands(&fixture.open("n1")?, &fixture.open("n3")?)?;
    let mut writes = missed.iter().flat_map(Command::writes);
    ensure!(writes.any(|it| matches!(it.action, Action::Patch { .. })), "no log has a patch");
    ensure!(missed.iter().any(Command::is_multi_key_series), "no log has a series");
    ensure!(!keys.is_empty(), "the fixture does not list the keys in its logs");

    let clock = Clock::build()?;
    let cluster = fixture.resume(&clock).await?;
    let mut wire = Wire::new(cluster.node(BEHIND).client_address());

    for key in keys {
        let request = Request::get(format!("/v1/kv64/{}?consistency=stale", key.key_b64));
        let mut check_own_replica = async || {
            let reply = send(&mut wire, &request).await?;
            ensure!(reply.header("kv-served-by") == Some("n3"), "{reply}");
            key.check(&reply, Versions::Same).with_context(|| request.path.clone())
        };
        wait_for("n3 to apply the log", READY_DEADLINE, async || {
            check_own_replica().await.map_err(|error| format!("{error:#}"))
        })
        .await?;
    }

    finish_join(&cluster).await?;
    kvctl_ok(&cluster, &["scrub"]).await?;
    cluster.finish()
}

/// Checks that n3 lacks a bounded increment that succeeds and another that is out of bounds.
/// [`check_missed_entries`] checks the value that n3 computes from them.
pub(in crate::pinned) fn check_bounded_increments(release: Release) -> anyhow::Result<()> {
    let fixture = Fixture::unpack(release)?;

    let missed = missed_commands(&fixture.open("n1")?, &fixture.open("n3")?)?;
    let bounded = missed.iter().flat_map(Command::writes).filter(|it| it.is_bounded()).count();
    ensure!(bounded == 2, "the logs have {bounded} bounded increments");

    // The counter was 5, and each increment subtracts 3.
    let stock = encode_key64(b"bounded/stock");
    let stock = fixture.expected.keys_in_log.iter().find(|key| key.key_b64 == stock);
    ensure!(stock.context("the fixture has no counter")?.value_b64 == encode_key64(b"2"));
    Ok(())
}

/// Returns the commands in the logs of `ahead` that `behind` has not applied.
fn missed_commands(ahead: &StoppedStore, behind: &StoppedStore) -> anyhow::Result<Vec<Command>> {
    let mut commands = Vec::new();
    for (partition, (_, progress)) in &behind.replicas {
        let applied = progress.applied.index;
        let mut entries = Vec::new();
        ahead.entries_after(*partition, applied, WalScope::All, |entry| entries.push(entry))?;
        let is_next = entries.first().is_none_or(|entry| entry.index == applied.next().get());
        ensure!(is_next, "partition {partition} needs a snapshot");

        for entry in entries {
            if entry.get_entry_type() == EntryType::EntryNormal && !entry.data.is_empty() {
                commands.extend(EntryPayload::decode(&entry.data)?.commands);
            }
        }
    }
    Ok(commands)
}
