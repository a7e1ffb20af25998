//! What goes into the core and what comes out of it.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use placement::{NodeId, PartitionId};
use raft::eraftpb::Entry;
use thiserror::Error;

use crate::cluster::{ClusterCommand, ClusterOutcome, ClusterState, RecoveryName};
use crate::faults::Hold;
use crate::flow::log_space::DiskHeadroom;
use crate::flow::{Load, Pressure};
use crate::identity::{Fence, Incarnation};
use crate::ids::{Generation, GroupId, LogIndex, SyncId};
use crate::message::{CopyFailure, DiskRoom, Implausible, PeerMessage};
use crate::partition::{Command, PartitionDigest, PartitionState, RowRead, WriteOutcome};
use crate::read_gate::ReadGate;
use crate::rejection::Rejection;
use crate::shard_message::ShardMessage;
use crate::shards::ShardId;
use crate::snapshot::{BuiltSnapshot, SnapshotManifest};
use crate::storage::{FetchedRow, Prefetch, PrefetchTicket};
use crate::time::Time;

/// Something that happened. `R` is the shell's handle for an answer; the core gives each back
/// exactly once, in [`Effect::Reply`], unless the node stops first.
#[derive(Debug)]
pub enum Event<R> {
    /// Messages from another node.
    Peer {
        /// The sender, as its connection proved it.
        from: NodeId,
        /// The messages, in order.
        messages: Vec<PeerMessage>,
    },
    /// A client's command for a partition.
    Write {
        /// The key's partition.
        partition: PartitionId,
        /// The command.
        command: Command,
        /// Whom to answer.
        reply: R,
    },
    /// A linearizable read that could not be served under the lease.
    Read {
        /// The key's partition.
        partition: PartitionId,
        /// Whom to answer.
        reply: R,
    },
    /// A read of many partitions wants the sleeping ones that are led here confirmed, without waking them. After the reply,
    /// the gates of those that still sleep show that they were complete after this event.
    ConfirmSleeping {
        /// The shard whose partitions are meant.
        shard: ShardId,
        /// Who waits.
        reply: R,
    },
    /// Reads use the lease of this partition, and it will end soon.
    RenewLease {
        /// The partition.
        partition: PartitionId,
    },
    /// A command for group 0.
    Cluster {
        /// The command.
        command: ClusterCommand,
        /// Whom to answer.
        reply: R,
    },
    /// Everything written before this sync was requested is durable.
    Synced {
        /// The sync.
        sync: SyncId,
    },
    /// Entries that [`Effect::FetchEntries`] asked for.
    EntriesFetched {
        /// The group.
        group: GroupId,
        /// The first index asked for.
        low: LogIndex,
        /// The entries from there on; empty if the log was truncated meanwhile.
        entries: Vec<Entry>,
    },
    /// Rows that [`Effect::Prefetch`] asked for.
    Prefetched {
        /// The ticket of the request.
        ticket: PrefetchTicket,
        /// The rows, in any order.
        rows: Vec<FetchedRow>,
    },
    /// The snapshot that [`Effect::BuildSnapshot`] asked for, or `None` if that failed.
    SnapshotBuilt {
        /// The group.
        group: GroupId,
        /// The snapshot.
        snapshot: Option<BuiltSnapshot>,
    },
    /// A replica took a chunk of this node's snapshot.
    SnapshotProgress {
        /// The group.
        group: GroupId,
        /// The node of the replica that takes it.
        to: NodeId,
    },
    /// A chunk of the snapshot that this node takes has arrived and is kept.
    SnapshotTaken {
        /// The group.
        group: GroupId,
        /// The generation it will be installed into.
        generation: Generation,
        /// Bytes of chunks that are here now.
        bytes: u64,
    },
    /// A snapshot asked for by [`Effect::ReceiveSnapshot`] is complete and checked, or failed; what
    /// was received until then is kept until the generation is swept.
    SnapshotReceived {
        /// The group.
        group: GroupId,
        /// The generation it was installed into.
        generation: Generation,
        /// Whether all of it is there.
        outcome: Result<(), CopyFailure>,
    },
    /// What stood in the way of failed copies may be gone: they are tried again at once.
    RetryCopies,
    /// The digest that [`Effect::ComputeDigest`] asked for.
    DigestComputed {
        /// The group.
        group: GroupId,
        /// The applied index whose state it is of.
        index: LogIndex,
        /// The digest; none if the data cannot be read.
        digest: Option<PartitionDigest>,
    },
    /// What [`Effect::FindExpired`] asked for.
    ExpiredFound {
        /// The group.
        group: GroupId,
        /// Rows of the index of what expires, the earliest first; a bounded number.
        due: Vec<Bytes>,
        /// Without any: when the next thing expires, in unix milliseconds.
        next_ms: u64,
    },
    /// A view that came by another way than from a peer's core: the founding one, or one fetched.
    AdoptView(Arc<ClusterState>),
    /// Have group 0 go on from this node alone: an operator says that its majority is lost for good.
    RecoverGroup0 {
        /// Nodes that will not come back: they are barred.
        gone: BTreeSet<NodeId>,
        /// Whom to answer.
        reply: R,
    },
    /// Give the leadership of a group to the replica on another node.
    TransferLeadership {
        /// The group.
        group: GroupId,
        /// The node to lead it.
        to: NodeId,
        /// Whom to answer.
        reply: R,
    },
    /// Another incarnation of a peer was admitted. Its messages follow this event.
    PeerAdmitted {
        /// The peer.
        node: NodeId,
        /// The incarnation.
        incarnation: Incarnation,
    },
    /// The node is fenced: the core serves, sends and writes nothing any more.
    Fence,
    /// The node is about to stop: give every leadership away and take none.
    HandOver,
    /// How many of the requests that reached this node lately came by an outdated route.
    Misrouted {
        /// Their share, per mille.
        per_mille: u32,
    },
    /// Something of a replica's data could not be read.
    DataUnreadable {
        /// The group.
        group: GroupId,
        /// The store's own words.
        reason: String,
    },
    /// An operator has the data of a replica here replaced by another node's.
    ReplaceData {
        /// The group.
        group: GroupId,
    },
    /// The wall clock was read.
    WallClock {
        /// Its time, in unix milliseconds.
        unix_ms: u64,
    },
    /// The room on this node's disk changed.
    DiskRoom(DiskRoom),
    /// The free space on this node's disk changed noticeably.
    DiskHeadroom(DiskHeadroom),
    /// The store came closer to one of its limits, or moved away from it.
    StorePressure(Pressure),
    /// Hold plans back in one place, or let them go on; only tests do.
    Hold(Option<Hold>),
    /// A message that another shard has sent with [`Effect::ShardMessage`].
    ShardMessage { shard: ShardId, message: ShardMessage },
}

/// Something the shell must do. Effects of one turn are carried out in order, after the turn's
/// batch was written.
#[derive(Debug)]
pub enum Effect<R> {
    /// Send a message; losing it is allowed.
    Send {
        /// The receiver.
        to: NodeId,
        /// The message.
        message: PeerMessage,
    },
    /// Deliver [`Event::ShardMessage`] to `shard`, reliably and in order.
    ShardMessage { shard: ShardId, message: ShardMessage },
    /// Answer whoever asked.
    Reply {
        /// The handle that came with the event.
        to: R,
        /// The answer.
        reply: Reply,
        /// How a command went through the log; none if it did not.
        steps: Option<Steps>,
    },
    /// Make everything written so far durable, then say [`Event::Synced`]. Syncs may be merged: a
    /// later one completes the earlier ones.
    Sync {
        /// The sync.
        sync: SyncId,
    },
    /// Read entries from the log and say [`Event::EntriesFetched`].
    FetchEntries {
        /// The group.
        group: GroupId,
        /// First index.
        low: LogIndex,
        /// First index not wanted.
        high: LogIndex,
        /// Stop after this many bytes, but not before one entry.
        bytes_max: u64,
    },
    /// Read rows from the disk and say [`Event::Prefetched`]. The partition applies nothing until then.
    Prefetch(Prefetch),
    /// Read rows into the store's cache, if there is time: entries that are not committed yet will need them.
    Warm {
        /// The partition.
        partition: PartitionId,
        /// Its current generation.
        generation: Generation,
        /// The rows.
        rows: Vec<RowRead>,
    },
    /// Offer a partition's current state as a snapshot and say [`Event::SnapshotBuilt`].
    BuildSnapshot {
        /// The group.
        group: GroupId,
    },
    /// The snapshot is not needed any more.
    DropSnapshot {
        /// The group.
        group: GroupId,
        /// The file.
        manifest: SnapshotManifest,
    },
    /// Take a snapshot from its source into a generation of its own and say
    /// [`Event::SnapshotReceived`]. Takes the place of any other copy of the group; chunks of the
    /// same manifest and generation that are here already are not fetched again.
    ReceiveSnapshot {
        /// The group.
        group: GroupId,
        /// What to take, and where from.
        manifest: SnapshotManifest,
        /// The generation to install it into.
        generation: Generation,
    },
    /// Data of this generation will not be read any more, and a copy into it not go on.
    SweepGeneration {
        /// The partition.
        partition: PartitionId,
        /// The generation.
        generation: Generation,
    },
    /// Find out what has expired in a partition up to a time, at most [`crate::group::DUE_ROWS_MAX`] of it.
    FindExpired {
        /// The group.
        group: GroupId,
        /// Installation whose index is read.
        generation: Generation,
        /// What expired earlier is removed already, in unix milliseconds.
        from_ms: u64,
        /// The time, in unix milliseconds.
        through_ms: u64,
    },
    /// Compute the digest of a partition's state as it is in the store now, before any later effect
    /// or turn, and say [`Event::DigestComputed`].
    ComputeDigest {
        /// The group.
        group: GroupId,
        /// The applied index.
        index: LogIndex,
        /// The generation of the data that is current.
        generation: Generation,
        /// The state beside the records at that index.
        state: PartitionState,
        /// Whether nothing waits for it: the data may then be read slowly.
        at_leisure: bool,
    },
    /// A replica exists on this node now.
    ReplicaCreated {
        /// Its group.
        group: GroupId,
        /// The gate through which reads of the partition may pass without the core.
        gate: Arc<ReadGate>,
    },
    /// A replica ended on this node.
    ReplicaRemoved {
        /// Its group.
        group: GroupId,
    },
    /// Another leader is known for a group, or none.
    LeaderChanged {
        /// The group.
        group: GroupId,
        /// The leader's node.
        leader: Option<NodeId>,
        /// Whether this node is it.
        here: bool,
    },
    /// A newer view is in force on this node; it is durable with the next sync.
    ViewChanged(Arc<ClusterState>),
    /// A replica has applied entries since [`ReadGate::watch_applied`] was called.
    Applied {
        /// The partition.
        partition: PartitionId,
    },
    /// All data of a replica was replaced: what could not be read of it is gone.
    DataReplaced {
        /// The group.
        group: GroupId,
    },
    /// The copies of a partition that differed do not any more, or another leader tells from now on.
    DifferenceOver {
        /// The group.
        group: GroupId,
    },
    /// A replica's log contradicts its leader's. It keeps its data and serves nothing.
    SetAside {
        /// The group.
        group: GroupId,
    },
    /// A view was ignored, because it contains a recovery by a copy of a node, or one that an operator overruled.
    RecoveryIgnored(RecoveryName),
    /// The node must record this and stop. The core does nothing after this turn.
    Fenced(Fence),
    /// The write pressure on this node changed, or how well the node keeps up.
    LoadChanged(Load),
    /// Something that an operator must know of.
    Alarm(Alarm),
    /// A message of another node's replica could not be one, and was not taken.
    MessageRefused {
        /// The node that sent it.
        from: NodeId,
        /// The group it was for.
        group: GroupId,
        /// Why.
        why: Implausible,
    },
}

/// When a command came to each step of its way through the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Steps {
    /// It was put into an entry.
    pub proposed: Time,
    /// The entry was durable on this node, or committed before that.
    pub synced: Time,
    /// The entry was committed.
    pub committed: Time,
}

/// A condition that needs an operator.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Alarm {
    /// Two different ring snapshots of one epoch were seen.
    #[error("two different ring snapshots of epoch {epoch}: keeping the current one")]
    ForkedEpoch {
        /// The epoch.
        epoch: placement::Epoch,
    },
    /// A view was refused.
    #[error("rejected a cluster view from another node: {reason}")]
    BadView {
        /// Why.
        reason: String,
    },
    /// Data of a replica here cannot be read.
    #[error("data of partition {} on this node cannot be read: {reason}", .group.label())]
    UnreadableData {
        /// The group.
        group: GroupId,
        /// The store's own words.
        reason: String,
    },
    /// Replicas were compared and are not alike.
    #[error("the replica of partition {} on {node} differs in {range}", .group.label())]
    ReplicasDiffer {
        /// The group.
        group: GroupId,
        /// Where the replica is that differs from its leader.
        node: placement::NodeId,
        /// The first sub-range that differs.
        range: String,
    },
}

/// The core's answer to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The command was applied, with this outcome.
    Written(WriteOutcome),
    /// A value read from the local store from now on is linearizable for this read.
    Readable,
    /// The cluster command was applied, with this outcome.
    Cluster(ClusterOutcome),
    /// The configuration change or transfer is done.
    Done,
    /// Not applied.
    Refused(Rejection),
    /// The outcome cannot be known here any more.
    Unknown,
}

impl Reply {
    /// Converts a reply that the caller did not expect. Unless it is a rejection, the request's outcome is unknown.
    #[must_use]
    pub fn into_rejection(self) -> Rejection {
        match self {
            Self::Refused(rejection) => rejection,
            Self::Written(_) | Self::Cluster(_) | Self::Done | Self::Readable | Self::Unknown => {
                Rejection::OutcomeUnknown
            }
        }
    }
}
