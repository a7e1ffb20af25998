//! What the core keeps on disk, and what it needs of the disk.
//!
//! All writes of a turn go into one [`WriteBatch`]: it is atomic, takes effect in order, is visible
//! to reads at once, and is durable once a sync requested after it has completed. A crash may lose
//! a suffix of the batches written since the last completed sync, never one from their middle.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use placement::PartitionId;
use raft::eraftpb::Entry;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::cluster::{ClusterState, ViewChange};
use crate::codec::Since;
use crate::configuration::Configuration;
use crate::ids::{Generation, GroupId, LogIndex, LogPosition, ReplicaId, Term};
use crate::outline::Tenure;
use crate::partition::{Need, PartitionState, RowKind, RowRead};
use crate::snapshot::SnapshotManifest;

/// The part of a replica's durable state that changes seldom.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaRecord {
    /// Raft id of this replica.
    pub replica: ReplicaId,
    /// Place among the owners; lower ranks campaign earlier.
    pub rank: u8,
    /// Installation of the data that is current.
    pub generation: Generation,
    /// The last entry that is no longer in the log.
    pub truncated: LogPosition,
    /// For each term in the log, the first index of it, in order.
    pub terms: Vec<LogPosition>,
    /// The applied configuration.
    pub configuration: Configuration,
    /// The last comparison of all copies.
    #[serde(with = "Since::<3>")]
    pub compared: Comparison,
    /// The last tenures that were applied.
    #[serde(with = "Since::<8>")]
    pub tenures: Vec<Tenure>,
    /// Whether the log contradicts that of a leader with a majority.
    #[serde(with = "Since::<8>")]
    pub is_set_aside: bool,
}

/// A comparison of all copies of a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comparison {
    /// When it was made, in unix milliseconds by the partition's clock; 0 if none was made yet.
    pub at_ms: u64,
    /// Whether the copies differed.
    pub differ: bool,
}

/// The part of a replica's durable state that changes with every entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// Raft's current term.
    pub term: Term,
    /// Replica voted for in that term; 0 for none.
    pub vote: ReplicaId,
    /// Known committed index; at least the applied one.
    pub commit: LogIndex,
    /// The last applied entry.
    pub applied: LogPosition,
    /// State of the partition beside its records.
    pub state: PartitionState,
    /// Bytes of the entries in the log, roughly.
    pub log_bytes: u64,
}

/// One change of a batch.
#[derive(Clone, Debug)]
pub enum WriteOp {
    /// Append entries, contiguous and in order; equal indexes are overwritten.
    Append {
        /// The group whose log grows.
        group: GroupId,
        /// The entries.
        entries: Vec<Entry>,
    },
    /// Drop the entries with indexes in `from..to`.
    DropEntries {
        /// The group whose log shrinks.
        group: GroupId,
        /// First index dropped.
        from: LogIndex,
        /// First index kept.
        to: LogIndex,
    },
    /// Store a replica's record.
    Replica {
        /// The group.
        group: GroupId,
        /// Its record.
        record: ReplicaRecord,
    },
    /// Store a replica's progress.
    Progress {
        /// The group.
        group: GroupId,
        /// Its progress.
        progress: Progress,
    },
    /// Forget a replica for good: its record and progress go, its id is barred.
    Tombstone {
        /// The group.
        group: GroupId,
        /// The replica that ended here.
        replica: ReplicaId,
    },
    /// Store a key's record, or in [`Generation::system`] a row that no client sees.
    PutRecord {
        /// The key's partition.
        partition: PartitionId,
        /// Installation that the record belongs to.
        generation: Generation,
        /// The key.
        key: Bytes,
        /// The record's stored bytes.
        record: Bytes,
    },
    /// Remove a key's record.
    DeleteRecord {
        /// The key's partition.
        partition: PartitionId,
        /// Installation that the record belongs to.
        generation: Generation,
        /// The key.
        key: Bytes,
    },
    /// Store group 0's state machine.
    Cluster {
        /// The state as applied.
        state: Arc<ClusterState>,
    },
    /// Store what takes group 0's state machine on from what is stored. Since feature level 3.
    ClusterChange {
        /// The change.
        change: ViewChange,
    },
    /// Store the last verified view of the cluster state.
    View {
        /// The view.
        state: Arc<ClusterState>,
    },
    /// Store how long the node must not vote after a restart. Since feature level 9.
    ElectionTimeout {
        /// The longest election timeout under which a promise may still hold.
        timeout: Duration,
    },
}

/// The changes of one turn: all of them happen or none does.
#[must_use = "a batch does nothing until it is written"]
#[derive(Clone, Debug, Default)]
pub struct WriteBatch {
    /// The changes, in order.
    pub ops: Vec<WriteOp>,
}

impl WriteBatch {
    /// Whether there is nothing to write.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }
}

/// The store failed; the node must stop, since nothing is known of what is on disk.
#[derive(Clone, Debug, Error)]
#[error("{what}: {reason}")]
pub struct StoreError {
    /// What was being done.
    pub what: &'static str,
    /// The store's own words.
    pub reason: String,
}

impl StoreError {
    /// Stands in [`StoreError::what`] where the store lacks entries that this node had confirmed.
    pub const FORGOTTEN: &str = "the Raft log has lost entries";
}

/// A part of one partition's data cannot be read: damaged, or refused by the disk.
#[derive(Clone, Debug, Error)]
#[error("{reason}")]
pub struct Unreadable {
    /// The store's own words.
    pub reason: String,
}

/// Why the store does not return a row.
#[derive(Clone, Debug)]
pub enum ReadError {
    /// Only the disk knows. Nothing is wrong: the core asks for it by [`crate::Effect::Prefetch`].
    NotInMemory,
    /// This costs the node the replica's data, and nothing else.
    Unreadable(Unreadable),
}

/// Rows that a partition needs in order to apply its next entries.
#[derive(Clone, Debug)]
pub struct Prefetch {
    /// What to return with the rows.
    pub ticket: PrefetchTicket,
    /// The rows, in the order in which they are needed. The first one must be returned.
    pub rows: Vec<RowRead>,
    /// Rows that are needed whole are left out once they add up to more than this, except for the first one.
    pub bytes_max: usize,
}

/// The state of a partition of which rows are read. Nothing is written to it until they have come back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PrefetchTicket {
    /// The partition.
    pub partition: PartitionId,
    /// Its current generation.
    pub generation: Generation,
    /// The last entry that is applied.
    pub applied: LogIndex,
}

/// A row that was read for a [`Prefetch`], reduced by [`Need::of`]; none if there is no such row.
pub type FetchedRow = (RowRead, Result<Option<Bytes>, Unreadable>);

impl Prefetch {
    /// Reads the rows one after another, for stores that need no more than that.
    pub fn read_with(
        self,
        mut read: impl FnMut(Generation, &[u8]) -> Result<Option<Bytes>, Unreadable>,
    ) -> Vec<FetchedRow> {
        let (mut fetched, mut bytes) = (Vec::new(), 0);
        for wanted in self.rows {
            let row = read(self.ticket.generation.of(wanted.kind), &wanted.key);
            let row = row.map(|row| row.map(|row| wanted.need.of(&row)));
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
    /// Where this installation keeps rows of a kind.
    #[must_use]
    pub fn of(self, kind: RowKind) -> Self {
        match kind {
            RowKind::Record => self,
            RowKind::System => self.system(),
        }
    }
}

/// What the core asks of the store within a turn. Reads never wait for the disk.
pub trait Store {
    /// What is stored under a key in one installation of its partition, reduced by [`Need::of`].
    ///
    /// # Errors
    /// [`ReadError`].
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
    /// [`StoreError`] stops the node.
    fn write(&mut self, batch: WriteBatch) -> Result<(), StoreError>;
}

/// What a node finds on its disk when it starts.
#[derive(Clone, Debug, Default)]
pub struct Boot {
    /// The replicas held here.
    pub replicas: Vec<BootReplica>,
    /// Replicas that ended here.
    pub tombstones: Vec<(GroupId, ReplicaId)>,
    /// State machine of group 0, if one of its replicas is here.
    pub cluster: Option<Arc<ClusterState>>,
    /// The last verified view.
    pub view: Option<Arc<ClusterState>>,
    /// See [`WriteOp::ElectionTimeout`]; none if the node has only used the default.
    pub election_timeout: Option<Duration>,
    /// Copies that replicas held here had begun to take.
    pub partial_copies: Vec<PartialCopy>,
}

/// A copy that was under way when the node stopped; its chunks are kept until it goes on or its
/// generation is swept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PartialCopy {
    /// The group.
    pub group: GroupId,
    /// The generation that it is taken into.
    pub generation: Generation,
    /// What is taken.
    pub manifest: SnapshotManifest,
}

/// One replica as found on disk.
#[derive(Clone, Debug)]
pub struct BootReplica {
    /// Its group.
    pub group: GroupId,
    /// Its record.
    pub record: ReplicaRecord,
    /// Its progress.
    pub progress: Progress,
    /// The entries after the applied index.
    pub tail: Vec<Entry>,
    /// The highest generation of which data may be on disk; later ones are free to use.
    pub generation_max: Generation,
}
