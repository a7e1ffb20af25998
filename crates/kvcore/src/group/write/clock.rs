//! The time that a leader puts into its entries.

use std::time::Duration;

use crate::clocks::JITTER_MS;
use crate::group::raft_group::RaftGroup;
use crate::group::turn::Turn;
use crate::level::Level;
use crate::partition::{EntryTime, TimeBase};
use crate::time::Time;

/// The minimum interval between entries that carry only the time. Without a timeline, a partition with
/// an offset and expiring rows logs its time whenever half the offset has elapsed, because a new leader
/// would mistake a longer gap for a clock step.
const TIME_ENTRY_INTERVAL_MIN: Duration = Duration::from_secs(1);

impl RaftGroup {
    /// Returns the time for the next entry, or `None` if the time is not known yet or the feature
    /// level is below 2.
    pub fn entry_time<R>(&self, turn: &Turn<'_, R>) -> Option<EntryTime> {
        // An earlier leader's entries may still change the time base.
        let has_latest_base = self.log().progress.applied.term == self.term();
        self.current_time(turn).filter(|time| time.base.is_none() || has_latest_base)
    }

    /// Returns whether records can expire, but this node has only its wall clock to go by. A clock that
    /// is behind would make it serve expired values.
    pub fn cannot_judge_expiry<R>(&self, turn: &Turn<'_, R>) -> bool {
        self.log().progress.state.expiring > 0
            && turn.level >= Level::CLUSTER_CLOCK
            && self.current_time(turn).is_none()
    }

    fn current_time<R>(&self, turn: &Turn<'_, R>) -> Option<EntryTime> {
        if turn.level < Level::CLUSTER_CLOCK {
            return None;
        }
        let (last, proposed_at) = self.last_entry_time();
        let elapsed_ms = proposed_at.map(|at| turn.now.since(at).as_millis());
        let elapsed_ms = elapsed_ms.map(|it| u64::try_from(it).unwrap_or(0));
        if turn.faults.own_clock() {
            return Some(last.next_by_wall(turn.clocks.own_ms(turn.now), elapsed_ms));
        }

        // A logged base or offset is honored at any level, because this node's view may be older than
        // the previous leader's.
        let has_timeline = turn.level >= Level::TIMELINES && !turn.faults.timeline_ignored();
        if has_timeline || last.base.is_some() {
            let cluster = turn.clocks.cluster_time(last.base.map(|it| it.timeline), turn.now)?;
            return Some(last.next(cluster, self.log().progress.state.has_deadlines()));
        }

        let wall_ms = turn.clocks.is_settled().then(|| turn.clocks.wall_ms(turn.now))?;
        if turn.level < Level::CLOCK_OFFSETS && last.ahead_ms == 0 {
            return Some(EntryTime { clock_ms: wall_ms, ..EntryTime::default() });
        }
        Some(last.next_by_wall(wall_ms, elapsed_ms))
    }

    /// Returns the latest entry time and, if this leader proposed that entry, when it did.
    fn last_entry_time(&self) -> (EntryTime, Option<Time>) {
        let state = &self.log().progress.state;
        match self.proposed_time {
            Some((entry_time, term, at))
                if term == self.term()
                    && entry_time.clock_ms.saturating_add(JITTER_MS) >= state.clock_ms =>
            {
                (entry_time, Some(at))
            }
            _ => {
                let ahead_ms = state.offset.ahead_ms;
                (EntryTime { clock_ms: state.clock_ms, ahead_ms, base: state.time_base }, None)
            }
        }
    }

    /// Returns the time base at the end of this leader's log.
    pub fn last_time_base(&self) -> Option<TimeBase> {
        self.last_entry_time().0.base
    }

    /// Returns whether this leader should log the time even without writes. Readers use the logged
    /// offset to translate expiry times, and a later leader may not know the logged timeline.
    pub fn is_time_entry_due<R>(&self, turn: &Turn<'_, R>) -> bool {
        let state = &self.log().progress.state;
        let needs_clock = state.has_deadlines() || state.offset.ahead_ms != 0;
        if !needs_clock || !self.is_leader() || !self.may_serve(turn) {
            return false;
        }

        let is_old = self.next_time_entry_in(turn).is_zero();
        let (last, _) = self.last_entry_time();
        let differs = |next: EntryTime| (next.ahead_ms, next.base) != (last.ahead_ms, last.base);
        self.entry_time(turn).is_some_and(|next| is_old || differs(next))
    }

    /// Returns how long this leader can wait before it must log the time, assuming that no clock
    /// steps.
    pub fn next_time_entry_in<R>(&self, turn: &Turn<'_, R>) -> Duration {
        let (last, proposed_at) = self.last_entry_time();
        let has_expiring_rows = self.log().progress.state.has_expiring_rows();
        if last.base.is_some() || last.ahead_ms == 0 || !has_expiring_rows {
            return Duration::MAX;
        }
        let interval = Duration::from_millis(last.ahead_ms.unsigned_abs() / 2);
        let interval = interval.max(TIME_ENTRY_INTERVAL_MIN);
        proposed_at.map_or(Duration::ZERO, |at| interval.saturating_sub(turn.now.since(at)))
    }

    /// Returns the partition's current time. It is never earlier than the logged time, even if
    /// clocks were set back.
    pub fn partition_ms<R>(&self, turn: &Turn<'_, R>) -> u64 {
        self.current_time(turn).unwrap_or_default().clock_ms.max(self.log().progress.state.clock_ms)
    }

    /// Publishes the partition's time to the read gate. It is a guess until the node knows the cluster's
    /// time and the partition follows that. A linearizable read can use a guess, because it requests an
    /// entry with the time before it treats a value as expired.
    pub fn publish_clock<R>(&self, turn: &Turn<'_, R>) {
        let state = &self.log().progress.state;
        if !state.has_expiring_rows() && !state.transactions.has_rows() {
            self.gate.note_clock_guessed(false);
            return;
        }

        let time = self.current_time(turn);
        let guess = || state.offset.to_partition(turn.clocks.wall_ms(turn.now));
        let clock_ms = time.map_or_else(guess, |time| time.clock_ms);
        self.gate.note_clock(clock_ms.max(state.clock_ms), turn.now);

        let timeline = |base: Option<TimeBase>| base.map(|base| base.timeline);
        let is_known = time.is_some_and(|time| timeline(time.base) == timeline(state.time_base));
        self.gate.note_clock_guessed(!is_known && state.expiring > 0);
    }
}
