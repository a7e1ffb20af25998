//! The state that the core persists, and the interface that it needs from the store.
//!
//! All writes of a turn go into one [`WriteBatch`]. A batch is atomic, takes effect in order, and
//! is visible to reads immediately. It is durable once a sync that was requested after it has
//! completed. A crash may lose a suffix of the batches written since the last completed sync, but
//! never leaves a gap.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use placement::{NodeId, PartitionId};
use raft::eraftpb::Entry;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::clocks::{LoggedTimes, TimeCheckpoint};
use crate::cluster::{ClusterState, ViewChange};
use crate::codec::Since;
use crate::configuration::Configuration;
use crate::ids::{Generation, GroupId, LogIndex, LogPosition, ReplicaId, Term};
use crate::log_summary::TermRange;
use crate::partition::{Need, PartitionState, RowKind, RowRead};
use crate::snapshot::SnapshotManifest;

/// The part of a replica's durable state that rarely changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaRecord {
    /// The replica's Raft ID.
    pub replica: ReplicaId,
    /// The replica's position among the owners. Lower ranks campaign earlier.
    pub rank: u8,
    /// The current generation of the data.
    pub generation: Generation,
    /// The last entry that was truncated from the log.
    pub truncated: LogPosition,
    /// The first position of each term in the log, in order.
    pub terms: Vec<LogPosition>,
    /// The applied configuration.
    pub configuration: Configuration,
    /// The last comparison of all replicas.
    #[serde(with = "Since::<3>")]
    pub compared: Comparison,
    /// The most recent applied term ranges.
    #[serde(with = "Since::<8>")]
    pub term_ranges: Vec<TermRange>,
    /// Whether the log contradicts the log of a leader that has a majority.
    #[serde(with = "Since::<8>")]
    pub is_set_aside: bool,
    /// The source of the data's snapshot, until all replicas have been found equal.
    #[serde(with = "Since::<18>")]
    pub copied_from: Option<NodeId>,
    /// Whether the data was rebuilt because of damage, or may be incomplete, and has not been compared
    /// since.
    #[serde(with = "Since::<18>")]
    pub needs_comparison: bool,
    /// Whether the disk may have lost entries or a vote that the replica had acknowledged.
    #[serde(with = "Since::<18>")]
    pub is_log_in_doubt: bool,
    #[serde(with = "Since::<19>")]
    pub trust: Trust,
}

impl ReplicaRecord {
    /// Returns whether the data is evidence of its own in a comparison: it has come from the log alone, or
    /// was found to be right after it was copied.
    #[must_use]
    pub fn is_independent(&self) -> bool {
        self.generation == Generation(1) || self.trust.verified == Some(self.generation)
    }
}

/// What is known about the correctness of a replica's data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trust {
    /// Why the replica must not serve, even if all its rows are readable.
    pub needs_snapshot: Option<SnapshotNeed>,
    /// The last generation that a comparison has found to be right.
    pub verified: Option<Generation>,
}

/// Why a replica needs a snapshot. Variants are encoded by position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotNeed {
    /// Other replicas have outvoted it, or an operator has chosen them.
    Untrusted,
    /// This other replica may have discarded rows.
    Discard(ReplicaId),
}

impl ReplicaRecord {
    /// Truncates the log through an applied entry, which may be the last one. The start of that entry's
    /// term is kept, which tells this truncation from a snapshot.
    pub fn discard_log_through(&mut self, last: LogPosition) {
        let started = self.terms.partition_point(|run| run.index <= last.index);
        self.terms.drain(..started.saturating_sub(1));
        self.truncated = last;
    }

    /// Returns whether nothing has been applied since the replica was created or installed a snapshot.
    #[must_use]
    pub fn is_at_snapshot(&self, applied: LogPosition) -> bool {
        self.truncated == applied && self.terms.first().is_none_or(|run| run.index > applied.index)
    }
}

/// The result of comparing all replicas of a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comparison {
    /// The partition's time at the comparison, converted to wall clock time, in unix milliseconds;
    /// 0 if there has been no comparison.
    pub at_ms: u64,
    /// Whether the replicas differed.
    pub differ: bool,
}

/// The part of a replica's durable state that changes with every entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// Raft's current term.
    pub term: Term,
    /// The replica voted for in that term; 0 for none.
    pub vote: ReplicaId,
    /// The commit index. Never less than the applied index.
    pub commit: LogIndex,
    /// The last applied entry.
    pub applied: LogPosition,
    /// The partition's metadata: its state other than rows.
    pub state: PartitionState,
    /// The approximate size of the entries in the log.
    pub log_bytes: u64,
}

/// One operation in a write batch.
#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "a box would cost each group an allocation a turn")]
pub enum WriteOp {
    /// Appends contiguous entries, overwriting any entries with the same indexes.
    Append { group: GroupId, entries: Vec<Entry> },
    /// Deletes the entries with indexes in `from..to`.
    DropEntries { group: GroupId, from: LogIndex, to: LogIndex },
    /// Stores a replica's record.
    Replica { group: GroupId, record: ReplicaRecord },
    /// Stores a replica's progress.
    Progress { group: GroupId, progress: Progress },
    /// Removes a replica permanently: deletes its record and progress, and stores a tombstone so
    /// that its ID cannot return.
    Tombstone { group: GroupId, replica: ReplicaId },
    /// Stores a key's record or, in [`Generation::system`], a system row.
    PutRecord {
        partition: PartitionId,
        generation: Generation,
        key: Bytes,
        /// The encoded record.
        record: Bytes,
    },
    /// Deletes a key's record.
    DeleteRecord { partition: PartitionId, generation: Generation, key: Bytes },
    /// Deletes the rows of a [bucket](crate::partition::Buckets).
    DeleteRange { partition: PartitionId, generation: Generation, keys: Range<Bytes> },
    /// Stores the full applied state of group 0.
    Cluster { state: Arc<ClusterState> },
    /// Stores a delta to the stored state of group 0.
    ClusterChange { change: ViewChange },
    /// Stores the last verified view of the cluster state.
    View { state: Arc<ClusterState> },
    /// Stores the timeout that determines how long the node must not vote after a restart.
    ElectionTimeout {
        /// The longest election timeout under which a promise not to vote may still hold.
        timeout: Duration,
    },
    /// Stores a recent reading of the cluster's time. It needs no sync.
    Time { checkpoint: TimeCheckpoint },
}

/// The writes of one turn, which are applied atomically.
#[must_use = "a batch does nothing until it is written"]
#[derive(Clone, Debug, Default)]
pub struct WriteBatch {
    /// The operations, in order.
    pub ops: Vec<WriteOp>,
}

impl WriteBatch {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }
}

/// A fatal store failure. The node must stop, because the state on disk is unknown.
#[derive(Clone, Debug, Error)]
#[error("{what}: {reason}")]
pub struct StoreError {
    /// The operation that failed.
    pub what: &'static str,
    /// The store's error message.
    pub reason: String,
}

impl StoreError {
    /// The value of [`StoreError::what`] if the store lacks entries that this node had
    /// acknowledged.
    pub const LOST_ENTRIES: &str = "the Raft log has lost entries";
}

/// Part of one partition's data cannot be read, because of corruption or a disk error.
#[derive(Clone, Debug, Error)]
#[error("{reason}")]
pub struct Unreadable {
    /// The store's error message.
    pub reason: String,
}

/// Why the store cannot return a row.
#[derive(Clone, Debug)]
pub enum ReadError {
    /// A cache miss, which is not a failure. The core requests the row with
    /// [`crate::Effect::Prefetch`].
    NotInMemory,
    /// The row is unreadable. This affects only the one replica, and the node keeps running.
    Unreadable(Unreadable),
}

/// A request for the rows that a partition needs in order to apply its next entries.
#[derive(Clone, Debug)]
pub struct Prefetch {
    /// Must be returned with the rows.
    pub ticket: PrefetchTicket,
    /// The rows, in the order in which they are needed. The first row must always be returned.
    pub rows: Vec<RowRead>,
    /// Rows that are needed in full are skipped once their total size exceeds this, except for the
    /// first row.
    pub bytes_max: usize,
}

/// Identifies the partition state that a prefetch reads. The partition's rows are not written until
/// the result arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PrefetchTicket {
    pub partition: PartitionId,
    /// The partition's current generation.
    pub generation: Generation,
    /// The partition's applied index.
    pub applied: LogIndex,
}

/// A row that was read for a [`Prefetch`], reduced by [`Need::extract`]. The value is `None` if the
/// row does not exist.
pub type FetchedRow = (RowRead, Result<Option<Bytes>, Unreadable>);

impl Prefetch {
    /// Reads the rows sequentially with `read`. A helper for simple stores.
    pub fn read_with(
        self,
        mut read: impl FnMut(Generation, &[u8]) -> Result<Option<Bytes>, Unreadable>,
    ) -> Vec<FetchedRow> {
        let mut fetched = Vec::new();
        let mut bytes = 0;
        for wanted in self.rows {
            let row = read(self.ticket.generation.of(wanted.kind), &wanted.key);
            let row = row.map(|row| row.map(|row| wanted.need.extract(&row)));
            if let (Need::Whole, Ok(Some(row))) = (wanted.need, &row) {
                bytes += row.len();
                if bytes > self.bytes_max && !fetched.is_empty() {
                    continue;
                }
            }
            fetched.push((wanted, row));
        }
        fetched
    }
}

impl Generation {
    /// Returns the key space in which this generation stores rows of `kind`.
    #[must_use]
    pub fn of(self, kind: RowKind) -> Self {
        match kind {
            RowKind::Record => self,
            RowKind::System => self.system(),
        }
    }
}

/// The store, as the core uses it during a turn. Reads never wait for the disk.
pub trait Store {
    /// Returns the row stored under a key in one generation of a partition, reduced by
    /// [`Need::extract`].
    fn row(
        &self,
        partition: PartitionId,
        generation: Generation,
        key: &[u8],
        need: Need,
    ) -> Result<Option<Bytes>, ReadError>;

    /// Writes a batch, without waiting for it to be durable.
    ///
    /// # Errors
    ///
    /// Any [`StoreError`] is fatal, and stops the node.
    fn write(&mut self, batch: WriteBatch) -> Result<(), StoreError>;
}

/// The state that a node loads from disk when it starts.
#[derive(Clone, Debug, Default)]
pub struct Boot {
    pub replicas: Vec<BootReplica>,
    /// The replicas that were removed from this node.
    pub tombstones: Vec<(GroupId, ReplicaId)>,
    /// The applied state of group 0, if this node has a replica of it.
    pub cluster: Option<Arc<ClusterState>>,
    /// The last verified view.
    pub view: Option<Arc<ClusterState>>,
    /// See [`WriteOp::ElectionTimeout`]. `None` if the node has only used the default.
    pub election_timeout: Option<Duration>,
    /// The incoming snapshot transfers that were interrupted.
    pub partial_transfers: Vec<PartialTransfer>,
    /// See [`WriteOp::Time`].
    pub time: Option<TimeCheckpoint>,
}

impl Boot {
    /// Returns the latest times in the node's replicas.
    pub(crate) fn logged_times(&self) -> LoggedTimes {
        let states = || self.replicas.iter().map(|replica| &replica.progress.state);
        let timeline_ms = states().filter_map(|state| state.entry_time().timeline_ms());
        LoggedTimes {
            wall_ms: states().map(|state| state.wall_ms()).max().unwrap_or(0),
            timeline_ms: timeline_ms.max().unwrap_or(0),
        }
    }
}

/// An incoming snapshot transfer that was in progress when the node stopped. Its chunks are kept
/// until it resumes or its generation is swept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartialTransfer {
    pub group: GroupId,
    /// The generation that the snapshot is installed into.
    pub generation: Generation,
    pub manifest: SnapshotManifest,
}

/// One replica, as loaded from disk.
#[derive(Clone, Debug)]
pub struct BootReplica {
    pub group: GroupId,
    pub record: ReplicaRecord,
    pub progress: Progress,
    /// The entries after the applied index.
    pub tail: Vec<Entry>,
    /// The highest generation that may have data on disk. Higher generations are free to use.
    pub generation_max: Generation,
}
