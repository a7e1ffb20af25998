//! Scrubs: comparisons of all voters that no move waits for.

use std::time::Duration;

use migration::ComparisonRoles;
use placement::NodeId;

use super::super::digests::PendingComparison;
use super::super::own_digest::{OwnDigest, Purpose};
use super::Verifier;
use crate::event::Effect;
use crate::group::raft_group::RaftGroup;
use crate::group::replication::leadership::Leadership;
use crate::group::turn::Turn;
use crate::group::write::propose::Proposer;
use crate::ids::LogIndex;
use crate::level::Level;
use crate::message::PeerMessage;
use crate::storage::Comparison;

/// The pause before a scrub is requested or attempted again.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// A comparison that is dated further ahead of the partition's wall time counts as never made.
const STEP_BACK_MS_MAX: u64 = 60_000;

impl Verifier {
    /// Asks the leader for a scrub if this follower's data needs a comparison.
    pub fn request_comparison<R>(&mut self, raft: &RaftGroup, turn: &mut Turn<'_, R>) {
        let is_due =
            self.wants_comparison(raft) && !raft.is_damaged() && turn.now >= self.next_attempt;
        if let Some(to) = raft.leader_node().filter(|_| is_due && !raft.is_leader()) {
            self.next_attempt = turn.now + RETRY_INTERVAL;
            let message = PeerMessage::ComparisonRequest { group: raft.group };
            turn.effects.push(Effect::Send { to, message });
        }
    }

    fn wants_comparison(&self, raft: &RaftGroup) -> bool {
        raft.needs_comparison() || self.unlogged.is_some()
    }

    /// Handles a follower's request for a scrub.
    pub fn comparison_requested(&mut self, raft: &RaftGroup, from: NodeId) {
        let is_member = raft.configuration().members.iter().any(|member| member.node == from);
        self.is_requested |= is_member && raft.is_leader();
    }

    /// Returns whether a scrub is in progress.
    pub fn is_scrubbing(&self) -> bool {
        self.pending.as_ref().is_some_and(PendingComparison::is_scrub)
    }

    /// Returns whether a scrub should start: all voters are available, and they were last compared
    /// before `due_ms`, a difference needs to be checked again, or a replica was repaired.
    pub fn is_scrub_due<R>(
        &self,
        raft: &RaftGroup,
        due_ms: u64,
        is_healthy: impl Fn(NodeId) -> bool,
        turn: &Turn<'_, R>,
    ) -> bool {
        let Comparison { at_ms, differ } = self.compared(raft);
        let needs_update = match &self.difference {
            Some((_, recheck_at)) => {
                turn.now >= *recheck_at || (turn.level >= Level::VERDICTS && !self.is_binding)
            }
            // A previous leader may have found a difference.
            None => differ,
        };
        let is_for_move = |own: &OwnDigest| own.purpose == Purpose::Move && own.is_computing();
        (at_ms < due_ms || needs_update || self.is_requested || self.wants_comparison(raft))
            && turn.now >= self.next_attempt
            // A new comparison would replace the one in progress, which a move may be waiting for.
            && self.pending.is_none()
            && !self.own.as_ref().is_some_and(is_for_move)
            && raft.is_established_leader()
            && !raft.is_damaged()
            && !raft.configuration().is_joint()
            && !raft.is_sending_snapshot()
            && raft.voter_stats(is_healthy, turn.now).healthy
                == raft.configuration().voters.len()
    }

    /// Starts a scrub that became due at `due_ms`. A scrub compares all voters, and no move waits
    /// for it.
    pub fn start_scrub<R>(
        &mut self,
        raft: &mut RaftGroup,
        leadership: &Leadership<R>,
        proposer: &mut Proposer<R>,
        due_ms: u64,
        turn: &mut Turn<'_, R>,
    ) {
        let configuration = raft.configuration();
        let others = configuration.members.iter().filter(|member| member.replica != raft.id);
        let voters = others.filter(|member| configuration.is_voter(member.replica)).copied();
        let participants = (voters.collect(), ComparisonRoles::default());
        self.compare_with(raft, leadership, proposer, participants, Some(due_ms), turn);
    }

    /// Abandons the scrub at `index`, and repeats it after a pause.
    pub fn retry_scrub<R>(&mut self, index: LogIndex, turn: &Turn<'_, R>) {
        if self.pending.take_if(|pending| pending.is_scrub() && pending.index == index).is_some() {
            self.next_attempt = turn.now + RETRY_INTERVAL;
        }
    }

    /// Stops waiting for the digests of a scrub. The partition stays due.
    pub fn abandon_scrub(&mut self) {
        self.pending.take_if(|pending| pending.is_scrub());
    }

    /// Returns the last comparison of all replicas that this replica has a record of.
    pub fn compared(&self, raft: &RaftGroup) -> Comparison {
        let compared = self.recorded(raft);
        // After the clocks were set back, a later time would pass for every scrub until then.
        let latest_ms = raft.log().progress.state.wall_ms().saturating_add(STEP_BACK_MS_MAX);
        let at_ms = if compared.at_ms <= latest_ms { compared.at_ms } else { 0 };
        Comparison { at_ms: at_ms.max(self.scrubbed_ms), ..compared }
    }
}
