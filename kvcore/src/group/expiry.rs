//! Removal of expired rows.
//!
//! The leader proposes a command that lists the expired rows, so that all replicas remove them at the same log index. Readers do not wait for the removal: they compare expiry times with the partition's clock.

use std::time::Duration;

use bytes::Bytes;

use super::proposals::Work;
use super::propose::Proposer;
use super::raft_group::RaftGroup;
use super::turn::Turn;
use crate::event::Effect;
use crate::partition::Command;
use crate::partition::system::Due;
use crate::time::Time;

/// The maximum number of rows that one command removes. That is about a millisecond of work, so other commands are not delayed for long.
pub const DUE_ROWS_MAX: usize = 128;
/// A search or a command that has not completed within this time is considered lost in a leader change.
const PATIENCE: Duration = Duration::from_secs(5);
/// How long after its expiry a row may remain before its removal counts as late and gets priority.
const LATE_MS: u64 = 60_000;

/// Tracks when the leader next has to remove expired rows.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Expiry {
    /// A lower bound for the next expiry time, in Unix milliseconds, or 0 if unknown.
    next_ms: u64,
    /// All rows that expired before this time have been removed. The next search starts here, because the store would otherwise scan their tombstones until they are compacted.
    removed_ms: u64,
    /// The value that `removed_ms` can advance to once the rows from the last search are removed.
    found_ms: u64,
    /// When the search in progress started. Stays set until the rows that it found are removed.
    under_way: Option<Time>,
}

impl Expiry {
    /// Records that a row expires at `at_ms`. Clients can set any expiry time, even one before `removed_ms`.
    pub fn note(&mut self, at_ms: u64) {
        self.next_ms = self.next_ms.min(at_ms);
        self.removed_ms = self.removed_ms.min(at_ms);
    }

    /// Returns when the leader must search again, in Unix milliseconds, or 0 while a search is in progress.
    pub fn next_ms(&self) -> u64 {
        if self.under_way.is_some() { 0 } else { self.next_ms }
    }

    fn is_due(&self, now_ms: u64, now: Time) -> bool {
        match self.under_way {
            Some(since) => now.since(since) >= PATIENCE,
            None => self.next_ms <= now_ms,
        }
    }

    /// Returns whether removal is known to have fallen behind.
    fn is_late(&self, now_ms: u64) -> bool {
        let since_ms = self.removed_ms.max(self.next_ms);
        since_ms > 0 && now_ms.saturating_sub(since_ms) > LATE_MS
    }

    /// Records the start of a search. The search may miss rows that are written from now on.
    fn look(&mut self, now: Time) {
        self.under_way = Some(now);
        self.next_ms = u64::MAX;
        self.found_ms = 0;
    }

    /// Records that the search found no row that expires before `at_ms`.
    fn nothing_before(&mut self, at_ms: u64) {
        self.under_way = None;
        self.note(at_ms);
    }

    /// Records that the rows from the search were removed, if they had expired by the partition's `clock_ms`. Another search is then due.
    pub fn removed(&mut self, clock_ms: u64) {
        // Do not skip rows that were written after the search started.
        let removed_ms = self.found_ms.min(clock_ms).min(self.next_ms).max(self.removed_ms);
        *self = Self { removed_ms, ..Self::default() };
    }

    /// Resets the tracker after a snapshot or a leader change.
    pub fn forget(&mut self) {
        *self = Self::default();
    }
}

impl Expiry {
    /// Returns whether this leader should start a search for expired rows.
    pub fn has_expired<R>(&self, raft: &RaftGroup, turn: &Turn<'_, R>) -> bool {
        let state = raft.log().progress.state;
        if !state.has_endings() || !raft.is_leader() || !raft.may_serve(turn) {
            return false;
        }
        self.is_due(raft.partition_ms(turn), turn.now)
    }

    /// Returns whether the removal of this partition's expired rows has fallen behind.
    pub fn is_late_to_remove<R>(&self, raft: &RaftGroup, turn: &Turn<'_, R>) -> bool {
        self.is_late(raft.partition_ms(turn))
    }

    /// Requests a search for expired rows from the driver.
    pub fn start_search<R>(&mut self, raft: &RaftGroup, turn: &mut Turn<'_, R>) {
        self.look(turn.now);
        let (group, generation) = (raft.group, raft.log().record.generation);
        let (from_ms, through_ms) = (self.removed_ms, raft.partition_ms(turn));
        turn.effects.push(Effect::FindExpired { group, generation, from_ms, through_ms });
    }

    /// Proposes the removal of the `due` rows that a search found. If it found none, `next_ms` is the next expiry time.
    pub fn found<R>(
        &mut self,
        raft: &RaftGroup,
        proposer: &mut Proposer<R>,
        due: Vec<Bytes>,
        next_ms: u64,
        turn: &mut Turn<'_, R>,
    ) {
        let Some(last) = due.last().and_then(Due::parse) else {
            self.nothing_before(next_ms);
            return;
        };
        if raft.is_leader() {
            self.found_ms = last.at_ms;
            proposer.submit(raft, Work::Partition(Command::Expire { due }), None, turn);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removing_is_late_a_minute_after_the_last_that_was_removed() {
        let mut expiry = Expiry { found_ms: 500, next_ms: u64::MAX, ..Expiry::default() };
        assert!(!Expiry::default().is_late(u64::MAX));
        expiry.removed(1000);
        assert!(!expiry.is_late(500 + LATE_MS) && expiry.is_late(501 + LATE_MS));
        // After an idle hour, a row that has just expired is not late.
        let hour = 3_600_000;
        expiry.look(Time::from_nanos(1));
        expiry.nothing_before(hour);
        assert!(!expiry.is_late(hour + LATE_MS) && expiry.is_late(hour + LATE_MS + 1));
    }

    #[test]
    fn what_is_written_while_the_shell_looks_is_not_forgotten() {
        let (now, mut expiry) = (Time::from_nanos(1), Expiry::default());
        assert!(expiry.is_due(10, now));
        expiry.look(now);
        assert!(!expiry.is_due(10, now));
        expiry.note(50);
        expiry.nothing_before(1000);
        assert!(!expiry.is_due(49, now) && expiry.is_due(50, now));
        // A search that never completes times out.
        expiry.look(now);
        assert!(expiry.is_due(10, now + PATIENCE));
    }

    #[test]
    fn the_next_look_begins_no_later_than_what_was_written_during_the_last() {
        let mut expiry = Expiry::default();
        expiry.look(Time::from_nanos(1));
        expiry.note(50);
        expiry.found_ms = 500;
        expiry.removed(1000);
        assert_eq!(expiry.removed_ms, 50);
    }
}
