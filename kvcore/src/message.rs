//! What nodes say to each other.

use std::sync::Arc;

use migration::{Installation, Observed};
use placement::{Epoch, PartitionId};
use raft::eraftpb::{Entry, Message, MessageType};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::cluster::{ClusterState, ViewChange};
use crate::codec::Since;
use crate::flow::Load;
use crate::flow::log_space::LogPressure;
use crate::ids::{Generation, GroupId, LogIndex, ReplicaId, Revision, Term};
use crate::outline::Outline;
use crate::partition::PartitionDigest;
use crate::shards::{ShardId, Shards};
use crate::time::Time;

/// A message from one node's core to another's. The frame around it names cluster, sender and the
/// sender's epoch.
#[derive(Clone, Debug)]
pub enum PeerMessage {
    /// A Raft message of a group; sender and receiver are replica ids.
    Raft {
        /// The group.
        group: GroupId,
        /// The message.
        message: Message,
    },
    /// The sender lives.
    Heartbeat(NodeHeartbeat),
    /// Heartbeats of groups at rest that the sender leads. Since feature level 3.
    GroupHeartbeats {
        /// The sender's time.
        sent: Time,
        /// One for each group.
        heartbeats: Vec<GroupHeartbeat>,
    },
    /// The answers to them.
    GroupHeartbeatAnswers {
        /// The sender's time.
        sent: Time,
        /// One for each group.
        answers: Vec<GroupHeartbeat>,
    },
    /// A newer view of the cluster state.
    View(Arc<ClusterState>),
    /// What leads from the receiver's view to a newer one. Since feature level 3.
    ViewChanges {
        /// The changes, in order.
        changes: Vec<ViewChange>,
        /// The checksum of the state that they lead to.
        checksum: u64,
    },
    /// The sender wants a view newer than the one it has.
    ViewRequest {
        /// Revision of the sender's view.
        known: Revision,
    },
    /// A replica could not take the snapshot that it was offered.
    SnapshotFailed {
        /// The group.
        group: GroupId,
        /// The replica that gave up.
        replica: ReplicaId,
        /// Why.
        reason: CopyFailure,
    },
    /// Facts of groups that the sender leads, for group 0's leader.
    Report(Vec<GroupReport>),
    /// The digest of a replica, for the leader that asked for it.
    Digest {
        /// The group.
        group: GroupId,
        /// The replica.
        replica: ReplicaId,
        /// The applied index whose state it is of.
        index: LogIndex,
        /// The digest; none if the data cannot be read.
        digest: Option<Box<PartitionDigest>>,
        /// The data that it is of.
        generation: DigestGeneration,
    },
    /// A replica that the receiver holds was removed by a committed change: its data goes.
    Destroy {
        /// The group.
        group: GroupId,
        /// The replica.
        replica: ReplicaId,
        /// Index of the configuration that shows it.
        index: LogIndex,
    },
    /// The sender's replica is barred for good and its data destroyed, or was never there.
    Destroyed {
        /// The group.
        group: GroupId,
        /// The replica.
        replica: ReplicaId,
    },
    /// The sender holds a replica that its view gives no place: was it removed?
    Orphan {
        /// The group.
        group: GroupId,
        /// The replica.
        replica: ReplicaId,
    },
    /// A replica is taking a snapshot, though it may be waiting for its budget. Said at once when it
    /// begins and from time to time until it ends, to whoever leads.
    SnapshotTaking {
        /// The group.
        group: GroupId,
        /// The replica that takes it.
        replica: ReplicaId,
        /// How far it is.
        progress: CopyProgress,
    },
    /// A replica wants the outline of its leader's log. Since feature level 8.
    OutlineRequest {
        /// The group.
        group: GroupId,
        /// The replica that asks.
        from: ReplicaId,
    },
    /// The outline of a leader's log. Since feature level 8.
    Outline {
        /// The group.
        group: GroupId,
        /// The leader.
        from: ReplicaId,
        /// The receiver's replica.
        to: ReplicaId,
        /// The outline.
        outline: Outline,
    },
    /// One heartbeat for all sleeping groups that the sender leads and the receiver follows. Since feature level 10.
    SleepHeartbeat(SleepHeartbeat),
    /// The response to it. Since feature level 10.
    SleepResponse(SleepResponse),
    /// A leader requests the installation of the receiver's replica. Since feature level 14.
    InstallationRequest {
        /// The group.
        group: GroupId,
    },
    /// The response to it. Since feature level 14.
    Installation {
        /// The group.
        group: GroupId,
        /// The sender's replica.
        installation: Installation,
    },
}

/// The generation from which a digest was computed. None below feature level 14.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DigestGeneration(#[serde(with = "Since::<14>")] pub Option<Generation>);

/// Appends with more bytes than this give way to smaller ones when memory is short.
pub const LARGE_APPEND_BYTES: usize = 64 << 10;

impl PeerMessage {
    /// The message, if it brings commands for a partition. Such appends are dropped when memory is short.
    pub fn as_data_append(&mut self) -> Option<&mut Message> {
        let Self::Raft { group, message } = self else { return None };
        let has_data = message.entries.iter().any(|entry| !entry.data.is_empty());
        (has_data && *group != GroupId::CLUSTER).then_some(message)
    }
}

/// The memory that the entries of a message take.
#[must_use]
pub fn entries_memory(message: &Message) -> usize {
    message.entries.iter().map(|entry| size_of::<Entry>() + entry.data.len()).sum()
}

/// Removes the entries from an append, as if they had been lost. The follower still reports a gap before them. A new
/// leader's first entry, which is empty, stays: reads wait for it.
pub fn drop_entries(append: &mut Message) {
    let empty = append.entries.iter().take_while(|entry| entry.data.is_empty()).count();
    // Truncating the field itself would keep the entries for reuse.
    let mut entries = append.take_entries().into_vec();
    entries.truncate(empty);
    entries.shrink_to_fit();
    append.set_entries(entries.into());
    append.commit = append.commit.min(append.index.saturating_add(empty as u64));
}

/// The heartbeat of the sleeping groups that two nodes share.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SleepHeartbeat {
    /// The sender's time.
    pub sent: Time,
    /// A time of the receiver's own at which no other leader had committed anything in these groups.
    pub returned: Time,
    /// The groups that have woken since the last heartbeat.
    pub woken: Vec<GroupId>,
    /// The groups that fall asleep now, each with its last heartbeat.
    pub asleep: Vec<GroupHeartbeat>,
    /// The checksum of all groups that sleep after these changes.
    pub checksum: u64,
    /// Whether a read waits for the response. Otherwise it leaves with the receiver's next heartbeats.
    pub is_urgent: bool,
    /// The shards that have these groups.
    #[serde(with = "Since::<13>")]
    pub shards: ShardPair,
}

/// A shard that leads sleeping groups, and the shard of another node that follows them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardPair {
    /// The shard that leads.
    pub leader: ShardId,
    /// The shard that follows.
    pub follower: ShardId,
}

/// The response to a [`SleepHeartbeat`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SleepResponse {
    /// The sender's time.
    pub sent: Time,
    /// When the heartbeat was sent.
    pub returned: Time,
    /// The groups among them that do not sleep on the sender; none if the checksum differs, and then no group sleeps.
    pub awake: Option<Vec<GroupId>>,
    /// The shards of the heartbeat.
    #[serde(with = "Since::<13>")]
    pub shards: ShardPair,
}

/// A heartbeat of one group, or the answer to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupHeartbeat {
    /// The group.
    pub group: GroupId,
    /// The sender's replica.
    pub from: ReplicaId,
    /// The receiver's replica.
    pub to: ReplicaId,
    /// The sender's term.
    pub term: Term,
    /// The commit index known to the sender; in a heartbeat also the last index of its log.
    pub commit: LogIndex,
    /// A time of the receiver's own that the sender returns.
    pub returned: Time,
}

/// How far the copy of a snapshot is, wherever it comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyProgress {
    /// The snapshot's index: the log is needed from the entry after it.
    pub index: LogIndex,
    /// Bytes of chunks that are here, those of earlier attempts included.
    pub bytes_done: u64,
    /// Bytes of all chunks together.
    pub bytes_total: u64,
}

/// Why a copy of a partition did not succeed. Every one is tried again, later and later.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Error)]
pub enum CopyFailure {
    /// The receiver's disk guard says that there is no room; nothing was written.
    #[error("the receiver's disk is full")]
    DiskFull,
    /// A chunk did not match its checksum, however often it was asked for.
    #[error("chunk {chunk} was corrupt in every attempt")]
    Damaged {
        /// The chunk, counted from 0.
        chunk: u32,
    },
    /// The source does not have the snapshot any more, or its file is damaged.
    #[error("the source no longer has the snapshot")]
    SourceGone,
    /// Nothing was heard of the copy for too long, although it was not waiting for its budget.
    #[error("the transfer timed out")]
    Stalled,
    /// The log grew past what may be kept for the copy before the copy was done.
    #[error("the log outgrew the {kept_bytes} bytes that are retained for the transfer")]
    FellOffTheLog {
        /// Bytes of log that were kept for it.
        kept_bytes: u64,
    },
    /// The receiver's store or disk failed.
    #[error("the receiver's store failed: {0}")]
    Storage(String),
}

impl CopyFailure {
    /// The longest text that travels with a failure.
    pub const REASON_BYTES_MAX: usize = 256;

    /// A failure of the receiver's store, in the store's own words, cut to a bounded length.
    #[must_use]
    pub fn storage(reason: impl Into<String>) -> Self {
        Self::Storage(reason.into()).bounded()
    }

    /// The failure with its text cut to [`CopyFailure::REASON_BYTES_MAX`].
    #[must_use]
    pub fn bounded(mut self) -> Self {
        if let Self::Storage(reason) = &mut self {
            let end = (0..=Self::REASON_BYTES_MAX).rev().find(|at| reason.is_char_boundary(*at));
            reason.truncate(end.unwrap_or(0));
        }
        self
    }
}

/// What a partition's leader tells group 0 of its group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupReport {
    /// The partition.
    pub partition: PartitionId,
    /// The leader's term: a report of a later one counts.
    pub term: Term,
    /// The facts.
    pub observed: Observed,
}

/// A sign of life.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeHeartbeat {
    /// Revision of the sender's view.
    pub revision: Revision,
    /// Whether the sender's disk completed its last sync in time.
    pub disk_ok: bool,
    /// Epoch of the sender's view.
    pub epoch: Epoch,
    /// How the partitions do that the sender leads.
    pub led: LedPartitions,
    /// Share of the requests that reached the sender by an outdated route, per mille.
    pub misrouted_per_mille: u32,
    /// Room on the sender's disk.
    #[serde(with = "Since::<2>")]
    pub room: DiskRoom,
    /// What the sender's clocks say.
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
    /// Whether the sender needs its logs truncated.
    #[serde(with = "Since::<14>")]
    pub log_pressure: LogPressure,
}

/// What a heartbeat says of clocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockSample {
    /// The sender's wall clock, in unix milliseconds.
    pub unix_ms: u64,
    /// When the heartbeat was sent, on the sender's monotonic clock.
    pub sent: Time,
    /// When the receiver's last heartbeat was sent, on the receiver's monotonic clock; zero if none has come.
    pub returned: Time,
    /// Nanoseconds from its arrival until this one was sent.
    pub held: u64,
}

/// Room on a node's disk.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub enum DiskRoom {
    /// There is room.
    #[default]
    Enough,
    /// Free space is below the reserve: the node leads nothing while others can, and new values are taken only
    /// if a majority has room.
    Low,
    /// Less than half of the reserve is free: the node takes no entries of partitions.
    Full,
}

/// How the partitions do that a node leads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedPartitions {
    /// How many there are.
    pub count: u32,
    /// Those of which a voter is down or behind, or that have fewer voters than owners.
    pub under_replicated: u32,
    /// Log entries that their voters lack.
    pub backlog: u64,
}

/// Why a message of another replica was not taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Implausible {
    /// Replicas do not send this to each other.
    #[error("unexpected message type {0:?}")]
    Kind(MessageType),
    /// The replica that it speaks for is on another node.
    #[error("it claims to be from replica {0}, which is on another node")]
    OtherNode(ReplicaId),
    /// A number that no replica comes to.
    #[error("its term or an index is out of range")]
    Number,
    /// Its entries are not a part of any log.
    #[error("its entries are not consecutive")]
    Entries,
    /// An entry holds nothing that could be applied.
    #[error("entry {0} cannot be decoded")]
    Undecodable(u64),
    /// It confirms entries that its leader does not have.
    #[error("it acknowledges entries up to {0}, which this leader does not have")]
    Unsent(u64),
    /// It counts on entries that this replica never had.
    #[error("it assumes entries up to {0}, which this replica never acknowledged")]
    Unheard(u64),
    /// The configuration of a snapshot is none.
    #[error("the configuration in its snapshot is inconsistent")]
    Configuration,
    /// No replica could go on from a snapshot, or not after its next start.
    #[error("its snapshot contains invalid state")]
    Snapshot,
}
