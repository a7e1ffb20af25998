//! Removal of expired rows.
//!
//! The leader proposes a command that lists the expired rows, so that all replicas remove them at
//! the same log index. Readers do not wait for the removal: they compare expiry times with the
//! partition's clock.
//!
//! A large bucket of idempotency records is listed as a whole, and removed by one range deletion.
//!
//! Removal is slow enough not to delay clients, but never slower than their writes: while rows are
//! due, each new expiring row earns credit for further removals. An idle node removes a backlog faster.

use std::time::Duration;

use bytes::Bytes;

use super::proposals::GroupCommand;
use super::propose::Proposer;
use crate::event::Effect;
use crate::group::raft_group::RaftGroup;
use crate::group::turn::Turn;
use crate::partition::Command;
use crate::partition::system::{Expiration, ExpiryTarget, bucket_end_ms};
use crate::time::Time;

/// The rows that one command removes without credit. That is about a millisecond of work.
pub(crate) const EXPIRY_BATCH_ROWS: usize = 128;
/// The credit that a hundred new rows earn. A backlog drains, but takes little from busy clients.
const CREDIT_PERCENT: usize = 125;
/// The most credit that one command uses.
const CREDIT_MAX: usize = 8192;
/// The maximum bytes of row keys in one command.
pub const EXPIRED_BYTES_MAX: usize = 1 << 20;
/// A search or a command that has not completed within this time is considered lost in a leader
/// change.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How long after its expiry a row may remain before its removal counts as late and gets priority.
const LATE_MS: u64 = 60_000;

/// Tracks when the leader next has to remove expired rows.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ExpiryTracker {
    /// A lower bound for the next expiry time, in Unix milliseconds, or 0 if unknown.
    next_ms: u64,
    /// All rows that expired before this time have been removed. The next search starts here,
    /// because the store would otherwise scan their tombstones until they are compacted.
    removed_ms: u64,
    /// The value that `removed_ms` can advance to once the rows from the last search are removed.
    found_ms: u64,
    /// When the search in progress started. Stays set until the rows that it found are removed.
    in_progress_since: Option<Time>,
    /// The rows that writes have earned for the next command.
    credit: usize,
    /// How long the first row that the last search left behind had been due.
    lag_ms: u64,
}

impl ExpiryTracker {
    /// Records that a row expires at `at_ms`. Clients can set any expiry time, even one before
    /// `removed_ms`.
    pub fn note_expiry(&mut self, at_ms: u64) {
        self.next_ms = self.next_ms.min(at_ms);
        self.removed_ms = self.removed_ms.min(at_ms);
    }

    /// Records that an entry at `clock_ms` has written this many expiring rows.
    pub fn note_written(&mut self, rows: usize, clock_ms: u64) {
        if self.next_ms() <= clock_ms {
            self.credit = (self.credit + (rows * CREDIT_PERCENT).div_ceil(100)).min(CREDIT_MAX);
        }
    }

    /// Returns whether writes have earned a command of their own.
    pub fn has_credit(&self) -> bool {
        self.credit >= EXPIRY_BATCH_ROWS
    }

    /// Returns how far removal is behind.
    pub fn lag(&self) -> Duration {
        Duration::from_millis(self.lag_ms)
    }

    /// Returns when the leader must search again, in Unix milliseconds, or 0 while a search is in
    /// progress.
    pub fn next_ms(&self) -> u64 {
        if self.in_progress_since.is_some() { 0 } else { self.next_ms }
    }

    fn is_due(&self, now_ms: u64, now: Time) -> bool {
        match self.in_progress_since {
            Some(since) => now.since(since) >= TIMEOUT,
            None => self.next_ms <= now_ms,
        }
    }

    /// Returns whether removal is known to have fallen behind.
    fn is_late(&self, now_ms: u64) -> bool {
        let since_ms = self.removed_ms.max(self.next_ms);
        since_ms > 0 && now_ms.saturating_sub(since_ms) > LATE_MS
    }

    /// Records the start of a search. The search may miss rows that are written from now on.
    fn note_search_started(&mut self, now: Time) {
        self.in_progress_since = Some(now);
        self.next_ms = u64::MAX;
        self.found_ms = 0;
    }

    /// Records that the search found no row that expires before `at_ms`.
    fn note_nothing_before(&mut self, at_ms: u64) {
        self.in_progress_since = None;
        self.note_expiry(at_ms);
    }

    /// Records that the rows from the search were removed, if they had expired by the partition's
    /// `clock_ms`. Another search is then due.
    pub fn note_removed(&mut self, clock_ms: u64) {
        // Do not skip rows that were written after the search started.
        let removed_ms = self.found_ms.min(clock_ms).min(self.next_ms).max(self.removed_ms);
        *self = Self { removed_ms, credit: self.credit, lag_ms: self.lag_ms, ..Self::default() };
    }

    /// Resets the tracker after a snapshot or a leader change.
    pub fn reset(&mut self) {
        *self = Self::default();
    }
}

impl ExpiryTracker {
    /// Returns whether this leader should start a search for expired rows.
    pub fn has_expired<R>(&self, raft: &RaftGroup, turn: &Turn<'_, R>) -> bool {
        let state = raft.log().progress.state;
        if !state.has_expiring_rows() || !raft.is_leader() || !raft.may_serve(turn) {
            return false;
        }
        self.is_due(raft.partition_ms(turn), turn.now)
    }

    /// Returns whether the removal of this partition's expired rows has fallen behind.
    pub fn is_removal_late<R>(&self, raft: &RaftGroup, turn: &Turn<'_, R>) -> bool {
        self.is_late(raft.partition_ms(turn))
    }

    /// Requests a search for this many batches of expired rows, or for more if writes have earned that.
    pub fn start_search<R>(&mut self, raft: &RaftGroup, batches: usize, turn: &mut Turn<'_, R>) {
        self.note_search_started(turn.now);
        let group = raft.group;
        let generation = raft.log().record.generation;
        let from_ms = self.removed_ms;
        let through_ms = raft.partition_ms(turn);
        let rows_max = std::mem::take(&mut self.credit).max(batches * EXPIRY_BATCH_ROWS);
        turn.effects.push(Effect::FindExpired { group, generation, from_ms, through_ms, rows_max });
    }

    /// Proposes the removal of the `due` rows that a search found. `next_ms` is the expiry time of
    /// the next row.
    pub fn search_completed<R>(
        &mut self,
        raft: &RaftGroup,
        proposer: &mut Proposer<R>,
        due: Vec<Bytes>,
        next_ms: u64,
        turn: &mut Turn<'_, R>,
    ) {
        self.lag_ms = raft.partition_ms(turn).saturating_sub(next_ms);
        let Some(last) = due.last().and_then(Expiration::parse) else {
            self.note_nothing_before(next_ms);
            return;
        };
        if raft.is_leader() {
            self.found_ms = last.at_ms;
            let due = with_whole_buckets(&due, turn.settings.range_deletion_rows_min);
            proposer.submit(raft, GroupCommand::Partition(Command::Expire { due }), None, turn);
        }
    }
}

/// Replaces the rows of each bucket by the bucket itself, if there are at least `rows_min`.
fn with_whole_buckets(due: &[Bytes], rows_min: usize) -> Vec<Bytes> {
    let mut listed = Vec::new();
    for rows in due.chunk_by(|row, next| bucket_end_ms(row) == bucket_end_ms(next)) {
        match bucket_end_ms(&rows[0]).filter(|_| rows.len() >= rows_min) {
            Some(at_ms) => listed.push(Expiration { at_ms, target: ExpiryTarget::Bucket }.row()),
            None => listed.extend_from_slice(rows),
        }
    }
    listed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_bucket_is_listed_as_a_whole() {
        let row = |at_ms, target| Expiration { at_ms, target }.row();
        let key = |at_ms| row(at_ms, ExpiryTarget::Record("k".into()));
        let record =
            |at_ms, name: &'static str| row(at_ms, ExpiryTarget::BucketRecord(name.into()));

        let due = [key(1), key(2), record(2, "a"), record(2, "b"), record(3, "a"), key(4)];
        let listed = [key(1), key(2), row(2, ExpiryTarget::Bucket), record(3, "a"), key(4)];
        assert_eq!(with_whole_buckets(&due, 2), listed);
        assert_eq!(with_whole_buckets(&due, 3), due);
    }

    #[test]
    fn removal_is_late_a_minute_after_the_last_removed_row_expired() {
        let mut expiry =
            ExpiryTracker { found_ms: 500, next_ms: u64::MAX, ..ExpiryTracker::default() };
        assert!(!ExpiryTracker::default().is_late(u64::MAX));
        expiry.note_removed(1000);
        assert!(!expiry.is_late(500 + LATE_MS) && expiry.is_late(501 + LATE_MS));
        // After an idle hour, a row that has just expired is not late.
        let hour = 3_600_000;
        expiry.note_search_started(Time::from_nanos(1));
        expiry.note_nothing_before(hour);
        assert!(!expiry.is_late(hour + LATE_MS) && expiry.is_late(hour + LATE_MS + 1));
    }

    #[test]
    fn an_expiry_written_during_a_search_is_not_lost() {
        let now = Time::from_nanos(1);
        let mut expiry = ExpiryTracker::default();
        assert!(expiry.is_due(10, now));
        expiry.note_search_started(now);
        assert!(!expiry.is_due(10, now));
        expiry.note_expiry(50);
        expiry.note_nothing_before(1000);
        assert!(!expiry.is_due(49, now) && expiry.is_due(50, now));
        // A search that never completes times out.
        expiry.note_search_started(now);
        assert!(expiry.is_due(10, now + TIMEOUT));
    }

    #[test]
    fn the_next_search_covers_rows_written_during_the_last_search() {
        let mut expiry = ExpiryTracker::default();
        expiry.note_search_started(Time::from_nanos(1));
        expiry.note_expiry(50);
        expiry.found_ms = 500;
        expiry.note_removed(1000);
        assert_eq!(expiry.removed_ms, 50);
    }
}
