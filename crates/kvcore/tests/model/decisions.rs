//! The leaders' decisions. These call the real functions in the same way as the core, with hooks to
//! disable one rule.

use std::collections::BTreeSet;

use kvcore::cluster::{
    ClusterCommand, ClusterState, abort_obsolete_repair, advances, are_replicas_caught_up,
    has_only_evicted_nodes, is_comparison_wanted, stuck_moves,
};
use kvcore::configuration::{Configuration, Member};
use migration::{
    Advance, Desired, GroupStep, Move, MoveBudget, Next, Observed, Plan, ReplicaId, Step,
    Transition, admit, may_publish, reconcile,
};
use placement::NodeId;

use super::interned::InternedState;
use super::state::{PARTITION, partition_group};
use super::{MoveModel, Rule};

/// A time after the end of any grace period.
const LATER_MS: u64 = 1 << 50;

impl MoveModel {
    /// Returns the commands that group 0's leader proposes, given its state and the partition
    /// leader's last report.
    #[must_use]
    pub fn commands(
        &self,
        cluster: &ClusterState,
        observed: Option<&Observed>,
    ) -> Vec<ClusterCommand> {
        let now_ms = if self.lacks(Rule::GraceIsKept) { LATER_MS } else { 0 };
        let mut down = cluster.down_or_evicted();
        let optimistic_report =
            observed.and_then(|it| self.optimistic_report(cluster, it, &mut down));
        let reports = |_| optimistic_report.as_ref().or(observed);
        let stuck = cluster.without_majority();
        let (mut moves, mut publications) = (Vec::new(), Vec::new());
        let unavailable = kvcore::cluster::Unavailable { down: down.clone(), full: [].into() };
        for plan in cluster.plans.iter().filter(|plan| !plan.is_over()) {
            if let Some(abort) = abort_obsolete_repair(cluster, plan) {
                moves.insert(0, abort);
                continue;
            }
            let admitted =
                admit(plan, MoveBudget { moves_per_node: 1, bytes_per_second: u64::MAX }, |_| {
                    Vec::new()
                })
                .into_iter();
            moves.extend(admitted.map(|(id, admit)| (id, Some(Step::Pending), Advance::to(admit))));
            for (id, mv, advance) in advances(cluster, plan, &unavailable, now_ms, reports) {
                let advance = self.unchecked_advance(plan, mv, advance);
                if !advance.is_empty() {
                    moves.push((id, mv.stage.step(), advance));
                }
            }
            moves.extend(stuck_moves(plan, &stuck, reports));
            let is_ready = may_publish(plan).is_ok() && !has_only_evicted_nodes(cluster, plan);
            let is_unchecked = self.lacks(Rule::TransfersComeFirst);
            if is_ready && (is_unchecked || are_replicas_caught_up(cluster, plan, &down, reports)) {
                let base_epoch = plan.base_epoch;
                publications.push(ClusterCommand::Publish {
                    plan: plan.id,
                    base_epoch,
                    at_ms: 0,
                    full: [].into(),
                });
            }
        }
        let epoch = cluster.epoch();
        let advances = ClusterCommand::Advance { epoch, moves, at_ms: 0 };
        let is_nonempty = |command: &ClusterCommand| !matches!(command, ClusterCommand::Advance { moves, .. } if moves.is_empty());
        [advances].into_iter().filter(is_nonempty).chain(publications).collect()
    }

    /// Returns a falsified report that passes the check of the disabled rule, or `None` if that
    /// rule does not check reports.
    fn optimistic_report(
        &self,
        cluster: &ClusterState,
        observed: &Observed,
        down: &mut BTreeSet<NodeId>,
    ) -> Option<Observed> {
        if self.lacks(Rule::GenerationsAreChecked) {
            let mut report = observed.clone();
            report.installations.iter_mut().for_each(|it| it.generation = 0);
            return Some(report);
        }
        let (step, of_owners) = match self.without? {
            Rule::StayingVotersAreHealthy => (Step::Verified, true),
            Rule::LagIsCheckedAgain => (Step::Verified, false),
            Rule::OwnersAreHealthy => (Step::Serving, true),
            _ => return None,
        };
        cluster.open_moves().find(|mv| mv.stage.step() == Some(step))?;
        let mut report = observed.clone();
        for follower in &mut report.followers {
            if cluster.replicas_of(PARTITION).contains(&follower.member) == of_owners {
                (follower.active, follower.matched) = (true, observed.last_index);
                down.remove(&follower.member.node);
            }
        }
        Some(report)
    }

    /// Returns the update that is logged for a move without the disabled rule.
    fn unchecked_advance(&self, plan: &Plan, mv: &Move, advance: Advance) -> Advance {
        if self.lacks(Rule::MismatchAborts)
            && matches!(advance.transition, Some(Transition::Abort(_)))
        {
            return Advance::default();
        }
        let step = mv.stage.step();
        let forced = match self.without {
            Some(Rule::TransfersComeFirst) => match step {
                Some(Step::Copying) => Some(Transition::Installed),
                Some(Step::CatchingUp) => Some(Transition::Verified),
                _ => None,
            },
            Some(Rule::OwnersAreComparedAgain) => {
                let can_retire = mv.lose.is_some() && plan.is_grace_over(u64::MAX, 0);
                (step == Some(Step::Serving) && can_retire).then_some(Transition::Retire)
            }
            _ => None,
        };
        Advance { transition: forced.or(advance.transition), ..advance }
    }

    /// Returns the step that a partition's leader takes under a view, if any.
    #[must_use]
    pub fn group_step(
        &self,
        view: &InternedState,
        configuration: &Configuration,
        observed: &Observed,
    ) -> Option<GroupStep> {
        if view.revision < configuration.revision && !self.lacks(Rule::OldViewsKeepStill) {
            return None;
        }
        if observed.is_joint() && self.lacks(Rule::LeadersHandOver) {
            return Some(GroupStep::LeaveJoint);
        }
        let mut desired = view.desired(partition_group()).without_conflicts(&configuration.members);
        let is_dropped = |learner: &Member| {
            view.plans.iter().any(|plan| {
                let is_over = self.lacks(Rule::OldOwnersFollow) || plan.is_grace_over(u64::MAX, 0);
                let loses = |mv: &Move| mv.lose == Some(*learner);
                is_over && !plan.is_moving() && plan.moves.iter().any(loses)
            })
        };
        if self.lacks(Rule::OldOwnersFollow) || self.lacks(Rule::Group0GoesFirst) {
            desired.learners.retain(|learner| !is_dropped(learner));
        }
        if self.lacks(Rule::CancelDropsLearners) {
            desired.learners.extend(view.open_moves().filter_map(|mv| mv.residue));
        }
        match reconcile(&desired, observed) {
            Next::Step(step) => Some(step),
            Next::Wait(_) if self.lacks(Rule::NewVotersAreCaughtUp) => {
                unchecked_swap(&desired, observed)
            }
            Next::Wait(_) | Next::Steady => None,
        }
    }

    /// Returns whether a leader may request the destruction of a replica.
    #[must_use]
    pub fn may_request_destroy(
        &self,
        view: &InternedState,
        configuration: &Configuration,
        replica: ReplicaId,
    ) -> bool {
        let to_destroy = || view.open_moves().filter_map(Move::replica_to_destroy);
        let is_due = || to_destroy().any(|member| member.replica == replica);
        // `has_removed` checks this too, but against the fixed revision that all interned states
        // share.
        let is_current = view.revision >= configuration.revision;
        (is_current && view.has_removed(partition_group(), configuration, replica))
            || (self.lacks(Rule::RemovalIsProven) && is_due())
    }
}

/// Returns whether the partition's leader starts a digest comparison.
#[must_use]
pub fn wants_comparison(view: &ClusterState, observed: &Observed) -> bool {
    let lost: Vec<(&Plan, Vec<NodeId>)> =
        view.plans.iter().map(|plan| (plan, plan.lost().collect())).collect();
    let open = lost.iter().flat_map(|(plan, lost)| {
        let open = plan.moves.iter().filter(|mv| !mv.is_over());
        open.map(move |mv| (mv, lost.as_slice()))
    });
    is_comparison_wanted(view.replicas_of(PARTITION), open, observed)
}

/// Returns the swap, without checking that the new voters are caught up.
fn unchecked_swap(desired: &Desired, observed: &Observed) -> Option<GroupStep> {
    let promote = desired.voters.iter().map(|it| it.replica);
    let promote = promote.filter(|it| observed.learners.contains(it)).collect();
    let stays = |id: &ReplicaId| desired.voters.iter().any(|it| it.replica == *id);
    let demote = observed.voters.iter().copied().filter(|id| !stays(id)).collect();
    (!observed.is_joint()).then_some(GroupStep::Swap { promote, demote })
}
