//! Compares the replicas of a partition by digest.
//!
//! The leader proposes a command that ends the write batch in which it is applied. Every replica computes the digest of its state at that index, and the leader compares the digests with its own. A comparison runs for the checksum gate of a move, and periodically for all voters as the scrub.

use std::collections::BTreeMap;
use std::time::Duration;

use migration::{Installation, Verification};
use placement::NodeId;
use serde::{Deserialize, Serialize};

use super::leadership::Leadership;
use super::proposals::{Outcomes, Work};
use super::propose::Proposer;
use super::raft_group::RaftGroup;
use super::turn::Turn;
use crate::configuration::Member;
use crate::event::{Alarm, Effect};
use crate::ids::{Generation, LogIndex, ReplicaId, Term};
use crate::level::Level;
use crate::message::{DigestGeneration, PeerMessage};
use crate::partition::{Command, Digest, EntryPayload, PartitionDigest, WriteOutcome};
use crate::storage::Comparison;
use crate::time::Time;

/// The comparison timeout is doubled at most this many times. That gives over three days, which is enough to read any disk.
const DOUBLINGS_MAX: u32 = 16;
/// Another replica may take this many times as long as the leader to compute its digest, because a new node computes digests for many leaders.
const SLOWER_MAX: u32 = 16;
/// The range that is reported if a replica's data is unreadable.
const UNREADABLE: &str = "all of its data: it cannot be read";

/// The range that is reported until a new leader has compared the replicas itself.
const FOUND_BEFORE: &str = "unknown: the replicas are being compared again";
/// The initial timeout of a scrub, which reads the data at a limited rate.
const SCRUB_PATIENCE: Duration = Duration::from_secs(600);
/// Replicas that differ are compared again after this time, because an operator may have replaced some of them, or the result may be outdated.
const DIFFERENCE_AGE_MAX: Duration = Duration::from_secs(600);

/// The comparison state of one replica.
#[derive(Debug, Default)]
pub(crate) struct Verifier {
    /// The digest to request at the end of the turn.
    boundary: Option<Boundary>,
    asked: Option<Asked>,
    last: Option<Verification>,
    /// The number of consecutive comparisons that timed out.
    overdue: u32,
    /// The due time of the last completed scrub, in Unix milliseconds. It is kept because the requester's clock may have been ahead of the partition's.
    scrubbed_ms: u64,
    /// The difference that this leader last found, and when to compare again.
    difference: Option<(Difference, Time)>,
    /// The index and the generation of this replica's newest digest.
    digested: Option<(LogIndex, Generation)>,
    /// The installations that followers have reported to this leader, for a rollback.
    installations: BTreeMap<ReplicaId, Installation>,
}

/// An index at which applying pauses so that a digest can be computed.
#[derive(Clone, Copy, Debug)]
struct Boundary {
    index: LogIndex,
    at_leisure: bool,
}

#[derive(Debug)]
struct Asked {
    term: Term,
    index: LogIndex,
    since: Time,
    /// How long this replica took to compute its own digest.
    own_took: Option<Duration>,
    /// For a scrub, the time at which it became due, in Unix milliseconds. `None` for a comparison that a move waits for.
    scrub_due_ms: Option<u64>,
    replicas: Vec<Member>,
    digests: BTreeMap<ReplicaId, Option<PartitionDigest>>,
    generations: BTreeMap<ReplicaId, u64>,
}

impl Asked {
    fn is_scrub(&self) -> bool {
        self.scrub_due_ms.is_some()
    }
}

/// How the replicas of a partition differ.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Difference {
    /// The first part of the data that differs.
    pub range: String,
    /// The nodes, grouped by equal digest. The leader's set comes first.
    pub alike: Vec<Vec<NodeId>>,
}

impl Verifier {
    /// Returns whether applying must pause for the rest of this turn.
    pub fn is_at_boundary(&self) -> bool {
        self.boundary.is_some()
    }

    /// Returns the result of the last comparison for a move.
    pub fn last(&self) -> Option<&Verification> {
        self.last.as_ref()
    }

    /// Returns whether a comparison for a move is in progress.
    pub fn is_busy(&self) -> bool {
        self.asked.as_ref().is_some_and(|asked| !asked.is_scrub())
    }

    /// Clears a mismatch, so that a move that it blocked requests another comparison.
    fn forget_difference(&mut self) {
        self.last.take_if(|last| matches!(last, Verification::Differs { .. }));
    }

    /// Handles a replica that discards its data and requests a snapshot. Drops the results about that replica, and any comparison that would wait for its digest.
    pub fn data_given_up(&mut self, replica: ReplicaId) {
        self.last.take_if(|last| last.is_about(replica));
        let is_part = |asked: &mut Asked| asked.replicas.iter().any(|it| it.replica == replica);
        self.asked.take_if(is_part);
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

    /// Records the generation of a digest that is about to arrive.
    pub fn note_generation(
        &mut self,
        replica: ReplicaId,
        index: LogIndex,
        generation: DigestGeneration,
    ) {
        if let Some(asked) = self.asked.as_mut().filter(|asked| asked.index == index) {
            asked.generations.extend(generation.0.map(|it| (replica, it.get())));
        }
    }

    /// Returns whether no comparison is in progress and no difference is known.
    pub fn is_idle(&self) -> bool {
        self.asked.is_none() && self.boundary.is_none() && self.difference.is_none()
    }

    /// Returns whether a scrub is in progress.
    pub fn is_scrubbing(&self) -> bool {
        self.asked.as_ref().is_some_and(Asked::is_scrub)
    }
}

impl Verifier {
    /// Handles the comparison commands of an applied entry.
    pub fn note_applied(&mut self, raft: &mut RaftGroup, index: LogIndex, outcomes: &Outcomes) {
        let Outcomes::Partition(outcomes) = outcomes else { return };
        for outcome in outcomes {
            if matches!(outcome, WriteOutcome::Verify | WriteOutcome::Scrub) {
                self.boundary =
                    Some(Boundary { index, at_leisure: *outcome == WriteOutcome::Scrub });
            } else if let WriteOutcome::Compared { differ } = *outcome {
                let log = raft.raw.mut_store();
                log.record.compared = Comparison { at_ms: log.progress.state.wall_ms(), differ };
                raft.record_dirty = true;
            }
        }
    }

    /// Requests from the driver the digest of the state after the turn's batch.
    pub fn ask_for_digest<R>(&mut self, raft: &RaftGroup, turn: &mut Turn<'_, R>) {
        let Some(Boundary { index, at_leisure }) = self.boundary.take() else { return };
        let log = raft.log();
        self.digested = Some((index, log.record.generation));
        turn.effects.push(Effect::ComputeDigest {
            group: raft.group,
            index,
            generation: log.record.generation,
            state: log.progress.state,
            at_leisure,
        });
    }

    /// Starts to compare `replicas` with this leader for a move, unless such a comparison is in progress.
    pub fn start<R>(
        &mut self,
        raft: &mut RaftGroup,
        leadership: &Leadership<R>,
        proposer: &mut Proposer<R>,
        replicas: Vec<Member>,
        turn: &mut Turn<'_, R>,
    ) {
        if !self.is_busy() {
            self.compare_with(raft, leadership, proposer, replicas, None, turn);
            raft.hurry_learners(turn);
        }
    }

    /// Starts a scrub that became due at `due_ms`. A scrub compares all voters, and no move waits for it.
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
        self.compare_with(raft, leadership, proposer, voters.collect(), Some(due_ms), turn);
    }

    /// Stops waiting for the digests of a scrub. The partition stays due.
    pub fn abandon_scrub(&mut self) {
        self.asked.take_if(|asked| asked.is_scrub());
    }

    fn compare_with<R>(
        &mut self,
        raft: &mut RaftGroup,
        leadership: &Leadership<R>,
        proposer: &mut Proposer<R>,
        replicas: Vec<Member>,
        scrub_due_ms: Option<u64>,
        turn: &mut Turn<'_, R>,
    ) {
        if !raft.is_leader() || !raft.may_serve(turn) || leadership.is_transferring() {
            return;
        }
        let command = if scrub_due_ms.is_some() { Command::Scrub } else { Command::Verify };
        let payload = EntryPayload { commands: vec![command], ..EntryPayload::default() };
        if raft.raw.propose(Vec::new(), payload.encode()).is_err() {
            return;
        }
        proposer.note_proposal(raft, vec![None], turn.now);
        self.asked = Some(Asked {
            term: raft.term(),
            index: LogIndex(raft.raw.raft.raft_log.last_index()),
            since: turn.now,
            own_took: None,
            scrub_due_ms,
            replicas,
            digests: BTreeMap::new(),
            generations: BTreeMap::new(),
        });
    }

    /// Returns whether a scrub should start: all voters are available, and they were last compared before `due_ms` or a difference needs to be checked again.
    pub fn is_scrub_due<R>(
        &self,
        raft: &RaftGroup,
        due_ms: u64,
        is_fit: impl Fn(NodeId) -> bool,
        turn: &Turn<'_, R>,
    ) -> bool {
        let Comparison { at_ms, differ } = self.compared(raft);
        let is_news = match &self.difference {
            Some((_, again_at)) => turn.now >= *again_at,
            // A previous leader may have found a difference.
            None => differ,
        };
        (at_ms < due_ms || is_news)
            // A new comparison would replace the pending one, which a move may be waiting for.
            && self.asked.is_none()
            && raft.leads_with_authority()
            && !raft.is_damaged()
            && !raft.configuration().is_joint()
            && !raft.is_sending_snapshot()
            && raft.voters_at_a_glance(is_fit, turn.now).healthy
                == raft.configuration().voters.len()
    }

    /// Returns the last comparison of all replicas that this replica has a record of.
    pub fn compared(&self, raft: &RaftGroup) -> Comparison {
        let compared = raft.log().record.compared;
        Comparison { at_ms: compared.at_ms.max(self.scrubbed_ms), ..compared }
    }

    /// Abandons a comparison after a leader change, the loss of a participant or a timeout.
    pub fn tick<R>(&mut self, raft: &RaftGroup, turn: &mut Turn<'_, R>) {
        if !raft.is_leader() {
            self.asked = None;
            self.last = None;
            self.installations.clear();
            self.difference_over(raft, turn);
            return;
        }
        if self.asked.is_none() && self.difference.is_none() {
            return;
        }
        let is_copied_anew = raft.is_sending_snapshot();
        if let Some((_, again_at)) = &mut self.difference
            && is_copied_anew
        {
            // The snapshot may resolve the difference.
            *again_at = turn.now;
        }
        let Some(asked) = &self.asked else { return };
        let for_move = turn.settings.scaled(turn.settings.verify_patience);
        let first = if asked.is_scrub() { SCRUB_PATIENCE } else { for_move };
        let patience = patience(first, self.overdue);
        let configuration = raft.configuration();
        let silent = |member: &Member| {
            !configuration.contains(member.replica)
                || (!asked.digests.contains_key(&member.replica)
                    && !raft.is_heard(member.replica, turn.now))
        };
        if asked.replicas.iter().any(silent) || (asked.is_scrub() && is_copied_anew) {
            // A participant was removed, has failed or is receiving a snapshot, so its digest will not arrive.
            self.asked = None;
        } else if asked.term != raft.term() {
            self.asked = None;
            self.last = None;
        } else if asked.own_took.is_some_and(|took| {
            turn.now.since(asked.since) >= patience.max(took.saturating_mul(SLOWER_MAX))
        }) {
            self.asked = None;
            self.overdue += 1;
        }
    }

    /// Handles this replica's own digest. The leader records it, and a follower sends it to the leader.
    pub fn own_digest<R>(
        &mut self,
        raft: &RaftGroup,
        proposer: &mut Proposer<R>,
        index: LogIndex,
        digest: Option<PartitionDigest>,
        turn: &mut Turn<'_, R>,
    ) {
        if digest.is_none() && raft.is_damaged() {
            // The replica will receive a snapshot, and is compared again after that.
            self.asked = None;
            return;
        }
        let is_reported = turn.level >= Level::GATE_REUSE;
        let digested = self.digested.filter(|(at, _)| *at == index && is_reported);
        let generation = DigestGeneration(digested.map(|(_, generation)| generation));
        if raft.is_leader() {
            self.note_generation(raft.id, index, generation);
            self.digest_arrived(raft, proposer, raft.id, index, digest, turn);
        } else if let Some(to) = raft.leader_node() {
            let (group, replica) = (raft.group, raft.id);
            let message = PeerMessage::Digest {
                group,
                replica,
                index,
                digest: digest.map(Box::new),
                generation,
            };
            turn.effects.push(Effect::Send { to, message });
        }
    }

    /// Records a replica's digest, and compares the digests once all have arrived. A difference raises an alarm immediately, whether or not a move waits for the comparison.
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
        let leads = raft.is_leader();
        let Some(asked) = &mut self.asked else { return };
        if !leads || asked.term != term || asked.index != index {
            return;
        }
        let has_source = raft.configuration().voters.iter().any(|voter| *voter != replica);
        if digest.is_none() && has_source && !asked.is_scrub() {
            // Unreadable data is not a difference here: the replica receives a snapshot, and the move is compared again.
            self.asked = None;
            return;
        }
        if replica == own {
            asked.own_took = Some(turn.now.since(asked.since));
        }
        asked.digests.insert(replica, digest);
        let complete = asked.digests.contains_key(&own)
            && asked.replicas.iter().all(|member| asked.digests.contains_key(&member.replica));
        if !complete {
            return;
        }
        let asked = self.asked.take().expect("a comparison is pending");
        self.overdue = 0;
        self.scrubbed_ms = self.scrubbed_ms.max(asked.scrub_due_ms.unwrap_or_default());
        let found = compare(raft, &asked);
        let voters = &raft.configuration().voters;
        let is_complete = voters.iter().all(|voter| asked.digests.contains_key(voter));
        match &found {
            Verification::Differs { index: _, member, range } => {
                let (group, node, range) = (raft.group, member.node, range.clone());
                let difference = Difference { range: range.clone(), alike: alike(raft, &asked) };
                self.difference = Some((difference, turn.now + DIFFERENCE_AGE_MAX));
                turn.effects.push(Effect::Alarm(Alarm::ReplicasDiffer { group, node, range }));
            }
            Verification::Agreed { .. } if is_complete => {
                self.difference_over(raft, turn);
                self.forget_difference();
            }
            // Voters outside this comparison may still differ.
            Verification::Agreed { .. } => {}
        }
        let compared = raft.log().record.compared;
        let differ = self.difference.is_some() || (compared.differ && !is_complete);
        // A replica that started from a snapshot has no record of earlier comparisons, so `at_ms` is 0.
        let is_news =
            asked.is_scrub() || differ != compared.differ || (is_complete && compared.at_ms == 0);
        if is_news && turn.level >= Level::SCRUBS {
            proposer.submit(raft, Work::Partition(Command::NoteCompared { differ }), None, turn);
        }
        if !asked.is_scrub() {
            self.last = Some(found);
        }
    }

    /// Returns how the replicas differ, if this replica leads.
    pub fn difference(&self, raft: &RaftGroup) -> Option<Difference> {
        match &self.difference {
            Some((difference, _)) => Some(difference.clone()),
            None if raft.is_leader() && raft.log().record.compared.differ => {
                Some(Difference { range: FOUND_BEFORE.to_owned(), alike: Vec::new() })
            }
            None => None,
        }
    }

    fn difference_over<R>(&mut self, raft: &RaftGroup, turn: &mut Turn<'_, R>) {
        if self.difference.take().is_some() {
            turn.effects.push(Effect::DifferenceOver { group: raft.group });
        }
    }
}

fn compare(raft: &RaftGroup, asked: &Asked) -> Verification {
    let index = asked.index;
    let here = raft.configuration().node_of(raft.id);
    let unreadable =
        |member: Member| Verification::Differs { index, member, range: UNREADABLE.to_owned() };
    let Some(Some(own)) = asked.digests.get(&raft.id) else {
        let node = here.expect("a leader is part of its configuration");
        return unreadable(Member { replica: raft.id, node });
    };
    for member in &asked.replicas {
        let Some(Some(digest)) = asked.digests.get(&member.replica) else {
            return unreadable(*member);
        };
        if let Some(range) = own.first_difference(digest) {
            return Verification::Differs { index, member: *member, range: range.to_string() };
        }
    }
    let asked_of = asked.replicas.iter().map(|member| member.replica);
    let replicas = asked_of.chain([raft.id]).collect();
    let generations = asked.generations.iter().map(|(id, generation)| (*id, *generation)).collect();
    Verification::Agreed { index, digest: own.whole.0, replicas, generations }
}

/// Groups the nodes by equal digest. A replica with unreadable data matches no other replica.
fn alike(raft: &RaftGroup, asked: &Asked) -> Vec<Vec<NodeId>> {
    let mut alike: Vec<(Option<Digest>, Vec<NodeId>)> = Vec::new();
    let others = asked.replicas.iter().map(|member| member.replica);
    for replica in [raft.id].into_iter().chain(others) {
        let Some(node) = raft.configuration().node_of(replica) else { continue };
        let digest = asked.digests.get(&replica).and_then(Option::as_ref).map(|it| it.whole);
        match alike.iter_mut().find(|(other, _)| digest.is_some() && *other == digest) {
            Some((_, nodes)) => nodes.push(node),
            None => alike.push((digest, vec![node])),
        }
    }
    alike.into_iter().map(|(_, nodes)| nodes).collect()
}

/// Returns how long to wait for the digests after `timeouts` consecutive comparisons have timed out.
fn patience(first: Duration, overdue: u32) -> Duration {
    first * (1 << overdue.min(DOUBLINGS_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partition_that_takes_a_day_to_read_is_compared_in_the_end() {
        let first = Duration::from_secs(5);
        assert_eq!(patience(first, 0), first);
        let day = Duration::from_secs(24 * 3600);
        assert!((0..20).any(|overdue| patience(first, overdue) > day));
        assert!(patience(first, u32::MAX) > day);
    }

    #[test]
    fn an_agreement_does_not_outlast_the_data_that_was_compared() {
        let (index, replicas) = (LogIndex(7), vec![ReplicaId(1), ReplicaId(2)]);
        let agreed = Verification::Agreed { index, digest: 1, replicas, generations: Vec::new() };
        let mut verifier = Verifier { last: Some(agreed), ..Verifier::default() };
        verifier.data_given_up(ReplicaId(3));
        assert!(verifier.last().is_some());
        verifier.data_given_up(ReplicaId(2));
        assert_eq!(verifier.last(), None);
    }
}
