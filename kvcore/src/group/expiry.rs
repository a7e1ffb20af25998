//! What has expired is removed by a command of the leader, so that all replicas remove it at the same place of the
//! log. Readers do not wait for that: they are told what time it is.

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

/// Rows that are removed with one command: a millisecond's work, so that nobody waits long behind it.
pub const DUE_ROWS_MAX: usize = 128;
/// An answer of the shell, or a command, that did not come after this long was lost with a leadership.
const PATIENCE: Duration = Duration::from_secs(5);
/// How much later than it expired something may be removed before that is in a hurry.
const LATE_MS: u64 = 60_000;

/// What a leader knows of the next thing to expire.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Expiry {
    /// Nothing expires before then, in unix milliseconds; 0 if that is not known.
    next_ms: u64,
    /// Everything that expired before then is removed. The store walks over what was removed until it has compacted
    /// it, so the next look begins here.
    removed_ms: u64,
    /// The same once what was found is removed.
    found_ms: u64,
    /// Since when the shell looks for what has expired, or that is being removed.
    under_way: Option<Time>,
}

impl Expiry {
    /// Something expires then. Clients can name any time, also one before what was removed last.
    pub fn note(&mut self, at_ms: u64) {
        self.next_ms = self.next_ms.min(at_ms);
        self.removed_ms = self.removed_ms.min(at_ms);
    }

    /// When the leader has to look again, in unix milliseconds; 0 while it is looking.
    pub fn next_ms(&self) -> u64 {
        if self.under_way.is_some() { 0 } else { self.next_ms }
    }

    fn is_due(&self, now_ms: u64, now: Time) -> bool {
        match self.under_way {
            Some(since) => now.since(since) >= PATIENCE,
            None => self.next_ms <= now_ms,
        }
    }

    /// Whether removing has fallen behind, as far as that is known.
    fn is_late(&self, now_ms: u64) -> bool {
        let since_ms = self.removed_ms.max(self.next_ms);
        since_ms > 0 && now_ms.saturating_sub(since_ms) > LATE_MS
    }

    /// The shell looks. What is written from now on it may not see.
    fn look(&mut self, now: Time) {
        self.under_way = Some(now);
        self.next_ms = u64::MAX;
        self.found_ms = 0;
    }

    /// The shell has found nothing that expires before then.
    fn nothing_before(&mut self, at_ms: u64) {
        self.under_way = None;
        self.note(at_ms);
    }

    /// What was found is removed, as far as it had expired by the partition's clock: it has to be looked again.
    pub fn removed(&mut self, clock_ms: u64) {
        // What was written since the shell looked is not among it.
        let removed_ms = self.found_ms.min(clock_ms).min(self.next_ms).max(self.removed_ms);
        *self = Self { removed_ms, ..Self::default() };
    }

    /// The data or the leader is another: nothing is known.
    pub fn forget(&mut self) {
        *self = Self::default();
    }
}

impl Expiry {
    /// Whether something has expired that this leader is not removing yet.
    pub fn has_expired<R>(&self, raft: &RaftGroup, turn: &Turn<'_, R>) -> bool {
        let state = raft.log().progress.state;
        if !state.has_endings() || !raft.is_leader() || !raft.may_serve(turn) {
            return false;
        }
        self.is_due(raft.partition_ms(turn), turn.now)
    }

    /// Whether what has expired here is removed later than it should be.
    pub fn is_late_to_remove<R>(&self, raft: &RaftGroup, turn: &Turn<'_, R>) -> bool {
        self.is_late(raft.partition_ms(turn))
    }

    /// Has the shell look for what has expired.
    pub fn start_search<R>(&mut self, raft: &RaftGroup, turn: &mut Turn<'_, R>) {
        self.look(turn.now);
        let (group, generation) = (raft.group, raft.log().record.generation);
        let (from_ms, through_ms) = (self.removed_ms, raft.partition_ms(turn));
        turn.effects.push(Effect::FindExpired { group, generation, from_ms, through_ms });
    }

    /// The shell has found these rows, and says when the next thing expires.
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
        // After a quiet hour, what expires now has not waited.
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
        // An answer that never comes is not waited for for ever.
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
