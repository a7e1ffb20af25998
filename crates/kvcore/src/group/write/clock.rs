//! A group's clock: the median of its voters' wall clocks, plus the partition's offset.

use std::time::Duration;

use crate::group::raft_group::RaftGroup;
use crate::group::turn::Turn;
use crate::ids::ReplicaId;
use crate::level::Level;
use crate::partition::{EntryTime, JITTER_MS};

/// The minimum interval between entries that carry only the time. A partition with an offset and
/// expiring rows logs its time whenever half the offset has elapsed, because a new leader would
/// mistake a longer gap for a clock step.
const TIME_ENTRY_INTERVAL_MIN: Duration = Duration::from_secs(1);

impl RaftGroup {
    /// Returns the time for the next entry, or `None` if the time is not known yet or the feature
    /// level is below 2.
    pub fn entry_time<R>(&self, turn: &Turn<'_, R>) -> Option<EntryTime> {
        let (last, elapsed) = self.last_entry_time(turn);
        let wall_ms = self.wall_ms(last.clock_ms.saturating_sub(last.ahead_ms), turn)?;
        // An existing offset is honored at any level, because this node's view may be older than
        // its previous leader's.
        if turn.level < Level::CLOCK_OFFSETS && last.ahead_ms == 0 {
            return Some(EntryTime { clock_ms: wall_ms, ahead_ms: 0 });
        }
        Some(last.next(wall_ms, elapsed.map(|it| u64::try_from(it.as_millis()).unwrap_or(0))))
    }

    /// Returns the latest entry time and, if this leader proposed that entry, the time elapsed
    /// since.
    fn last_entry_time<R>(&self, turn: &Turn<'_, R>) -> (EntryTime, Option<Duration>) {
        let state = &self.log().progress.state;
        match self.proposed_time {
            Some((entry_time, term, at))
                if term == self.term()
                    && entry_time.clock_ms.saturating_add(JITTER_MS) >= state.clock_ms =>
            {
                (entry_time, Some(turn.now.since(at)))
            }
            _ => (EntryTime { clock_ms: state.clock_ms, ahead_ms: state.offset.ahead_ms }, None),
        }
    }

    fn wall_ms<R>(&self, before_ms: u64, turn: &Turn<'_, R>) -> Option<u64> {
        if turn.level < Level::CLUSTER_CLOCK {
            return None;
        }
        if turn.faults.own_clock() {
            return Some(turn.clocks.own_ms(turn.now));
        }
        let configuration = self.configuration();
        let node = |id: &ReplicaId| configuration.node_of(*id);
        let local_node = node(&self.id)?;
        let voters = configuration.voters.iter().filter_map(node);

        let before_ms = match before_ms.max(self.log().progress.state.wall_ms()) {
            // The partition has never logged a time, so a bound that is too high expires nothing.
            0 => turn.view.as_ref().map_or(0, |view| view.ring.activated_at_ms()),
            logged_ms => logged_ms,
        };
        turn.clocks.median_ms(local_node, voters, before_ms, turn.now)
    }

    /// Returns whether this leader should log the time even without writes. Readers use the logged
    /// offset to translate expiry times.
    pub fn is_time_entry_due<R>(&self, turn: &Turn<'_, R>) -> bool {
        let state = &self.log().progress.state;
        let needs_clock = state.has_expiring_rows() || state.offset.ahead_ms > 0;
        if !needs_clock || !self.is_leader() || !self.may_serve(turn) {
            return false;
        }
        let is_old = self.next_time_entry_in(turn).is_zero();
        let (last, _) = self.last_entry_time(turn);
        self.entry_time(turn).is_some_and(|next| is_old || next.ahead_ms != last.ahead_ms)
    }

    /// Returns how long this leader can wait before it must log the time, assuming that no clock
    /// steps.
    pub fn next_time_entry_in<R>(&self, turn: &Turn<'_, R>) -> Duration {
        let (last, elapsed) = self.last_entry_time(turn);
        if last.ahead_ms == 0 || !self.log().progress.state.has_expiring_rows() {
            return Duration::MAX;
        }
        let interval = Duration::from_millis(last.ahead_ms / 2).max(TIME_ENTRY_INTERVAL_MIN);
        elapsed.map_or(Duration::ZERO, |elapsed| interval.saturating_sub(elapsed))
    }

    /// Returns the partition's current time. It is never earlier than the logged time, even if
    /// clocks were set back.
    pub fn partition_ms<R>(&self, turn: &Turn<'_, R>) -> u64 {
        self.entry_time(turn).unwrap_or_default().clock_ms.max(self.log().progress.state.clock_ms)
    }

    /// Publishes the partition's time to the read gate. While the time is unknown, publishes an
    /// upper bound. That is safe because a reader requests an entry with the time before it treats
    /// a value as expired.
    pub fn publish_clock<R>(&self, turn: &Turn<'_, R>) {
        let state = &self.log().progress.state;
        if state.has_expiring_rows() || state.transactions.has_rows() {
            let latest = || state.offset.to_partition(turn.clocks.latest_ms(turn.now));
            let clock_ms =
                self.entry_time(turn).map_or_else(latest, |entry_time| entry_time.clock_ms);
            self.gate.note_clock(clock_ms.max(state.clock_ms), turn.now);
        }
    }
}
