//! The messages that cores exchange between nodes.

use std::sync::Arc;

use migration::{Installation, Observed};
use placement::NodeId;
use placement::{Epoch, PartitionId};
use raft::eraftpb::{Entry, Message, MessageType};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::clocks::ClockSample;
use crate::cluster::{ClusterState, ViewChange};
use crate::codec::Since;
use crate::flow::Load;
use crate::flow::log_space::LogPressure;
use crate::health::HealthReport;
use crate::ids::{Generation, GroupId, LogIndex, ReplicaId, Revision, Term, Version};
use crate::log_summary::LogSummary;
use crate::partition::PartitionDigest;
use crate::rebuild::{ReplicaState, SurveyQuery};
use crate::shards::{ShardId, Shards};
use crate::time::Time;

/// A message from one node's core to another's. The enclosing frame carries the cluster ID, the
/// sender and the sender's epoch.
#[derive(Clone, Debug)]
pub enum PeerMessage {
    /// A Raft message. Its `from` and `to` fields are replica IDs.
    Raft { group: GroupId, message: Message },
    /// The sender's node heartbeat.
    Heartbeat(NodeHeartbeat),
    /// The coalesced Raft heartbeats of idle groups that the sender leads.
    GroupHeartbeats {
        /// The send time, on the sender's clock.
        sent: Time,
        heartbeats: Vec<GroupHeartbeat>,
    },
    /// The responses to `GroupHeartbeats`.
    GroupHeartbeatResponses {
        /// The send time, on the sender's clock.
        sent: Time,
        responses: Vec<GroupHeartbeat>,
    },
    /// A newer view of the cluster state.
    View(Arc<ClusterState>),
    /// The delta from the receiver's view to a newer view.
    ViewChanges {
        /// The changes, in order.
        changes: Vec<ViewChange>,
        /// The checksum of the resulting state.
        checksum: u64,
    },
    /// A request for a view that is newer than the sender's.
    ViewRequest {
        /// Revision of the sender's view.
        known: Revision,
    },
    /// A replica failed to receive the snapshot that it was offered.
    SnapshotFailed {
        group: GroupId,
        /// The receiving replica.
        replica: ReplicaId,
        reason: TransferFailure,
    },
    /// The state of groups that the sender leads, for group 0's leader.
    Report(Vec<GroupReport>),
    /// A replica's digest, for the leader that requested it.
    Digest {
        group: GroupId,
        replica: ReplicaId,
        /// The applied index at which the digest was computed.
        index: LogIndex,
        /// `None` if the data is unreadable.
        digest: Option<Box<PartitionDigest>>,
        origin: DigestOrigin,
    },
    /// A request to destroy one of the receiver's replicas, which a committed configuration change
    /// has removed.
    Destroy {
        group: GroupId,
        replica: ReplicaId,
        /// The index of the configuration that proves the removal.
        index: LogIndex,
    },
    /// The response to `Destroy`: the replica is tombstoned, and its data is destroyed or never
    /// existed.
    Destroyed { group: GroupId, replica: ReplicaId },
    /// A query whether a replica was removed. The sender holds the replica, but its view does not
    /// include it.
    Orphan { group: GroupId, replica: ReplicaId },
    /// A keepalive to the leader from a replica that is receiving a snapshot, or waiting for its
    /// transfer budget. Sent when the transfer starts, and periodically until it ends. A source that
    /// has lost its leadership gets it too.
    ReceivingSnapshot {
        group: GroupId,
        /// The receiving replica.
        replica: ReplicaId,
        progress: TransferProgress,
    },
    /// A replica's request for its leader's log summary.
    LogSummaryRequest { group: GroupId, from: ReplicaId },
    /// A leader's log summary.
    LogSummary {
        group: GroupId,
        /// The leader's replica.
        from: ReplicaId,
        /// The receiver's replica.
        to: ReplicaId,
        log_summary: LogSummary,
    },
    /// One heartbeat for all sleeping groups that the sender leads and the receiver follows.
    SleepHeartbeat(SleepHeartbeat),
    /// The response to `SleepHeartbeat`.
    SleepResponse(SleepResponse),
    /// A leader's request for the generation and applied index of the receiver's replica.
    InstallationRequest { group: GroupId },
    /// The response to `InstallationRequest`.
    Installation { group: GroupId, installation: Installation },
    /// A query about the digest at `index`. A leader asks for a follower's digest, and a follower
    /// asks whether its own is still wanted.
    DigestQuery { group: GroupId, index: LogIndex },
    /// The response to `DigestQuery` if the sender neither has nor computes the digest at `index`.
    DigestGone {
        group: GroupId,
        /// The sender's replica.
        replica: ReplicaId,
        index: LogIndex,
    },
    /// A voter's request that its leader compare the replicas.
    ComparisonRequest { group: GroupId },
    /// A damaged replica's request for [`PeerMessage::ReplicaState`].
    ReplicaQuery { group: GroupId, query: SurveyQuery },
    /// What the sender's replica can contribute to a rebuild.
    ReplicaState { group: GroupId, state: Box<ReplicaState> },
}

/// The data from which a digest was computed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DigestOrigin {
    #[serde(with = "Since::<14>")]
    pub generation: Option<Generation>,
    /// See [`crate::storage::ReplicaRecord::copied_from`].
    #[serde(with = "Since::<18>")]
    pub copied_from: Option<NodeId>,
    /// See [`crate::storage::ReplicaRecord::is_independent`].
    #[serde(with = "Since::<19>")]
    pub is_independent: bool,
    /// The last version that the replica has issued.
    #[serde(with = "Since::<19>")]
    pub version: Version,
}

/// When memory is short, appends larger than this are dropped before smaller appends.
pub const LARGE_APPEND_BYTES: usize = 64 << 10;

impl PeerMessage {
    /// Returns the Raft message if it carries commands for a partition. Such appends are dropped
    /// when memory is short.
    pub fn as_data_append(&mut self) -> Option<&mut Message> {
        let Self::Raft { group, message } = self else { return None };
        let has_data = message.entries.iter().any(|entry| !entry.data.is_empty());
        (has_data && *group != GroupId::CLUSTER).then_some(message)
    }
}

/// Returns the memory used by a message's entries.
#[must_use]
pub fn entries_memory(message: &Message) -> usize {
    message.entries.iter().map(|entry| size_of::<Entry>() + entry.data.len()).sum()
}

/// Removes the entries from an append, as if they had been lost. The follower still reports a gap
/// before them. A new leader's empty first entry is kept, because reads wait for it.
pub fn drop_entries(append: &mut Message) {
    let empty = append.entries.iter().take_while(|entry| entry.data.is_empty()).count();
    // Truncating the protobuf field in place would keep the entries allocated for reuse.
    let mut entries = append.take_entries().into_vec();
    entries.truncate(empty);
    entries.shrink_to_fit();
    append.set_entries(entries.into());
    append.commit = append.commit.min(append.index.saturating_add(empty as u64));
}

/// The heartbeat of the sleeping groups that two nodes share.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SleepHeartbeat {
    /// The send time, on the sender's clock.
    pub sent: Time,
    /// A time on the receiver's clock before which no other leader had committed anything in these
    /// groups.
    pub echoed: Time,
    /// The groups that have woken since the last heartbeat.
    pub woken: Vec<GroupId>,
    /// The groups that fall asleep with this message, each with its last heartbeat.
    pub asleep: Vec<GroupHeartbeat>,
    /// The checksum of the set of sleeping groups after these changes.
    pub checksum: u64,
    /// Whether a read waits for the response, which only nodes of 0.6.0 set. Otherwise the response is
    /// sent with the receiver's next heartbeats.
    pub is_urgent: bool,
    /// The shards that hold these groups.
    #[serde(with = "Since::<13>")]
    pub shards: ShardPair,
}

/// A shard that leads sleeping groups, and the shard of another node that follows them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardPair {
    pub leader: ShardId,
    pub follower: ShardId,
}

/// The response to a [`SleepHeartbeat`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SleepResponse {
    /// The send time, on the sender's clock.
    pub sent: Time,
    /// The `sent` time of the heartbeat that this message responds to.
    pub echoed: Time,
    /// The groups in the set that are awake on the sender. `None` if the checksum differs, in which
    /// case the whole set wakes.
    pub awake: Option<Vec<GroupId>>,
    /// Copied from the heartbeat.
    #[serde(with = "Since::<13>")]
    pub shards: ShardPair,
}

/// One group's Raft heartbeat or heartbeat response, in compact form.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupHeartbeat {
    pub group: GroupId,
    /// The sender's replica.
    pub from: ReplicaId,
    /// The receiver's replica.
    pub to: ReplicaId,
    /// The sender's term.
    pub term: Term,
    /// The sender's commit index. In a heartbeat, it is also the last index of the sender's log.
    pub commit: LogIndex,
    /// A time on the receiver's clock, echoed by the sender. See `group/read/freshness.rs`.
    pub echoed: Time,
}

/// The progress of a snapshot transfer, from any source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferProgress {
    /// The snapshot's index. The receiver needs the log from the next entry on.
    pub index: LogIndex,
    /// The bytes received, including those of earlier attempts.
    pub bytes_done: u64,
    /// The total size of all chunks.
    pub bytes_total: u64,
}

/// Why a snapshot transfer failed. Every failure is retried with backoff.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Error)]
pub enum TransferFailure {
    /// The receiver's disk guard found too little free space. Nothing was written.
    #[error("the receiver's disk is full")]
    DiskFull,
    /// A chunk failed its checksum in every attempt.
    #[error("chunk {chunk} was corrupt in every attempt")]
    CorruptChunk {
        /// The chunk's index, from 0.
        chunk: u32,
    },
    /// The source has dropped the snapshot, or the snapshot is corrupt on the source.
    #[error("the source no longer has the snapshot")]
    SnapshotMissing,
    /// The transfer was silent for too long, and was not waiting for its budget.
    #[error("the transfer timed out")]
    Stalled,
    /// The log outgrew its retention limit before the transfer finished.
    #[error("the log outgrew the {kept_bytes} bytes that are retained for the transfer")]
    LogOverrun {
        /// The bytes of log that were retained for the transfer.
        kept_bytes: u64,
    },
    /// The receiver's store or disk failed.
    #[error("the receiver's store failed: {0}")]
    Storage(String),
}

impl TransferFailure {
    /// The maximum length of the error message in a failure.
    pub const REASON_BYTES_MAX: usize = 256;

    /// Creates a `Storage` failure from the store's error message, truncated to the maximum length.
    #[must_use]
    pub fn storage(reason: impl Into<String>) -> Self {
        Self::Storage(reason.into()).bounded()
    }

    /// Truncates the error message to [`TransferFailure::REASON_BYTES_MAX`].
    #[must_use]
    pub fn bounded(mut self) -> Self {
        if let Self::Storage(reason) = &mut self {
            let end = (0..=Self::REASON_BYTES_MAX).rev().find(|at| reason.is_char_boundary(*at));
            reason.truncate(end.unwrap_or(0));
        }
        self
    }
}

/// A partition leader's report to group 0.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupReport {
    pub partition: PartitionId,
    /// The leader's term. A report from a later term supersedes this report.
    pub term: Term,
    pub observed: Observed,
}

/// The heartbeat that each node sends periodically to all other nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeHeartbeat {
    /// Revision of the sender's view.
    pub revision: Revision,
    /// Whether the sender's disk completed its last sync in time.
    pub disk_ok: bool,
    /// Epoch of the sender's view.
    pub epoch: Epoch,
    /// The state of the partitions that the sender leads.
    pub led: LedPartitions,
    /// Share of the requests that reached the sender by an outdated route, per mille.
    pub misrouted_per_mille: u32,
    #[serde(with = "Since::<2>")]
    pub free_space: FreeSpace,
    #[serde(with = "Since::<2>")]
    pub clock: ClockSample,
    /// How well the sender keeps up with writes.
    #[serde(with = "Since::<7>")]
    pub load: Load,
    /// Whether the sender has a replica of group 0 that cannot vote.
    #[serde(with = "Since::<8>")]
    pub is_voteless: bool,
    /// How many shards the sender has.
    #[serde(with = "Since::<13>")]
    pub shards: Shards,
    /// The sender's request to truncate logs, if any.
    #[serde(with = "Since::<14>")]
    pub log_pressure: LogPressure,
    #[serde(with = "Since::<16>")]
    pub health: HealthReport,
}

/// The free space on a node's disk, relative to its reserve.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub enum FreeSpace {
    /// At least the reserve is free.
    #[default]
    Enough,
    /// Less than the reserve is free. The node leads only groups that no other node can lead, and
    /// new values are accepted only if a majority has enough space.
    Low,
    /// Less than half of the reserve is free. The node rejects log entries of partitions.
    Full,
}

/// Totals over the partitions that a node leads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedPartitions {
    pub count: u32,
    /// The partitions with a voter that is down or behind, or with fewer voters than owners.
    pub under_replicated: u32,
    /// The number of log entries that the voters lack.
    pub backlog: u64,
}

/// Why a Raft message from another replica failed validation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum InvalidMessage {
    /// Replicas never send this message type to each other.
    #[error("unexpected message type {0:?}")]
    UnexpectedType(MessageType),
    /// The claimed sender is a replica on a different node.
    #[error("it claims to be from replica {0}, which is on another node")]
    WrongSender(ReplicaId),
    /// A term or index has a value that no correct replica could send.
    #[error("its term or an index is out of range")]
    OutOfRange,
    /// The entries do not form a valid log segment.
    #[error("its entries are not consecutive")]
    BadEntries,
    /// The entry at this index cannot be decoded.
    #[error("entry {0} cannot be decoded")]
    Undecodable(u64),
    /// The message acknowledges entries that this leader does not have.
    #[error("it acknowledges entries up to {0}, which this leader does not have")]
    AckBeyondLog(u64),
    /// The message commits entries that this replica never had.
    #[error("it assumes entries up to {0}, which this replica never acknowledged")]
    CommitBeyondLog(u64),
    /// The snapshot's configuration is inconsistent.
    #[error("the configuration in its snapshot is inconsistent")]
    BadConfiguration,
    /// A replica could not run from the snapshot's state, either immediately or after a restart.
    #[error("its snapshot contains invalid state")]
    BadSnapshot,
}
