//! Builds snapshots when a follower needs one, and keeps them while a transfer may use them.
//!
//! A snapshot can serve every follower in its configuration. It survives a leader change, but not a
//! restart of the process. An unused snapshot is dropped, because it prevents the store from
//! reclaiming space.

use std::time::Duration;

use bytes::Bytes;
use raft::eraftpb::{Snapshot, SnapshotMetadata};
use raft::{Progress, ProgressState};
use serde::{Deserialize, Serialize};

use crate::cluster::ClusterState;
use crate::codec::{self, Since};
use crate::configuration::Configuration;
use crate::event::Effect;
use crate::group::apply::machine::{MachineKind, StateMachine};
use crate::group::raft_group::RaftGroup;
use crate::group::turn::Turn;
use crate::ids::{GroupId, LogIndex, LogPosition};
use crate::log_summary::TermRange;
use crate::settings::Settings;
use crate::snapshot::{BuiltSnapshot, SnapshotManifest};
use crate::time::Time;

/// An unused snapshot is dropped after this many times `snapshot_stall`. If no transfer of it
/// can resume, one `snapshot_stall` is enough.
pub(super) const OFFER_STALLS_MAX: u32 = 6;

/// A new leader waits this many Raft ticks for progress reports before it builds a snapshot.
const REPORT_WAIT_TICKS: u32 = 3;

/// The maximum number of snapshots per group. A follower that was added after a snapshot needs a
/// newer one, but each snapshot pins overwritten values on disk.
const OFFERS_MAX: usize = 3;

/// The payload of group 0's snapshot. The state is small enough to travel in the Raft message.
#[derive(Serialize, Deserialize)]
pub(crate) struct ClusterSnapshot {
    pub state: ClusterState,
    pub configuration: Configuration,
    #[serde(with = "Since::<8>")]
    pub term_ranges: Vec<TermRange>,
}

/// The snapshots that a replica offers, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Offers {
    building: bool,
    /// Whether the data of the build in progress has been distrusted or replaced since it began.
    is_build_obsolete: bool,
    /// The number of consecutive failed builds. The next build waits until `build_not_before`.
    build_failures: u32,
    build_not_before: Time,
    /// When this replica became leader, as of the last tick.
    leader_since: Option<Time>,
    offered: Vec<Offer>,
    /// When group 0's snapshot was last built. That snapshot exists only in memory.
    cluster_built_at: Time,
}

#[derive(Debug)]
struct Offer {
    manifest: SnapshotManifest,
    snapshot: Snapshot,
    /// When the snapshot was last used. `None` once its transfer is complete.
    last_used: Option<Time>,
    /// Whether an interrupted transfer may still need the snapshot.
    may_resume: bool,
}

impl Offers {
    /// Records whether this replica leads. Called periodically.
    pub fn note_role(&mut self, is_leader: bool, now: Time) {
        self.leader_since = is_leader.then(|| self.leader_since.unwrap_or(now));
    }

    /// Returns whether followers have had time to report their downloads to this new leader.
    /// Waiting for the reports avoids an expensive build that no follower needs.
    fn has_waited_for_reports<R>(&self, turn: &Turn<'_, R>) -> bool {
        self.leader_since.is_some_and(|since| {
            turn.now.since(since) >= turn.settings.raft_tick() * REPORT_WAIT_TICKS
        })
    }
}

impl Offer {
    fn index(&self) -> LogIndex {
        LogIndex(self.snapshot.get_metadata().index)
    }

    fn has_expired(&self, now: Time, settings: &Settings) -> bool {
        let stalls = if self.may_resume { OFFER_STALLS_MAX } else { 1 };
        let unused_max = settings.scaled(settings.snapshot_stall) * stalls;
        self.last_used.is_none_or(|last_used| now.since(last_used) >= unused_max)
    }
}

impl Offers {
    /// Starts to build a snapshot if raft-rs has requested one.
    pub fn build_snapshot_if_requested<R>(
        &mut self,
        raft: &mut RaftGroup,
        machine: &StateMachine,
        turn: &mut Turn<'_, R>,
    ) {
        if !raft.log().take_wanted_snapshot()
            || self.building
            || raft.is_damaged()
            || turn.now < self.build_not_before
            || !self.has_waited_for_reports(turn)
        {
            return;
        }

        match &machine.kind {
            MachineKind::Cluster(Some(state)) => {
                let data = codec::encode(&ClusterSnapshot {
                    state: ClusterState::clone(state),
                    configuration: raft.configuration().clone(),
                    term_ranges: raft.log().record.term_ranges.clone(),
                });
                let position = raft.log().progress.applied;
                let snapshot = to_raft(position, raft.configuration(), data.into());
                self.cluster_built_at = turn.now;
                raft.raw.mut_store().offer_snapshots(vec![snapshot]);
            }
            MachineKind::Cluster(None) => {}
            MachineKind::Partition { .. } => {
                self.building = true;
                turn.effects.push(Effect::BuildSnapshot { group: raft.group });
            }
        }
    }

    /// Offers a newly built snapshot to the followers that need it. Backs off if the build failed.
    pub fn built<R>(
        &mut self,
        raft: &mut RaftGroup,
        built: Option<BuiltSnapshot>,
        wanted: &[LogIndex],
        turn: &mut Turn<'_, R>,
    ) {
        self.building = false;
        let is_obsolete = std::mem::take(&mut self.is_build_obsolete);
        let Some(built) = built else {
            let backoff = retry_backoff(self.build_failures, turn.settings);
            self.build_failures = self.build_failures.saturating_add(1);
            self.build_not_before = turn.now + backoff;
            return;
        };
        if is_obsolete {
            turn.effects.push(Effect::DropSnapshot {
                group: raft.group,
                manifest: Box::new(built.manifest),
            });
            return;
        }

        self.build_failures = 0;
        self.add(raft, built, turn.now);
        self.tick(raft, wanted, turn);
        send_to_followers(raft);
    }

    fn add(&mut self, raft: &mut RaftGroup, built: BuiltSnapshot, now: Time) {
        let BuiltSnapshot { position, manifest } = built;
        let data = codec::encode(&manifest);
        let snapshot = to_raft(position, &manifest.configuration, data.into());
        self.offered.push(Offer { manifest, snapshot, last_used: Some(now), may_resume: false });
        self.publish(raft);
    }

    fn publish(&self, raft: &mut RaftGroup) {
        let snapshots = self.offered.iter().map(|offer| offer.snapshot.clone());
        let snapshots = snapshots.collect();
        raft.raw.mut_store().offer_snapshots(snapshots);
    }

    /// Drops all snapshots, including one that is being built.
    pub fn drop_all<R>(&mut self, raft: &mut RaftGroup, turn: &mut Turn<'_, R>) {
        self.is_build_obsolete = self.building;
        self.drop_unless(raft, |_| false, turn);
    }

    /// Drops the snapshot at `index`, because a receiver found it damaged or missing.
    pub fn drop_at<R>(&mut self, raft: &mut RaftGroup, index: LogIndex, turn: &mut Turn<'_, R>) {
        self.drop_unless(raft, |offer| offer.index() != index, turn);
    }

    fn drop_unless<R>(
        &mut self,
        raft: &mut RaftGroup,
        keep: impl Fn(&Offer) -> bool,
        turn: &mut Turn<'_, R>,
    ) {
        let offered = &mut self.offered;
        let before = offered.len();
        for offer in offered.extract_if(.., |offer| !keep(offer)) {
            let manifest = offer.manifest;
            turn.effects
                .push(Effect::DropSnapshot { group: raft.group, manifest: Box::new(manifest) });
        }
        if self.offered.len() != before {
            self.publish(raft);
        }
    }

    /// Records that the snapshot at `index` is in use.
    pub fn note_used(&mut self, index: LogIndex, now: Time) {
        self.set_used(index, Some(now));
    }

    /// Records that a replica has a part of the snapshot at `index`. A late report does not revive a
    /// snapshot that was released.
    pub fn note_awaited(&mut self, index: LogIndex, now: Time) {
        if self.offered.iter().any(|it| it.index() == index && it.last_used.is_some()) {
            self.note_used(index, now);
        }
    }

    /// Records that a replica is done with the snapshot at `index`. The snapshot is dropped unless
    /// another transfer needs it.
    pub fn release(&mut self, index: LogIndex) {
        self.set_used(index, None);
    }

    /// Handles the start of a scrub, which shows that no voter needs a snapshot. A former leader has no
    /// other way to learn that its transfers have ended.
    pub fn note_scrub(&mut self, raft: &RaftGroup) {
        if raft.configuration().learners.is_empty() {
            self.offered.iter_mut().for_each(|offer| offer.may_resume = false);
        }
    }

    fn set_used(&mut self, index: LogIndex, last_used: Option<Time>) {
        for offer in self.offered.iter_mut().filter(|offer| offer.index() == index) {
            offer.last_used = last_used;
            offer.may_resume = true;
        }
    }

    /// Returns whether no snapshot is on offer or being built.
    pub fn is_idle(&self) -> bool {
        self.offered.is_empty() && !self.building
    }

    /// Returns the size in bytes of the snapshot at `index`.
    pub fn bytes_at(&self, index: LogIndex) -> Option<u64> {
        let offered = &self.offered;
        offered.iter().find(|offer| offer.index() == index).map(|offer| offer.manifest.bytes)
    }

    /// Drops the snapshots that are unused, that no follower lacks, that are older than the start
    /// of the log, or that exceed `OFFERS_MAX`. The `wanted` snapshots count as used.
    pub fn tick<R>(&mut self, raft: &mut RaftGroup, wanted: &[LogIndex], turn: &mut Turn<'_, R>) {
        if self.offered.is_empty() && raft.group != GroupId::CLUSTER {
            return;
        }
        let Turn { now, settings, .. } = *turn;
        for &index in wanted {
            self.note_used(index, now);
        }
        let truncated = raft.log().record.truncated.index;
        // A transfer can start and end between two ticks, and then nothing releases its snapshot.
        let is_settled = raft.is_leader() && wanted.is_empty() && !raft.is_sending_snapshot();
        let replicated = if is_settled { raft.fully_replicated_index() } else { LogIndex(0) };
        let offered = &self.offered;
        let excess = offered.len().saturating_sub(OFFERS_MAX);
        let oldest_kept = offered.get(excess).map_or(LogIndex(0), Offer::index);
        self.drop_unless(
            raft,
            |offer| {
                !offer.has_expired(now, settings)
                    && offer.index() > replicated
                    && offer.index() >= truncated
                    && offer.index() >= oldest_kept
            },
            turn,
        );
        // Keep group 0's snapshot for a while. It is sent on the follower's next response, which is
        // more than a tick away.
        let built_at = self.cluster_built_at;
        if raft.group == GroupId::CLUSTER && now.since(built_at) >= turn.settings.snapshot_stall {
            raft.raw.mut_store().offer_snapshots(Vec::new());
        }
    }
}

/// Makes raft-rs retry the followers whose next entry was truncated. Otherwise it would wait for
/// their next heartbeat response.
fn send_to_followers(raft: &mut RaftGroup) {
    if !raft.is_leader() {
        return;
    }
    let first = raft.log().record.truncated.index.next().get();
    let inner = &mut raft.raw.raft;
    let is_behind = |it: &Progress| it.state == ProgressState::Probe && it.next_idx < first;
    let progress = inner.prs().iter().filter(|(id, it)| **id != inner.id && is_behind(it));
    let behind: Vec<u64> = progress.map(|(id, _)| *id).collect();
    behind.into_iter().for_each(|id| inner.send_append(id));
}

fn to_raft(position: LogPosition, configuration: &Configuration, data: Bytes) -> Snapshot {
    let mut metadata = SnapshotMetadata {
        index: position.index.get(),
        term: position.term.get(),
        ..SnapshotMetadata::default()
    };
    metadata.set_conf_state(configuration.to_conf_state());
    let mut snapshot = Snapshot { data, ..Snapshot::default() };
    snapshot.set_metadata(metadata);
    snapshot
}

/// Returns the backoff after a failure, given the number of earlier consecutive `failures`.
pub(super) fn retry_backoff(failures: u32, settings: &Settings) -> Duration {
    /// Large enough to reach any sensible limit, and small enough not to overflow.
    const DOUBLINGS_MAX: u32 = 16;
    let backoff = settings.snapshot_retry_min * (1 << failures.min(DOUBLINGS_MAX));
    backoff.min(settings.snapshot_retry_max)
}

/// Decodes and validates a group 0 snapshot from the network.
pub(crate) fn decode_cluster_snapshot(data: &[u8]) -> Option<ClusterSnapshot> {
    codec::decode::<ClusterSnapshot>(data).ok().filter(|decoded| decoded.state.check().is_ok())
}
