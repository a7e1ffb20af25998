//! Compares the replicas of a partition by digest.
//!
//! The leader proposes a command that ends the write batch in which it is applied. Every replica
//! computes the digest of its state at that index, and the leader compares the digests with its
//! own. A comparison runs for the checksum gate of a move, and periodically for all voters as the
//! scrub. An interrupted comparison [resumes](resume) without reading the data again.

mod conclude;
mod resume;
mod scrub;

use std::collections::BTreeMap;

use migration::{ComparisonRoles, Installation, Verification};
use placement::NodeId;

pub(crate) use self::scrub::ScrubTimes;
use super::digests::{PendingComparison, ScrubStart};
use super::own_digest::{OwnDigest, Purpose};
use crate::configuration::Member;
use crate::group::raft_group::RaftGroup;
use crate::group::replication::leadership::Leadership;
use crate::group::turn::Turn;
use crate::group::write::proposals::Outcomes;
use crate::group::write::propose::Proposer;
use crate::ids::{LogIndex, ReplicaId};
use crate::message::DigestOrigin;
use crate::partition::{
    Command, Difference, EntryPayload, PartitionDigest, RangeSet, WriteOutcome,
};
use crate::time::Time;

/// Another replica may take this many times as long as the leader to compute its digest, because a
/// new node computes digests for many leaders.
const SLOWDOWN_MAX: u32 = 16;
/// A departing replica may take this many times as long as all others. Its digest only saves a rollback
/// from comparing again.
const DEPARTING_SLOWDOWN_MAX: u32 = 4;

/// The comparison state of one replica.
#[derive(Debug, Default)]
pub(crate) struct Verifier {
    /// The digest to request at the end of the turn.
    boundary: Option<Boundary>,
    pending: Option<PendingComparison>,
    last: Option<Verification>,
    /// The replica that has kept comparisons for a move from ending.
    late: Option<ReplicaId>,
    /// The last scrub that this replica has completed as the leader. It is kept because the requester's
    /// clock may have been ahead of the partition's.
    scrubbed: ScrubStart,
    /// The difference that this leader last found, and when to compare again.
    difference: Option<(Difference, Time)>,
    /// Whether the feature level allowed a verdict when that difference was found.
    is_binding: bool,
    /// The difference in the last verdict that this replica has applied.
    logged: Option<Difference>,
    /// Present while a verdict of this replica against some replica is not in the log. It has the keys
    /// that this replica must not serve meanwhile.
    unlogged: Option<RangeSet>,
    /// Whether a voter has asked this leader for a scrub.
    is_requested: bool,
    /// When a follower may repeat that request, or a leader a scrub that could not read all data.
    next_attempt: Time,
    own: Option<OwnDigest>,
    next_query: Time,
    /// The installations that followers have reported to this leader, for a rollback.
    installations: BTreeMap<ReplicaId, Installation>,
}

/// An index at which applying pauses so that a digest can be computed.
#[derive(Clone, Copy, Debug)]
struct Boundary {
    index: LogIndex,
    purpose: Purpose,
}

impl Verifier {
    /// Returns whether applying must pause for the rest of this turn.
    pub fn is_paused_for_digest(&self) -> bool {
        self.boundary.is_some()
    }

    /// Returns the result of the last comparison for a move.
    pub fn last(&self) -> Option<&Verification> {
        self.last.as_ref()
    }

    /// Returns the node whose digest is long overdue, if any.
    pub fn late_node(&self, raft: &RaftGroup) -> Option<NodeId> {
        raft.configuration().node_of(self.late?)
    }

    pub fn forget_late_node(&mut self) {
        self.late = None;
    }

    /// Returns whether a comparison for a move is in progress.
    pub fn is_busy(&self) -> bool {
        self.pending.as_ref().is_some_and(|pending| !pending.is_scrub())
    }

    /// Returns whether a move waits for the digests that the entry at `index` requests.
    pub fn is_requested_at(&self, index: LogIndex) -> bool {
        self.is_busy() && self.pending.as_ref().is_some_and(|pending| pending.index == index)
    }

    /// Clears a mismatch, so that a move that it blocked requests another comparison.
    fn clear_mismatch(&mut self) {
        self.last.take_if(|last| matches!(last, Verification::Differs { .. }));
    }

    /// Handles a replica that discards its data and requests a snapshot. Drops the results about
    /// that replica, and any comparison that would wait for its digest.
    pub fn data_discarded(&mut self, replica: ReplicaId) {
        self.last.take_if(|last| last.depends_on(replica));
        let includes_replica = |pending: &mut PendingComparison| {
            pending.replicas.iter().any(|it| it.replica == replica)
        };
        self.pending.take_if(includes_replica);
        self.installations.remove(&replica);
    }

    /// Returns the installations that followers have reported.
    pub fn installations(&self) -> Vec<Installation> {
        self.installations.values().copied().collect()
    }

    /// Records a follower's report, if the replica is on the sender's node.
    pub fn installation_arrived(
        &mut self,
        raft: &RaftGroup,
        from: NodeId,
        installation: Installation,
    ) {
        let configuration = raft.configuration();
        if raft.is_leader() && configuration.node_of(installation.replica) == Some(from) {
            self.installations.retain(|replica, _| configuration.contains(*replica));
            self.installations.insert(installation.replica, installation);
        }
    }

    /// Records the origin of a digest that is about to arrive.
    pub fn note_origin(&mut self, replica: ReplicaId, index: LogIndex, origin: DigestOrigin) {
        if let Some(pending) = self.pending.as_mut().filter(|pending| pending.index == index) {
            pending.origins.insert(replica, origin);
        }
    }

    /// Returns whether no comparison is in progress and no difference is known.
    pub fn is_idle(&self) -> bool {
        self.pending.is_none()
            && self.boundary.is_none()
            && self.difference.is_none()
            && self.unlogged.is_none()
            && !self.is_requested
            && !self.own.as_ref().is_some_and(OwnDigest::is_computing)
    }
}

impl Verifier {
    /// Handles the comparison commands of an applied entry.
    pub fn note_applied(&mut self, raft: &mut RaftGroup, index: LogIndex, outcomes: &Outcomes) {
        let Outcomes::Partition(outcomes) = outcomes else { return };
        for outcome in outcomes {
            if *outcome == WriteOutcome::Verify {
                self.boundary = Some(Boundary { index, purpose: Purpose::Move });
            } else if *outcome == WriteOutcome::Scrub {
                self.boundary = Some(Boundary { index, purpose: Purpose::Scrub });
            } else if let WriteOutcome::Compared { differ, verdict } = outcome {
                self.note_compared(raft, *differ, verdict.as_deref());
            }
        }
    }

    /// Requests from the driver the digest of the state after the turn's batch.
    pub fn request_digest<R>(&mut self, raft: &RaftGroup, turn: &mut Turn<'_, R>) {
        let Some(Boundary { index, purpose }) = self.boundary.take() else { return };
        self.own = Some(OwnDigest::request(raft, index, purpose, turn));
        self.next_query = turn.now + turn.settings.node_heartbeat;
    }

    /// Starts or resumes a comparison of `replicas` with this leader for a move, unless one is in
    /// progress.
    pub fn start<R>(
        &mut self,
        raft: &mut RaftGroup,
        leadership: &Leadership<R>,
        proposer: &mut Proposer<R>,
        participants: (Vec<Member>, ComparisonRoles),
        turn: &mut Turn<'_, R>,
    ) {
        if !self.is_busy() {
            self.compare_with(raft, leadership, proposer, participants, None, turn);
            raft.flush_learner_batches(turn);
        }
    }

    fn compare_with<R>(
        &mut self,
        raft: &mut RaftGroup,
        leadership: &Leadership<R>,
        proposer: &mut Proposer<R>,
        (replicas, roles): (Vec<Member>, ComparisonRoles),
        scrub: Option<ScrubStart>,
        turn: &mut Turn<'_, R>,
    ) {
        if !raft.is_leader() || !raft.may_serve(turn) || leadership.is_transferring() {
            return;
        }

        let mut pending = PendingComparison {
            term: raft.term(),
            index: LogIndex(0),
            since: turn.now,
            slowest: None,
            roles,
            scrub,
            replicas,
            digests: BTreeMap::new(),
            origins: BTreeMap::new(),
        };

        let purpose = if pending.is_scrub() { Purpose::Scrub } else { Purpose::Move };
        if let Some(own) = self.resumable(raft, purpose, turn) {
            pending.resume(raft.id, own, turn.level);
            self.pending = Some(pending);
            self.next_query = turn.now;
            self.send_queries(raft, turn);
            return;
        }

        let command = if pending.is_scrub() { Command::Scrub } else { Command::Verify };
        let payload = EntryPayload { commands: vec![command], ..EntryPayload::default() };
        if raft.raw.propose(Vec::new(), payload.encode()).is_err() {
            return;
        }

        proposer.note_proposal(raft, vec![None], turn.now);
        pending.index = LogIndex(raft.raw.raft.raft_log.last_index());
        self.pending = Some(pending);
        self.next_query = turn.now + turn.settings.node_heartbeat;
    }

    /// Drops a digest that has become invalid, and advances this leader's comparison.
    pub fn tick<R>(
        &mut self,
        raft: &RaftGroup,
        proposer: &mut Proposer<R>,
        turn: &mut Turn<'_, R>,
    ) {
        if self.own.as_ref().is_some_and(|own| !own.is_valid(raft, turn)) {
            self.cancel(raft, turn);
        }

        if raft.is_leader() {
            if let Some((_, recheck_at)) = &mut self.difference
                && raft.is_sending_snapshot()
            {
                // The snapshot may resolve the difference.
                *recheck_at = turn.now;
            }
            self.give_up_on_replaced_data(raft, turn);
            self.check_pending(raft, proposer, turn);
        } else {
            self.step_down(raft, turn);
        }

        self.send_queries(raft, turn);
    }

    /// Forgets what only a leader knows.
    fn step_down<R>(&mut self, raft: &RaftGroup, turn: &mut Turn<'_, R>) {
        self.late = None;
        self.pending = None;
        self.last = None;
        self.is_requested = false;
        self.installations.clear();
        self.resolve_difference(raft, turn);

        // Group 0 may not have recorded the result yet.
        if let Some(own) = self.own.as_mut().filter(|own| own.purpose == Purpose::Move) {
            own.is_compared = false;
        }
    }

    /// A follower that needs a snapshot never applies the entry that requests its digest.
    fn give_up_on_replaced_data<R>(&mut self, raft: &RaftGroup, turn: &mut Turn<'_, R>) {
        let Some(pending) = &self.pending else { return };
        let index = pending.index;
        for replica in pending.missing(raft.id) {
            if raft.needs_snapshot(replica) {
                self.digest_gone(raft, replica, index, turn);
            }
        }
    }

    /// Interrupts the comparison after a leader change or the silence of a participant.
    /// Ends it if only departing replicas are late.
    fn check_pending<R>(
        &mut self,
        raft: &RaftGroup,
        proposer: &mut Proposer<R>,
        turn: &mut Turn<'_, R>,
    ) {
        let Some(pending) = &self.pending else { return };
        if pending.term != raft.term() {
            self.pending = None;
            self.last = None;
            return;
        }

        let for_move = turn.settings.scaled(turn.settings.verify_timeout);
        if !pending.is_scrub() && pending.is_late(SLOWDOWN_MAX, for_move, turn.now) {
            self.late = pending.missing(raft.id).first().copied();
        }

        let is_silent = |member: &Member| {
            !raft.configuration().contains(member.replica)
                || (!pending.digests.contains_key(&member.replica)
                    && !raft.is_alive(member.replica, turn.now))
        };
        let has_silent_replica = pending.replicas.iter().any(is_silent);

        if pending.missing(raft.id).is_empty() {
            self.conclude(raft, proposer, turn);
        } else if pending.is_sufficient(raft.id) {
            if has_silent_replica || pending.is_late(DEPARTING_SLOWDOWN_MAX, for_move, turn.now) {
                self.conclude(raft, proposer, turn);
            }
        } else if has_silent_replica || (pending.is_scrub() && raft.is_sending_snapshot()) {
            self.pending = None;
        }
    }

    /// Handles this replica's own digest. The leader records it, and a follower sends it to the
    /// leader.
    pub fn own_digest<R>(
        &mut self,
        raft: &RaftGroup,
        proposer: &mut Proposer<R>,
        index: LogIndex,
        digest: Option<PartitionDigest>,
        turn: &mut Turn<'_, R>,
    ) {
        let Some(mut own) = self.own.take_if(|own| own.index == index) else { return };
        if !own.is_valid(raft, turn) {
            // A damaged replica will receive a snapshot, and is compared again after that.
            self.pending.take_if(|pending| pending.index == index);
            return;
        }

        let origin = own.origin(turn.level);
        if let Some(to) = raft.leader_node().filter(|_| !raft.is_leader()) {
            own.send(raft, to, digest.as_ref(), turn);
        }

        // The failure to read the data is reported only once.
        if let Some(digest) = &digest {
            own.result = Some((digest.clone(), turn.now.since(own.since)));
            self.own = Some(own);
        }

        self.note_origin(raft.id, index, origin);
        self.digest_arrived(raft, proposer, raft.id, index, digest, turn);
    }

    /// Records a replica's digest, and compares the digests once all have arrived. A difference
    /// raises an alarm immediately, whether or not a move waits for the comparison.
    pub fn digest_arrived<R>(
        &mut self,
        raft: &RaftGroup,
        proposer: &mut Proposer<R>,
        replica: ReplicaId,
        index: LogIndex,
        digest: Option<PartitionDigest>,
        turn: &mut Turn<'_, R>,
    ) {
        let own = raft.id;
        let term = raft.term();
        let is_leader = raft.is_leader();
        let Some(pending) = &mut self.pending else { return };
        if !is_leader || pending.term != term || pending.index != index {
            return;
        }

        let has_source = raft.configuration().voters.iter().any(|voter| *voter != replica);
        if digest.is_none() && has_source {
            // Unreadable data is not a difference here: the replica is repaired, and then compared
            // again.
            self.next_attempt = turn.now + scrub::RETRY_INTERVAL;
            self.digest_gone(raft, replica, index, turn);
            return;
        }

        // A replica that was paused when the comparison resumed may still take part.
        let members = &raft.configuration().members;
        let is_absent = replica != own && pending.replicas.iter().all(|it| it.replica != replica);
        if is_absent && !pending.is_scrub() {
            pending.replicas.extend(members.iter().find(|it| it.replica == replica));
        }

        if replica == own || pending.replicas.iter().any(|it| it.replica == replica) {
            pending.slowest = Some(turn.now.since(pending.since));
            pending.digests.insert(replica, digest);
        }

        if pending.missing(own).is_empty() {
            self.conclude(raft, proposer, turn);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_match_is_dropped_when_a_compared_replica_discards_its_data() {
        let index = LogIndex(7);
        let replicas = vec![ReplicaId(1), ReplicaId(2)];
        let agreed = Verification::Agreed { index, digest: 1, replicas, generations: Vec::new() };
        let mut verifier = Verifier { last: Some(agreed), ..Verifier::default() };
        verifier.data_discarded(ReplicaId(3));
        assert!(verifier.last().is_some());
        verifier.data_discarded(ReplicaId(2));
        assert_eq!(verifier.last(), None);
    }
}
