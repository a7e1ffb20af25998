//! Ends a comparison, and records its verdict in the log.
//!
//! Every replica acts on the verdict when it applies that entry, so the verdict survives restarts and
//! leader changes. If the entry is lost, the replicas are compared again.

use std::time::Duration;

use migration::Verification;

use super::super::digests::{PendingComparison, compare, matching};
use super::super::majority::{Judgement, judge};
use super::super::own_digest::Purpose;
use super::Verifier;
use super::scrub::RETRY_INTERVAL;
use crate::event::{Alarm, Effect};
use crate::group::raft_group::RaftGroup;
use crate::group::turn::Turn;
use crate::group::write::proposals::GroupCommand;
use crate::group::write::propose::Proposer;
use crate::ids::ReplicaId;
use crate::level::Level;
use crate::partition::{Command, Difference, RangeSet, Verdict};
use crate::storage::Comparison;

/// The range that is reported until a new leader has compared the replicas itself.
const UNKNOWN_RANGE: &str = "unknown: the replicas are being compared again";
/// Replicas that differ are compared again after this time, because an operator may have replaced
/// some of them, or the result may be outdated.
const DIFFERENCE_AGE_MAX: Duration = Duration::from_secs(600);

impl Verifier {
    /// Ends the pending comparison with the digests that have arrived.
    pub(super) fn conclude<R>(
        &mut self,
        raft: &RaftGroup,
        proposer: &mut Proposer<R>,
        turn: &mut Turn<'_, R>,
    ) {
        let mut pending = self.pending.take().expect("a comparison is pending");
        pending.replicas.retain(|it| pending.digests.contains_key(&it.replica));
        if let Some(own) = self.own.as_mut().filter(|own| own.index == pending.index) {
            own.is_compared = true;
        }
        self.late = None;
        self.is_requested &= !pending.is_scrub();
        self.scrubbed = pending.scrub.unwrap_or(self.scrubbed);

        let found = compare(raft, &pending);
        let judgement = judge(raft, &pending, turn.level);
        let voters = &raft.configuration().voters;
        let is_complete = voters.iter().all(|voter| pending.digests.contains_key(voter));
        let mut difference = None;
        match &found {
            Verification::Differs { range, .. } => {
                difference = Some(self.report_difference(raft, &pending, range, &judgement, turn));
            }
            Verification::Agreed { .. } if is_complete => {
                self.resolve_difference(raft, turn);
                self.clear_mismatch();
            }
            // Voters outside this comparison may still differ.
            Verification::Agreed { .. } => {}
        }

        let verdict = verdict_of(raft, &pending, &judgement, difference);
        let verdict = verdict.filter(|_| turn.level >= Level::VERDICTS);
        if verdict.is_some() && !judgement.differing.is_empty() {
            let is_right = judgement.right.contains(&raft.id);
            self.unlogged = Some(if is_right { RangeSet::default() } else { judgement.differing });
            self.next_attempt = turn.now + RETRY_INTERVAL;
        }

        let compared = self.recorded(raft);
        let differ = self.difference.is_some() || (compared.differ && !is_complete);
        let has_copy = pending.origins.values().any(|origin| !origin.is_independent);
        // A replica that started from a snapshot has no record of earlier comparisons, so `at_ms`
        // is 0.
        let needs_update = pending.is_scrub()
            || differ != compared.differ
            || (is_complete && compared.at_ms == 0)
            || (verdict.is_some() && (differ || has_copy));
        if needs_update {
            let command = Command::RecordComparison { differ, verdict: verdict.map(Box::new) };
            proposer.submit(raft, GroupCommand::Partition(command), None, turn);
        }

        if !pending.is_scrub() {
            self.last = Some(found);
        }
    }

    fn report_difference<R>(
        &mut self,
        raft: &RaftGroup,
        pending: &PendingComparison,
        range: &str,
        judgement: &Judgement,
        turn: &mut Turn<'_, R>,
    ) -> Difference {
        let group = raft.group;
        let node = judgement.wrong.first().copied();
        let range = range.to_owned();
        let alarm = Alarm::ReplicasDiffer { group, node, range: range.clone() };
        turn.effects.push(Effect::Alarm(alarm));

        self.is_binding = turn.level >= Level::VERDICTS;
        let outvoted = if self.is_binding { judgement.outvoted.clone() } else { Vec::new() };
        let difference = Difference { range, matching: matching(raft, pending), outvoted };

        // The missing voters may complete a majority.
        let is_undecided = !judgement.is_complete && !judgement.differing.is_empty();
        let recheck_at = if is_undecided { turn.now } else { turn.now + DIFFERENCE_AGE_MAX };
        self.difference = Some((difference.clone(), recheck_at));
        difference
    }

    /// Handles an applied record of a comparison.
    pub(super) fn note_compared(
        &mut self,
        raft: &mut RaftGroup,
        differ: bool,
        verdict: Option<&Verdict>,
    ) {
        // No later leader may pass this scrub off as a new one.
        let scrub = self.own.as_mut().filter(|own| own.purpose == Purpose::Scrub);
        if let Some(own) = scrub.filter(|own| !own.is_computing()) {
            own.is_compared = true;
        }

        raft.record_dirty = true;
        let log = raft.raw.mut_store();
        let record = &mut log.record;
        record.compared = Comparison { at_ms: log.progress.state.wall_ms(), differ };
        record.needs_comparison = false;
        record.copied_from.take_if(|_| !differ);

        let data = (record.replica, record.generation);
        if verdict.is_some_and(|verdict| verdict.verified.contains(&data)) {
            record.trust.verified = Some(record.generation);
        }
    }

    /// Remembers an applied verdict, also on a damaged replica.
    pub fn note_verdict(&mut self, verdict: &Verdict) {
        self.logged.clone_from(&verdict.difference);
        self.unlogged = None;
    }

    /// Returns the last logged comparison. A snapshot carries only whether the replicas differ.
    pub(super) fn recorded(&self, raft: &RaftGroup) -> Comparison {
        let compared = raft.log().record.compared;
        let differ = compared.differ || raft.log().progress.state.dispute.is_some();
        Comparison { differ, ..compared }
    }

    /// Returns the keys that this replica must not serve.
    pub fn disputed(&self, raft: &RaftGroup) -> RangeSet {
        raft.log().progress.state.disputed().union(self.unlogged.unwrap_or_default())
    }

    /// Returns how the replicas differ, if this replica leads.
    pub fn difference(&self, raft: &RaftGroup) -> Option<Difference> {
        let unknown = || Difference { range: UNKNOWN_RANGE.to_owned(), ..Difference::default() };
        match &self.difference {
            Some((difference, _)) => Some(difference.clone()),
            None if raft.is_leader() && self.recorded(raft).differ => {
                Some(self.logged.clone().unwrap_or_else(unknown))
            }
            None => None,
        }
    }

    pub(super) fn resolve_difference<R>(&mut self, raft: &RaftGroup, turn: &mut Turn<'_, R>) {
        if self.difference.take().is_some() {
            turn.effects.push(Effect::DifferenceCleared { group: raft.group });
        }
    }
}

/// Returns `None` if the comparison has shown nothing, because only some voters were found equal.
fn verdict_of(
    raft: &RaftGroup,
    pending: &PendingComparison,
    judgement: &Judgement,
    difference: Option<Difference>,
) -> Option<Verdict> {
    let Judgement { is_complete, right, differing, .. } = judgement;
    if !is_complete && difference.is_none() {
        return None;
    }

    let mut disputed = if right.is_empty() { *differing } else { RangeSet::default() };
    if !is_complete {
        disputed = disputed.union(raft.log().progress.state.disputed());
    }
    let data_of = |replica: &ReplicaId| Some((*replica, pending.origins.get(replica)?.generation?));
    Some(Verdict { difference, verified: right.iter().filter_map(data_of).collect(), disputed })
}
