//! What one directory knows about its replica of a partition.

use kvcore::storage::{Progress, ReplicaRecord};
use kvcore::{LogIndex, LogPosition, Term};
use placement::PartitionId;
use storage::{RowsState, StoppedStore, WalScope};

use super::warn;

pub(super) struct Holder<'a> {
    pub store: &'a StoppedStore,
    pub partition: PartitionId,
    /// The newest known record and progress.
    pub record: &'a ReplicaRecord,
    pub progress: Progress,
    /// All known versions of the record that differ in their terms.
    pub records: &'a [ReplicaRecord],
    /// The progress from which a replay starts, and how the stored rows relate to it.
    pub base: Progress,
    pub rows: RowsState,
    /// The most advanced entry that the replica is known to have had.
    pub last: LogPosition,
    /// The number of lost batches that may have appended after `last`.
    pub lost_after_append: u64,
    /// Whether `progress` is the last that the replica wrote.
    pub is_progress_current: bool,
}

impl<'a> Holder<'a> {
    /// Returns `None` if the store has no replica, or one that is waiting for its first snapshot.
    /// `last` is only the applied position until [`Holder::read_tail`] is called.
    pub fn of(store: &'a StoppedStore, partition: PartitionId) -> Option<Self> {
        let (record, progress) = store.replicas.get(&partition)?;
        let mut holder = Self {
            store,
            partition,
            record,
            progress: *progress,
            records: std::slice::from_ref(record),
            base: *progress,
            rows: RowsState::AtBase,
            last: progress.applied,
            lost_after_append: 0,
            is_progress_current: true,
        };
        if let Some(salvage) = &store.salvage {
            let salvaged = salvage.replicas.get(&partition)?;
            holder.records = &salvaged.records;
            holder.base = salvaged.base;
            holder.rows = salvaged.rows;
            holder.lost_after_append = salvaged.lost_after_append;
            holder.is_progress_current = salvaged.is_progress_current;
        }
        (progress.applied.index > LogIndex(0)).then_some(holder)
    }

    /// Finds the last entry within `scope`.
    pub fn read_tail(&mut self, scope: WalScope) {
        let applied = match scope {
            WalScope::All => self.progress.applied,
            WalScope::BeforeDamage => self.base.applied,
        };

        let mut last = applied;
        let read = self.store.entries_after(self.partition, applied.index, scope, |entry| {
            let position = LogPosition { index: LogIndex(entry.index), term: Term(entry.term) };
            last = std::cmp::max_by_key(last, position, recency);
        });
        self.last = last;

        if let Err(error) = read {
            self.lost_after_append = u64::MAX;
            self.warn_of_lost_writes(last.index, &self.store.describe(&error));
        }
    }

    pub fn warn_of_lost_writes(&self, after: LogIndex, reason: &str) {
        let partition = self.partition;
        let path = self.store.path.display();
        warn(&format!(
            "partition {partition} in {path} lacks the writes after log entry {after}: {reason}"
        ));
    }
}

/// Orders positions as Raft orders logs by their last entries.
pub(super) fn recency(position: &LogPosition) -> (Term, LogIndex) {
    (position.term, position.index)
}
