//! Upgrades from each release. Until the operator finishes the upgrade, nodes of that release may
//! still run, so no node may send a message that they cannot decode.

use kvcore::cluster::{ClusterCommand, ClusterState};
use kvcore::message::PeerMessage;
use kvcore::{Level, codec};
use protobuf::Message as _;
use raft::eraftpb::{ConfChangeV2, Entry, EntryType, Message};
use serde::Serialize;

use super::profile::PROFILES;
use super::report::Violation;
use super::world::World;

/// The newest feature level of each release.
pub const RELEASED_LEVELS: [Level; 7] = [
    Level::INITIAL,
    Level::OVERLAPPING_PLAN_RECOVERY,
    Level::SHARDS,
    Level::TRANSACTIONS,
    Level::WOUND_WAIT,
    Level::OVERLOAD_CAUSES,
    Level::TIMELINES,
];

/// Returns the level at which a seed's cluster starts. Every other run of a profile is an upgrade,
/// from each release with an older level in turn.
pub(super) fn initial_level(seed: u64) -> Level {
    let run = seed / PROFILES;
    let older = RELEASED_LEVELS.partition_point(|level| *level < Level::NEWEST);
    match run % 2 {
        0 => Level::NEWEST,
        _ => RELEASED_LEVELS[(run / 2 % older as u64) as usize],
    }
}

impl World {
    /// Returns the highest level whose features clients may use.
    pub(super) fn usable_level(&self) -> Level {
        if self.is_upgraded { Level::NEWEST } else { self.setup.level }
    }

    /// Finishes the upgrade, which declares that all nodes run the new binary.
    pub(super) fn finish_upgrade(&mut self, leader: usize, view: &ClusterState) {
        if view.level == Level::NEWEST {
            return;
        }
        self.is_upgraded = true;
        self.counters.upgrades_finished += 1;
        let supported_by = view.nodes.keys().copied().collect();
        self.send_command(leader, ClusterCommand::RaiseLevel { to: Level::NEWEST, supported_by });
    }

    /// Checks that no message exceeds the cluster's initial level before the upgrade is finished.
    pub(super) fn check_message_level(
        &self,
        from: usize,
        message: &PeerMessage,
    ) -> Result<(), Violation> {
        if self.is_upgraded || level_of(message) <= self.setup.level.get() {
            return Ok(());
        }
        let details = format!("n{from} sends what an older program cannot read: {message:?}");
        Err(Violation::new("levels", details))
    }
}

/// Returns the highest level of any value in a message.
fn level_of(message: &PeerMessage) -> u8 {
    fn of<T: Serialize>(value: &T) -> u8 {
        first_byte(&codec::encode(value))
    }
    match message {
        PeerMessage::Raft { group: _, message } => level_of_raft(message),
        PeerMessage::Heartbeat(heartbeat) => of(heartbeat),
        PeerMessage::View(state) => of(state.as_ref()),
        PeerMessage::ViewRequest { known } => of(known),
        PeerMessage::ViewChanges { .. }
        | PeerMessage::GroupHeartbeats { .. }
        | PeerMessage::GroupHeartbeatResponses { .. } => Level::BATCHED_HEARTBEATS.get(),
        PeerMessage::LogSummaryRequest { .. } | PeerMessage::LogSummary { .. } => {
            Level::LOG_COMPARISON.get()
        }
        PeerMessage::SleepHeartbeat(beat) => of(beat).max(Level::SLEEPING_PARTITIONS.get()),
        PeerMessage::SleepResponse(response) => of(response).max(Level::SLEEPING_PARTITIONS.get()),
        PeerMessage::SnapshotFailed { group, replica, reason } => of(&(group, replica, reason)),
        PeerMessage::ReceivingSnapshot { group, replica, progress } => {
            of(&(group, replica, progress))
        }
        PeerMessage::Report(reports) => of(reports),
        PeerMessage::Digest { group, replica, index, digest, origin } => {
            of(&(group, replica, index, digest, origin))
        }
        PeerMessage::DigestQuery { .. } | PeerMessage::DigestGone { .. } => {
            Level::RESUMED_COMPARISONS.get()
        }
        PeerMessage::ComparisonRequest { .. } => Level::DAMAGE_REPORTS.get(),
        PeerMessage::ReplicaQuery { query, .. } => of(query).max(Level::MERGED_REBUILDS.get()),
        PeerMessage::ReplicaState { state, .. } => of(state).max(Level::MERGED_REBUILDS.get()),
        PeerMessage::InstallationRequest { .. } | PeerMessage::Installation { .. } => {
            Level::FAILURE_ISOLATION.get()
        }
        PeerMessage::Destroy { group, replica, index } => of(&(group, replica, index)),
        PeerMessage::Destroyed { group, replica } | PeerMessage::Orphan { group, replica } => {
            of(&(group, replica))
        }
    }
}

fn level_of_raft(message: &Message) -> u8 {
    let entries = message.get_entries().iter().map(level_of_entry).max().unwrap_or(0);
    entries.max(first_byte(&message.get_snapshot().data))
}

fn level_of_entry(entry: &Entry) -> u8 {
    match entry.get_entry_type() {
        EntryType::EntryNormal if !entry.context.is_empty() => Level::FENCING.get(),
        EntryType::EntryNormal => first_byte(&entry.data),
        EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
            let mut change = ConfChangeV2::default();
            change.merge_from_bytes(&entry.data).expect("raft-rs wrote it");
            first_byte(&change.context)
        }
    }
}

/// Returns the level of an encoded value, which is its first byte.
fn first_byte(value: &[u8]) -> u8 {
    value.first().copied().unwrap_or(0)
}
