//! Decides when an idle replica may sleep (hibernate, in TiKV's terms), and accounts for the
//! skipped heartbeats when it wakes.

use std::time::Duration;

use placement::NodeId;

use super::Replica;
use crate::group::turn::Turn;
use crate::time::Time;

/// A group may sleep after this many quiet ticks. By then its followers have confirmed their
/// freshness.
const QUIET_TICKS: usize = 10;
/// A shorter sleep is not worth the messages that it costs.
const SLEEP_MIN: Duration = Duration::from_secs(2);

/// The last contact with another node while the groups shared with it were asleep.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LastContact {
    /// Raft ticks since the last heartbeat or response.
    pub silent_ticks: usize,
    /// Until when that message counts as evidence that a follower is alive, or as a promise to a
    /// leader.
    pub until: Time,
}

impl<R> Replica<R> {
    /// Returns whether this replica has no pending work and no timer that needs ticks.
    pub fn is_idle(&self) -> bool {
        let log = self.raft.log();
        log.progress.applied.index == log.last()
            && !self.wants_turn()
            && self.proposer.lock_queue.is_empty()
            && self.held.is_empty()
            && self.vote_sync.is_none()
            && !self.raft.is_damaged()
            && !self.raft.is_set_aside()
            && !self.raft.is_log_in_doubt()
            && !self.raft.needs_comparison()
            && !self.leadership.is_transferring()
            && !self.log_matcher.is_disputed()
            && self.offers.is_idle()
            && self.transfers.is_idle()
            && self.incoming.is_idle()
            && self.verifier.is_idle()
    }

    /// Returns whether this replica leads a group that has been quiet for long enough to sleep.
    pub fn is_quiet(&self) -> bool {
        self.is_coalescing && self.quiet.0 >= QUIET_TICKS
    }

    pub(super) fn note_quiet_tick(&mut self) {
        let (ticks, before) = self.quiet;
        let last = self.raft.log().last();
        self.quiet = (if last == before { ticks.saturating_add(1) } else { 0 }, last);
    }

    /// Renews the lease for readers. A group whose lease is in use stays awake.
    pub fn renew_lease(&mut self) {
        self.quiet.0 = 0;
        self.reads.renew_lease();
    }

    /// Returns whether the replica has work that depends on the partition's clock.
    pub fn depends_on_clock(&self) -> bool {
        let state = &self.raft.log().progress.state;
        state.has_expiring_rows() || state.offset.ahead_ms != 0 || state.events.end_ms() < u64::MAX
    }

    /// Returns until when this leader may sleep, or `None` if it must stay awake.
    pub fn may_sleep_until(&self, turn: &Turn<'_, R>) -> Option<Time> {
        let mut members = self.raft.configuration().members.iter();
        let are_alive = members
            .all(|it| it.replica == self.raft.id || self.raft.is_alive(it.replica, turn.now));
        if !are_alive || !self.can_coalesce_heartbeats(turn) || !self.is_idle() {
            return None;
        }
        if self.raft.must_raise_versions(turn) {
            return None;
        }
        if !self.depends_on_clock() {
            return Some(Time::NEVER);
        }
        let state = &self.raft.log().progress.state;
        let now_ms = self.raft.entry_time(turn)?.clock_ms;
        let expiry_ms = if state.has_expiring_rows() { self.expiry.next_ms() } else { u64::MAX };
        let remaining =
            Duration::from_millis(expiry_ms.min(state.events.end_ms()).saturating_sub(now_ms));
        (remaining >= SLEEP_MIN).then(|| turn.now + remaining.min(Duration::from_secs(3600)))
    }

    /// Puts this leader to sleep. Its followers count as alive until it wakes.
    pub fn sleep_as_leader(&mut self) {
        let alive = |_| LastContact { silent_ticks: 0, until: Time::NEVER };
        self.note_followers(alive, usize::MAX);
    }

    /// Wakes this leader. A follower that has been silent for `silent_ticks_max` ticks or more does
    /// not count toward its quorum.
    pub fn wake_as_leader(
        &mut self,
        contact: impl Fn(NodeId) -> LastContact,
        silent_ticks_max: usize,
    ) {
        self.raft.gate.note_awake();
        self.note_followers(contact, silent_ticks_max);
        self.quiet.0 = 0;
        self.is_coalescing = false;
        self.is_dirty = true;
    }

    fn note_followers(&mut self, contact: impl Fn(NodeId) -> LastContact, silent_ticks_max: usize) {
        for index in 0..self.raft.configuration().members.len() {
            let member = self.raft.configuration().members[index];
            if member.replica == self.raft.id {
                continue;
            }
            let LastContact { silent_ticks, until } = contact(member.node);
            self.raft.set_alive_until(member.replica, until);
            if let Some(progress) = self.raft.raw.raft.mut_prs().get_mut(member.replica.get()) {
                progress.recent_active = silent_ticks < silent_ticks_max;
            }
        }
        self.raft.raw.raft.election_elapsed = 0;
    }

    /// Wakes this follower. It votes and campaigns as if it had received every heartbeat that its
    /// leader's node sent.
    pub fn wake_as_follower(&mut self, contact: LastContact) {
        self.raft.gate.note_awake();
        self.leadership.promise_until(contact.until);
        self.raft.raw.raft.election_elapsed = contact.silent_ticks;
        self.is_dirty = true;
    }
}
