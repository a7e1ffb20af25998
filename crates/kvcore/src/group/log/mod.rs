//! A group's log, as raft-rs's `Storage`: a bounded tail in memory, and the rest on disk.
//!
//! Invariants:
//!
//! - Unapplied entries are always in memory, so raft-rs can get every entry that it needs
//!   synchronously. Older entries are fetched without blocking the core.
//! - The term of every entry is known without a disk read.

pub(super) mod fetch;
#[cfg(test)]
mod tests;
pub(super) mod truncation;

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};

use crate::ids::{LogIndex, LogPosition, ReplicaId, Term};
use crate::storage::{Progress, ReplicaRecord};

/// The approximate size of an entry without its data, in bytes.
const ENTRY_OVERHEAD: u64 = 24;

/// The capacity, in entries, that a queue keeps when it empties.
const CAPACITY_KEPT: usize = 32;

/// Overrides which snapshot a replica is offered. The default is the newest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SnapshotChoice {
    /// Offer no snapshot: the replica is already receiving one, or is backing off after a failure.
    None,
    /// Prefer the snapshot at this index, which the replica has partly received.
    At(LogIndex),
}

/// A replica's log and its persistent Raft state.
#[derive(Debug)]
pub(crate) struct GroupLog {
    pub record: ReplicaRecord,
    pub progress: Progress,
    tail: VecDeque<Entry>,
    tail_bytes: u64,
    /// The size in bytes and the index of the largest recent entry.
    largest: (u64, LogIndex),
    last: LogIndex,
    /// The bytes of all entries that were appended since the replica started.
    appended_bytes: u64,
    fetched: Option<(LogIndex, Vec<Entry>)>,
    snapshots: Vec<Snapshot>,
    snapshot_choices: BTreeMap<ReplicaId, SnapshotChoice>,
    wanted_entries: Cell<bool>,
    wanted_snapshot: Cell<bool>,
}

impl GroupLog {
    pub fn new(record: ReplicaRecord, progress: Progress, tail: Vec<Entry>) -> Self {
        let last = tail.last().map_or(progress.applied.index, |entry| LogIndex(entry.index));
        Self {
            tail_bytes: tail.iter().map(entry_bytes).sum(),
            tail: tail.into(),
            largest: (0, LogIndex(0)),
            last,
            appended_bytes: 0,
            record,
            progress,
            fetched: None,
            snapshots: Vec::new(),
            snapshot_choices: BTreeMap::new(),
            wanted_entries: Cell::new(false),
            wanted_snapshot: Cell::new(false),
        }
    }

    pub fn last(&self) -> LogIndex {
        self.last
    }

    pub fn appended_bytes(&self) -> u64 {
        self.appended_bytes
    }

    /// Estimates the bytes of the entries after `index`. It assumes entries of equal size, because
    /// their real sizes are unknown after a restart.
    pub fn bytes_after(&self, index: LogIndex) -> u64 {
        let truncated = self.record.truncated.index;
        let all = self.last.get() - truncated.get();
        let later = self.last.get().saturating_sub(index.max(truncated).get());
        let bytes =
            u128::from(self.progress.log_bytes) * u128::from(later) / u128::from(all.max(1));
        u64::try_from(bytes).expect("it is a part of the log's size")
    }

    /// Appends entries, overwriting any conflicting suffix. Returns the old last index if stale
    /// entries remain after the new end, and whether `record.terms` changed.
    pub fn append(&mut self, entries: &[Entry]) -> (Option<LogIndex>, bool) {
        let Some(first) = entries.first().map(|entry| LogIndex(entry.index)) else {
            return (None, false);
        };
        let old_last = self.last;
        assert!(first <= old_last.next(), "raft-rs leaves no gap in the log");
        assert!(first > self.progress.applied.index, "raft-rs never overwrites applied entries");

        while self.tail.back().is_some_and(|entry| entry.index >= first.get()) {
            let dropped = entry_bytes(&self.tail.pop_back().expect("the tail is not empty"));
            self.tail_bytes -= dropped;
            self.progress.log_bytes = self.progress.log_bytes.saturating_sub(dropped);
        }

        let known = self.record.terms.len();
        while self.record.terms.last().is_some_and(|run| run.index >= first) {
            self.record.terms.pop();
        }
        let mut terms_changed = self.record.terms.len() < known;

        for entry in entries {
            let term = Term(entry.term);
            if self.record.terms.last().is_none_or(|run| run.term != term) {
                self.record.terms.push(LogPosition { index: LogIndex(entry.index), term });
                terms_changed = true;
            }

            let bytes = entry_bytes(entry);
            // Among entries of similar size, track the newest, because it stays in the log longest.
            if bytes >= self.large_entry_bytes() / 2 {
                self.largest = (bytes, LogIndex(entry.index));
            }
            self.tail_bytes += bytes;
            self.appended_bytes += bytes;
            self.progress.log_bytes += bytes;
            self.tail.push_back(entry.clone());
        }

        self.last = LogIndex(entries.last().expect("the entries are not empty").index);
        let stale_last = (self.last < old_last).then_some(old_last);
        (stale_last, terms_changed)
    }

    /// Returns clones of the unapplied entries.
    pub fn unapplied(&self) -> Vec<Entry> {
        self.unapplied_entries().cloned().collect()
    }

    pub fn unapplied_entries(&self) -> impl Iterator<Item = &Entry> {
        let applied = self.progress.applied.index.get();
        self.tail.iter().filter(move |entry| entry.index > applied)
    }

    /// Evicts applied entries from memory until the tail fits in `bytes_max`. Applied entries up to
    /// `unneeded` are always evicted.
    pub fn trim(&mut self, bytes_max: u64, unneeded: LogIndex) {
        while self.first_in_tail() <= self.progress.applied.index
            && (self.tail_bytes > bytes_max || self.first_in_tail() <= unneeded)
        {
            self.tail_bytes -= entry_bytes(&self.tail.pop_front().expect("the tail is not empty"));
        }
        release_capacity(&mut self.tail);
    }

    /// Returns the memory that the tail uses.
    pub fn memory_bytes(&self) -> u64 {
        self.tail_bytes + (self.tail.len() * size_of::<Entry>()) as u64
    }

    /// Returns the approximate size of the log's largest entry, or 0 if it is unknown.
    pub fn large_entry_bytes(&self) -> u64 {
        let (bytes, index) = self.largest;
        if index > self.record.truncated.index { bytes } else { 0 }
    }

    /// Returns whether the entry is in the log but not in memory.
    pub fn is_only_on_disk(&self, index: LogIndex) -> bool {
        self.record.truncated.index < index && index < self.first_in_tail()
    }

    /// Truncates the log up to and including `through`, but not past the applied index. Returns the
    /// half-open range of removed indexes.
    pub fn truncate(&mut self, through: LogIndex) -> Option<(LogIndex, LogIndex)> {
        let through = through.min(self.progress.applied.index);
        let from = self.record.truncated.index.next();
        if through < from {
            return None;
        }
        let term = self.term_of(through).expect("the log holds its applied entries");
        self.progress.log_bytes = self.bytes_after(through);
        self.record.truncated = LogPosition { index: through, term };
        while self.tail.front().is_some_and(|entry| entry.index <= through.get()) {
            self.tail_bytes -= entry_bytes(&self.tail.pop_front().expect("the tail is not empty"));
        }
        while self.record.terms.get(1).is_some_and(|run| run.index <= through.next()) {
            self.record.terms.remove(0);
        }
        if through == self.last {
            self.record.terms.clear();
        }
        Some((from, through.next()))
    }

    /// Truncates the entries up to `through` that are only on disk. All of them are applied.
    pub fn discard_unreadable(&mut self, through: LogIndex) {
        let through = through.min(LogIndex(self.first_in_tail().get() - 1));
        if through <= self.record.truncated.index {
            return;
        }

        let term = self.term_of(through).expect("the log holds its applied entries");
        self.progress.log_bytes = self.bytes_after(through);
        self.record.discard_log_through(LogPosition { index: through, term });
    }

    pub fn entries_in_memory(&self) -> Vec<Entry> {
        self.tail.iter().cloned().collect()
    }

    /// Replaces the whole log with a snapshot at `position`. Returns the half-open range of removed
    /// indexes.
    pub fn restore(&mut self, position: LogPosition) -> (LogIndex, LogIndex) {
        let applied = self.progress.applied.index;
        assert!(position.index >= applied, "a snapshot never lowers the applied index");
        let range = (self.record.truncated.index.next(), self.last.max(position.index).next());
        self.tail.clear();
        self.tail_bytes = 0;
        self.progress.log_bytes = 0;
        self.record.terms.clear();
        self.record.truncated = position;
        self.progress.applied = position;
        self.progress.commit = self.progress.commit.max(position.index);
        self.last = position.index;
        range
    }

    /// Returns the term of an entry in the log, or of the last truncated entry.
    pub fn term_of(&self, index: LogIndex) -> Option<Term> {
        if index == self.record.truncated.index {
            return Some(self.record.truncated.term);
        }
        if index < self.record.truncated.index || index > self.last {
            return None;
        }
        self.record.terms.iter().rev().find(|run| run.index <= index).map(|run| run.term)
    }

    /// Makes entries that were read from disk available to raft-rs until `clear_fetched`. Drops
    /// those that a new leader overwrote during the read.
    pub fn set_fetched(&mut self, low: LogIndex, mut entries: Vec<Entry>) {
        let is_overwritten = |it: &Entry| self.term_of(LogIndex(it.index)) != Some(Term(it.term));
        let kept = entries.iter().position(is_overwritten).unwrap_or(entries.len());
        entries.truncate(kept);
        self.fetched = Some((low, entries));
    }

    pub fn clear_fetched(&mut self) {
        self.fetched = None;
    }

    /// Returns whether raft-rs has requested entries that are not in memory since the last call.
    pub fn take_wanted_entries(&self) -> bool {
        self.wanted_entries.take()
    }

    /// Returns whether raft-rs has requested a snapshot that does not exist yet since the last
    /// call.
    pub fn take_wanted_snapshot(&self) -> bool {
        self.wanted_snapshot.take()
    }

    /// Sets the snapshots that raft-rs may offer, oldest first.
    pub fn offer_snapshots(&mut self, snapshots: Vec<Snapshot>) {
        self.snapshots = snapshots;
    }

    pub fn offered_snapshots(&self) -> &[Snapshot] {
        &self.snapshots
    }

    pub fn set_snapshot_choices(&mut self, snapshot_choices: BTreeMap<ReplicaId, SnapshotChoice>) {
        self.snapshot_choices = snapshot_choices;
    }

    fn first_in_tail(&self) -> LogIndex {
        LogIndex(self.last.next().get() - self.tail.len() as u64)
    }
}

impl Storage for GroupLog {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let hard_state = HardState {
            term: self.progress.term.get(),
            vote: self.progress.vote.get(),
            commit: self.progress.commit.get(),
            ..HardState::default()
        };
        Ok(RaftState::new(hard_state, self.record.configuration.to_conf_state()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        let bytes_max = max_size.into().unwrap_or(u64::MAX);
        if low <= self.record.truncated.index.get() {
            return Err(StorageError::Compacted.into());
        }
        assert!(high <= self.last.get() + 1, "raft-rs requests only entries that exist");

        if low >= self.first_in_tail().get() {
            let skip = usize::try_from(low - self.first_in_tail().get()).expect("fits memory");
            let count = usize::try_from(high - low).expect("fits memory");
            return Ok(limit_size(self.tail.iter().skip(skip).take(count), bytes_max));
        }

        if let Some((from, entries)) = &self.fetched
            && from.get() == low
            && !entries.is_empty()
        {
            let wanted = entries.iter().take_while(|entry| entry.index < high);
            return Ok(limit_size(wanted, bytes_max));
        }

        if context.can_async() {
            self.wanted_entries.set(true);
            return Err(StorageError::LogTemporarilyUnavailable.into());
        }

        // raft-rs requests only unapplied entries synchronously, and those are always in memory.
        Err(StorageError::Unavailable.into())
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index < self.record.truncated.index.get() {
            return Err(StorageError::Compacted.into());
        }
        self.term_of(LogIndex(index)).map(Term::get).ok_or(StorageError::Unavailable.into())
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.record.truncated.index.get() + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last.get())
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let unavailable = Err(StorageError::SnapshotTemporarilyUnavailable.into());
        let choice = self.snapshot_choices.get(&ReplicaId(to));
        if choice == Some(&SnapshotChoice::None) {
            return unavailable;
        }
        let is_usable = |snapshot: &&Snapshot| {
            let metadata = snapshot.get_metadata();
            let fresh = metadata.index >= self.record.truncated.index.get().max(request_index);
            fresh && contains_replica(metadata.get_conf_state(), to)
        };
        let is_chosen = |snapshot: &&Snapshot| {
            choice == Some(&SnapshotChoice::At(LogIndex(snapshot.get_metadata().index)))
        };
        let mut newest_first = self.snapshots.iter().rev().filter(is_usable);
        let found = newest_first.clone().find(is_chosen).or_else(|| newest_first.next());
        if let Some(snapshot) = found {
            return Ok(snapshot.clone());
        }
        self.wanted_snapshot.set(true);
        unavailable
    }
}

/// Returns whether a configuration contains a replica. A replica cannot use a snapshot from before
/// it was added.
fn contains_replica(state: &ConfState, replica: u64) -> bool {
    [
        state.get_voters(),
        state.get_learners(),
        state.get_voters_outgoing(),
        state.get_learners_next(),
    ]
    .iter()
    .any(|ids| ids.contains(&replica))
}

fn limit_size<'a>(entries: impl Iterator<Item = &'a Entry>, bytes_max: u64) -> Vec<Entry> {
    let mut bytes = 0_u64;
    let mut taken = Vec::new();
    for entry in entries {
        bytes = bytes.saturating_add(entry_bytes(entry));
        if bytes > bytes_max && !taken.is_empty() {
            break;
        }
        taken.push(entry.clone());
    }
    taken
}

/// Frees the capacity left over from a backlog. Otherwise every partition would keep its peak
/// capacity.
pub(super) fn release_capacity(entries: &mut VecDeque<Entry>) {
    if entries.capacity() > CAPACITY_KEPT.max(4 * entries.len()) {
        entries.shrink_to(CAPACITY_KEPT.max(2 * entries.len()));
    }
}

pub(crate) fn entry_bytes(entry: &Entry) -> u64 {
    (entry.data.len() + entry.context.len()) as u64 + ENTRY_OVERHEAD
}
