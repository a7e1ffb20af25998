//! The time that a leader puts into its entries.

use placement::NodeId;
use raft::eraftpb::{EntryType, Message, MessageType};

use crate::clocks::{JITTER_MS, TimeSource};
use crate::group::raft_group::RaftGroup;
use crate::group::turn::Turn;
use crate::partition::{EntryTime, TimeBase};
use crate::time::Time;

/// How the last entry has reached a replica.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LastEntry {
    seen_at: Time,
    /// The leader that has read the entry's time, if this replica has seen the entry before its commit.
    source: Option<TimeSource>,
}

impl RaftGroup {
    pub fn note_proposed_time(&mut self, time: EntryTime, now: Time) {
        self.proposed_time = Some((time, self.term()));
        self.last_entry = LastEntry { seen_at: now, source: Some(TimeSource::Local) };
    }

    /// Records the entries in a message that is about to be stepped, if they will end the log.
    pub fn note_received_entries<R>(
        &mut self,
        from: NodeId,
        message: &Message,
        turn: &Turn<'_, R>,
    ) {
        let now = turn.now;
        if message.term < self.term().get() {
            return;
        }
        if message.get_msg_type() == MessageType::MsgSnapshot {
            self.last_entry = LastEntry { seen_at: now, source: None };
        }

        let log = &self.raw.raft.raft_log;
        let Some(last) = message.entries.last() else { return };
        let is_new = last.index > log.last_index() || !log.match_term(last.index, last.term);
        if is_new && log.match_term(message.index, message.log_term) {
            let has_time = last.get_entry_type() == EntryType::EntryNormal && !last.data.is_empty();
            let is_proposal = has_time && last.term == message.term && last.index > message.commit;
            let source = turn.clocks.peer_source(from, now).filter(|_| is_proposal);
            self.last_entry = LastEntry { seen_at: now, source };
        }
    }

    /// Returns the time for the next entry, or `None` if the time is not known yet.
    pub fn entry_time<R>(&self, turn: &Turn<'_, R>) -> Option<EntryTime> {
        self.current_time(turn).filter(|time| time.base.is_none() || self.has_latest_base())
    }

    /// Returns whether no earlier leader's entry can still change the time base.
    fn has_latest_base(&self) -> bool {
        self.log().progress.applied.term == self.term()
    }

    /// Returns whether records can expire, but this node has only its wall clock to go by. A clock that
    /// is behind would make it serve expired values.
    pub fn cannot_judge_expiry<R>(&self, turn: &Turn<'_, R>) -> bool {
        self.log().progress.state.expiring > 0 && self.current_time(turn).is_none()
    }

    fn current_time<R>(&self, turn: &Turn<'_, R>) -> Option<EntryTime> {
        let by_wall = |clock_ms| EntryTime { clock_ms, ..EntryTime::default() };
        if turn.faults.own_clock() {
            return Some(by_wall(turn.clocks.own_ms(turn.now)));
        }
        if turn.faults.timeline_ignored() {
            return turn.clocks.is_settled().then(|| by_wall(turn.clocks.wall_ms(turn.now)));
        }

        let last = self.last_entry_time();
        let followed = last.base.map(|base| base.timeline);
        let cluster = turn.clocks.cluster_time(followed, turn.now)?;

        // Unless its peers say otherwise, a node that is behind its log has missed a pause.
        if last.is_ahead_of(cluster) && !turn.clocks.is_confirmed_after(self.last_entry.seen_at) {
            return None;
        }

        let lag_ms = self.lag_ms(last, turn).filter(|_| followed == Some(cluster.timeline));
        let last = lag_ms.map_or(last, |lag_ms| last.lagging_by(lag_ms));
        Some(last.next(cluster, self.log().progress.state.has_deadlines()))
    }

    /// Returns by how much the last entry's time has lagged, if a leader may have written it after a pause.
    /// Making up for that would end the entry's TTLs early.
    fn lag_ms<R>(&self, last: EntryTime, turn: &Turn<'_, R>) -> Option<u64> {
        let LastEntry { seen_at, source } = self.last_entry;
        let lag_ms = turn.clocks.lag_ms(last.timeline_ms()?, source?, seen_at)?;

        let progress = &self.log().progress;
        let may_have_deadlines = progress.state.has_deadlines()
            || progress.state.transactions.has_rows()
            || progress.applied.index.get() < self.raw.raft.raft_log.last_index();
        (self.is_leader() && self.has_latest_base() && may_have_deadlines).then_some(lag_ms)
    }

    /// Returns the latest entry time, which this leader may only have proposed.
    fn last_entry_time(&self) -> EntryTime {
        let state = &self.log().progress.state;
        match self.proposed_time {
            Some((entry_time, term))
                if term == self.term()
                    && entry_time.clock_ms.saturating_add(JITTER_MS) >= state.clock_ms =>
            {
                entry_time
            }
            _ => state.entry_time(),
        }
    }

    /// Returns the time base at the end of this leader's log.
    pub fn last_time_base(&self) -> Option<TimeBase> {
        self.last_entry_time().base
    }

    /// Returns whether this leader should log the time even without writes. Readers use the logged
    /// offset to translate expiry times, and a later leader may not know the logged timeline.
    pub fn is_time_entry_due<R>(&self, turn: &Turn<'_, R>) -> bool {
        let state = &self.log().progress.state;
        let needs_clock =
            state.has_deadlines() || state.offset.ahead_ms != 0 || self.must_raise_versions(turn);
        if !needs_clock || !self.is_leader() || !self.may_serve(turn) {
            return false;
        }

        let last = self.last_entry_time();
        let differs = |next: EntryTime| (next.ahead_ms, next.base) != (last.ahead_ms, last.base);
        self.entry_time(turn).is_some_and(differs)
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
