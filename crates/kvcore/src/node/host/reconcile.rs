//! Reconciles a host's groups, including group 0, with the view.
//!
//! On every tick, and soon after a move has advanced, a group's leader compares its configuration
//! with the view and takes the next step. The decision depends on no state that a restart would
//! lose. A leader whose view is older than its group's configuration takes no step.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use migration::{
    Awaited, ComparisonRoles, Desired, GroupStep, Move, Next, Observed, Stage, Step, WaitContext,
    comparison_useful_from, installation_wanted, reconcile,
};
use placement::NodeId;

use super::Host;
use super::desired::OpenMove;
use crate::cluster::{ClusterState, is_comparison_wanted};
use crate::configuration::Member;
use crate::event::Effect;
use crate::faults::Hold;
use crate::group::{ConfigurationChange, RANK_MAX, Replica, ReplicaInit, Turn};
use crate::ids::{GroupId, LogIndex, ReplicaId};
use crate::message::{GroupReport, PeerMessage};
use crate::settings::Settings;

/// `Destroy` and `Orphan` messages are resent once in this many heartbeat intervals. A response
/// takes only a round trip, and nothing urgent waits for it.
const RESEND_EVERY_HEARTBEATS: u32 = 1;
/// The maximum number of concurrent digest comparisons that a node starts. Each scans a partition
/// on every owner.
const VERIFICATIONS_MAX: usize = 16;
/// How long a checksum gate waits for an old replica that is behind.
const OLD_REPLICA_TIMEOUT: Duration = Duration::from_secs(2);
/// A move is reported as stalled after this long without progress. Scaled with the election timeout.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// A snapshot may also wait while the throttle admits this much of other snapshots.
const STALL_BYTES: u64 = 256 << 20;

impl<R> Host<R> {
    /// Applies a new view: updates each replica's election rank, and finds the replicas that the
    /// view does not include.
    pub fn apply_view(&mut self, settings: &Settings) {
        let Some(view) = self.view.clone() else { return };
        self.desired.view_changed(&view, self.node, |group| self.scope.has(group));
        self.desired.orphans.clear();
        self.wake_where(|host, replica| !host.is_settled(replica));
        for replica in self.replicas.iter_mut() {
            let group = replica.raft.group;
            let rank = view.members(group).iter().position(|it| it.replica == replica.raft.id);
            let rank = rank.and_then(|rank| u8::try_from(rank).ok()).unwrap_or(RANK_MAX);
            replica.leadership.set_rank(&mut replica.raft, rank.min(RANK_MAX), settings);
            let moves = self.desired.moves_of(group).iter().map(|open| &open.mv);
            if !view.may_be_member_given(moves, group, replica.raft.id) {
                self.desired.orphans.push(group);
            }
            if self.desired.is_unsettled(&view, replica) {
                replica.mark_dirty();
            }
        }
    }

    /// Creates missing replicas, and reconciles the groups that this host leads and checked in this
    /// tick. Returns the reports for group 0.
    pub fn reconcile(&mut self, turn: &mut Turn<'_, R>) -> Vec<GroupReport> {
        let Some(view) = self.view.clone() else { return Vec::new() };
        self.create_wanted(&view, turn);
        let resend = turn.now >= self.desired.next_resend;
        if resend {
            let pause = turn.settings.node_heartbeat * RESEND_EVERY_HEARTBEATS;
            self.desired.next_resend = turn.now + pause;
            self.query_orphans(&view, turn);
        }
        let mut reports = Vec::new();
        for group in std::mem::take(&mut self.checked) {
            let Some(replica) = self.replicas.get_mut(group) else { continue };
            if self.desired.is_unsettled(&view, replica) {
                replica.mark_dirty();
                if replica.raft.is_leader() && replica.raft.may_serve(turn) {
                    reports.extend(self.reconcile_group(&view, group, resend, turn));
                    continue;
                }
            }
            if replica.raft.is_leader() {
                replica.verifier.cancel_unless_useful(&replica.raft, None, turn);
            }
            replica.stall = Default::default();
            replica.verifier.forget_late_node();
        }
        reports
    }

    /// Reconciles the groups that have open moves, between two ticks.
    pub fn reconcile_moving(&mut self, turn: &mut Turn<'_, R>) -> Vec<GroupReport> {
        self.checked = self.desired.moving_groups().collect();
        self.reconcile(turn)
    }

    /// Returns whether a group that was driven in this turn has reached a milestone since its last report.
    pub fn has_unreported_milestone(&self) -> bool {
        let has_changed = |group: &GroupId| {
            let (reported, _) = self.desired.reported.get(&group.partition()?)?;
            let leader = self.replicas.get(*group).filter(|it| it.raft.is_leader())?;
            Some(leader.milestones() != reported.milestones())
        };
        !self.desired.reported.is_empty()
            && self.driven.iter().any(|it| has_changed(it) == Some(true))
    }

    fn create_wanted(&mut self, view: &ClusterState, turn: &mut Turn<'_, R>) {
        if !std::mem::take(&mut self.desired.may_be_missing) {
            return;
        }
        for index in 0..self.desired.wanted.len() {
            let (group, replica) = self.desired.wanted[index];
            if self.replicas.get(group).is_some() {
                continue;
            }
            let members = view.members(group);
            let rank = members.iter().position(|it| it.replica == replica);
            let rank = rank.and_then(|rank| u8::try_from(rank).ok()).unwrap_or(RANK_MAX);
            self.create_replica(
                group,
                replica,
                rank.min(RANK_MAX),
                ReplicaInit::Uninitialized,
                turn,
            );
        }
    }

    /// Compares one group with the view and takes the next step. Returns a report for group 0, if
    /// one is due.
    fn reconcile_group(
        &mut self,
        view: &Arc<ClusterState>,
        group: GroupId,
        resend: bool,
        turn: &mut Turn<'_, R>,
    ) -> Option<GroupReport> {
        let moves: Vec<OpenMove> = self.desired.moves_of(group).to_vec();
        let observed = self.observed(group, turn)?;
        let is_deferrable = moves.iter().all(|open| may_defer_learners(&open.mv));
        let replica = self.replicas.get_mut(group)?;
        replica.set_defer_learner_appends(is_deferrable, turn);

        let is_current = view.revision >= replica.raft.configuration().revision;
        let term = replica.raft.term();
        if is_current {
            // Use only this group's moves instead of scanning all plans, because every leader runs
            // this on every tick.
            let desired = match group.partition() {
                Some(_) => Desired::of(view.members(group), moves.iter().map(|open| &open.mv)),
                None => view.desired(group),
            };
            let desired = desired.without_conflicts(&replica.raft.configuration().members);

            let step = match reconcile(&desired, &observed) {
                Next::Step(step) => Some(step),
                Next::Wait(_) if turn.faults.publish_unverified() => {
                    unchecked_swap(&desired, &observed)
                }
                Next::Wait(_) | Next::Steady => None,
            };
            if let Some(step) = step.filter(|step| !self.is_held(step, &moves)) {
                self.take_step(group, step, turn);
            }

            self.verify_if_wanted(view, group, &observed, &moves, turn);
            if resend {
                self.destroy_condemned(view, group, &moves, turn);
            }
        }

        let partition = group.partition()?;
        self.time_stall(view, group, &observed, &moves, turn);
        // Every write changes some log index. Such changes are reported immediately only if a move
        // waits for them.
        let is_report_due = self.desired.reported.get(&partition).is_none_or(|(reported, at)| {
            (!is_deferrable && *reported != observed)
                || reported.milestones() != observed.milestones()
                || turn.now.since(*at) >= turn.settings.node_heartbeat
        });
        if moves.is_empty() || !is_report_due {
            return None;
        }

        self.desired.reported.insert(partition, (observed.clone(), turn.now));
        Some(GroupReport { partition, term, observed })
    }

    fn time_stall(
        &mut self,
        view: &ClusterState,
        group: GroupId,
        observed: &Observed,
        moves: &[OpenMove],
        turn: &Turn<'_, R>,
    ) {
        let Some(replica) = self.replicas.get_mut(group) else { return };
        let mut staying = view.members(group).to_vec();
        let mut moves = moves.iter().map(|open| &open.mv);
        let roles = ComparisonRoles::of(&staying, moves.clone());
        staying.retain(|it| !roles.is_departing(it.replica));
        let late_digest = replica.verifier.late_node(&replica.raft);
        let context = WaitContext { observed, leader: self.node, staying: &staying, late_digest };
        let mut wait = moves.find_map(|mv| Awaited::of(mv, &context));
        let mut timeout = turn.settings.scaled(STALL_TIMEOUT);
        if let Some((Awaited::Snapshot { .. }, _)) = wait {
            let throttled = STALL_BYTES.checked_div(view.settings.transfer.bytes_per_second);
            wait = wait.filter(|_| throttled.is_some() && !view.is_paused());
            timeout += Duration::from_secs(throttled.unwrap_or(0));
        }
        replica.stall.observe(wait, timeout, turn.now);
    }

    /// Returns the observed state of a group that this node leads.
    fn observed(&self, group: GroupId, turn: &Turn<'_, R>) -> Option<Observed> {
        let none = BTreeSet::new();
        let destroyed = self.desired.destroyed.get(&group).unwrap_or(&none);
        let replica = self.replicas.get(group)?;
        Some(replica.observed(
            |node| node == self.node || self.peers.is_healthy(node, turn.now),
            destroyed,
            turn,
        ))
    }

    fn take_step(&mut self, group: GroupId, step: GroupStep, turn: &mut Turn<'_, R>) {
        let revision = self.view_revision();
        let Some(replica) = self.touch(group) else { return };

        let change = match step {
            GroupStep::AddLearner(member) => ConfigurationChange::AddLearner(member),
            GroupStep::Swap { promote, demote } => {
                let stays = |id: &ReplicaId| !demote.contains(id);
                let voters = replica.raft.configuration().voters.iter().copied().filter(stays);
                let voters: Vec<ReplicaId> = voters.chain(promote.iter().copied()).collect();
                if demote.len() > promote.len()
                    && !replica.changes.confirm_liveness(
                        &mut replica.raft,
                        &mut replica.proposer,
                        &voters,
                        turn,
                    )
                {
                    return;
                }
                ConfigurationChange::Swap { promote, demote }
            }
            GroupStep::LeaveJoint => ConfigurationChange::LeaveJoint,
            GroupStep::Remove(replica) => ConfigurationChange::Remove(replica),
            GroupStep::TransferLeader(to) => {
                if replica.leadership.may_transfer(turn.now) {
                    replica.leadership.transfer(&mut replica.raft, to, None, turn);
                }
                return;
            }
        };

        replica.changes.propose(
            &mut replica.raft,
            &replica.leadership,
            &mut replica.proposer,
            &change,
            revision,
            turn,
        );
    }

    /// Whether a test has paused this step.
    fn is_held(&self, step: &GroupStep, moves: &[OpenMove]) -> bool {
        let at = |wanted: Step| moves.iter().any(|open| open.mv.stage.step() == Some(wanted));
        match (self.held_at(), step) {
            (Some(Hold::At(Step::Swapping)), GroupStep::Swap { .. }) => true,
            (Some(Hold::Joint), GroupStep::LeaveJoint | GroupStep::TransferLeader(_)) => true,
            (Some(Hold::At(Step::Retiring)), GroupStep::Remove(_)) => at(Step::Retiring),
            (Some(Hold::At(_) | Hold::Joint) | None, _) => false,
        }
    }

    fn verify_if_wanted(
        &mut self,
        view: &ClusterState,
        group: GroupId,
        observed: &Observed,
        moves: &[OpenMove],
        turn: &mut Turn<'_, R>,
    ) {
        if group == GroupId::CLUSTER {
            return;
        }

        for member in moves.iter().filter_map(|open| installation_wanted(&open.mv, observed)) {
            let message = PeerMessage::InstallationRequest { group };
            turn.effects.push(Effect::Send { to: member.node, message });
        }

        let useful_from = moves.iter().filter_map(|it| comparison_useful_from(&it.mv, observed));
        if let Some(replica) = self.replicas.get_mut(group) {
            replica.verifier.cancel_unless_useful(&replica.raft, useful_from.min(), turn);
        }

        let open = moves.iter().map(|open| (&open.mv, open.lost.as_slice()));
        let wanted = is_comparison_wanted(view.members(group), open, observed);
        let busy = || self.replicas.awake().filter(|it| it.verifier.is_busy()).count();
        if !wanted || busy() >= self.shards().share(VERIFICATIONS_MAX) {
            return;
        }
        if self.is_gate_delayed(group, observed, moves, turn) {
            return;
        }

        let Some(replica) = self.touch(group) else { return };
        let close = |member: &&Member| {
            member.replica != observed.leader
                && observed.is_caught_up(member.replica, migration::LAG_MAX)
        };
        let participants =
            replica.raft.configuration().members.iter().filter(close).copied().collect();
        replica.verifier.start(
            &mut replica.raft,
            &replica.leadership,
            &mut replica.proposer,
            (participants, ComparisonRoles::of(view.members(group), moves.iter().map(|it| &it.mv))),
            turn,
        );
    }

    /// Whether the checksum gate should wait for a lagging old replica. If that replica misses the
    /// gate, a rollback has to read the whole partition. But a plan must also be able to drain a
    /// slow or dead node, so the wait is short, and only for a node that was recently healthy.
    fn is_gate_delayed(
        &mut self,
        group: GroupId,
        observed: &Observed,
        moves: &[OpenMove],
        turn: &Turn<'_, R>,
    ) -> bool {
        let timeout = turn.settings.scaled(OLD_REPLICA_TIMEOUT);
        let at_gate =
            |it: &&Move| it.stage.step() == Some(Step::CatchingUp) && !it.is_old_node_lost;
        let mut old = moves.iter().map(|open| &open.mv).filter(at_gate).filter_map(|it| it.lose);
        let is_late = old.any(|it| {
            observed.contains(it.replica)
                && !observed.is_caught_up(it.replica, migration::LAG_MAX)
                && self.peers.was_healthy_within(it.node, timeout, turn.now)
        });
        is_late
            && turn.now.since(*self.desired.gates_delayed.entry(group).or_insert(turn.now))
                < timeout
    }

    /// Requests the destruction of condemned replicas. The request is repeated until their nodes
    /// confirm it.
    fn destroy_condemned(
        &mut self,
        view: &ClusterState,
        group: GroupId,
        moves: &[OpenMove],
        turn: &mut Turn<'_, R>,
    ) {
        let condemned = moves.iter().filter_map(|open| open.mv.replica_to_destroy());
        for member in condemned.filter(|member| !view.is_evicted(member.node)) {
            let destroyed = self
                .desired
                .destroyed
                .get(&group)
                .is_some_and(|destroyed| destroyed.contains(&member.replica));
            if destroyed {
                continue;
            }
            if let Some(index) = self.proof_of_removal(view, group, member.replica) {
                self.request_destroy(group, member.node, member.replica, index, turn);
            }
        }
    }

    fn request_destroy(
        &mut self,
        group: GroupId,
        node: NodeId,
        replica: ReplicaId,
        index: LogIndex,
        turn: &mut Turn<'_, R>,
    ) {
        let owns = |view: &Arc<ClusterState>| {
            view.members(group).iter().any(|member| member.replica == replica)
        };
        assert!(!self.view.as_ref().is_some_and(owns), "the data of an owner is never destroyed");
        if node == self.node {
            if self.tombstone_replica(group, replica, turn) {
                self.replica_destroyed(group, replica);
            }
        } else {
            if let Some(leader) = self.replicas.get(group) {
                leader.log_summary_requested(node, replica, turn);
            }
            let message = PeerMessage::Destroy { group, replica, index };
            turn.effects.push(Effect::Send { to: node, message });
        }
    }

    /// Returns the index of the committed configuration that proves that a replica is permanently
    /// out of its group.
    ///
    /// The proof requires that this leader has committed in its own term and applied every
    /// configuration change, that its view is not older than the configuration, and that neither
    /// includes the replica.
    fn proof_of_removal(
        &self,
        view: &ClusterState,
        group: GroupId,
        subject: ReplicaId,
    ) -> Option<LogIndex> {
        let replica = self.replicas.get(group)?;
        let configuration = replica.raft.configuration();
        let proven = replica.raft.is_established_leader()
            && !replica.raft.has_pending_change()
            && view.has_removed(group, configuration, subject);
        proven.then_some(configuration.conf_change_index)
    }

    /// For each local replica that the view does not include, queries its group whether the replica
    /// was removed.
    fn query_orphans(&mut self, view: &ClusterState, turn: &mut Turn<'_, R>) {
        for group in self.desired.orphans.clone() {
            let Some(replica) = self.replicas.get(group).map(|it| it.raft.id) else { continue };
            // If a partition was recovered from a replica that is about to be removed, that replica
            // leads until another can.
            let moves = self.desired.moves_of(group).iter();
            let condemned = moves.filter_map(|open| open.mv.replica_to_destroy());
            let others = view.participants(group).into_iter().chain(condemned);
            for member in others.filter(|it| it.node != self.node) {
                let message = PeerMessage::Orphan { group, replica };
                turn.effects.push(Effect::Send { to: member.node, message });
            }
        }
    }

    /// Handles a peer's query whether its replica was removed.
    pub fn handle_orphan(
        &mut self,
        from: NodeId,
        group: GroupId,
        replica: ReplicaId,
        turn: &mut Turn<'_, R>,
    ) {
        let Some(view) = self.view.clone().filter(|view| !view.is_evicted(from)) else { return };
        if let Some(index) = self.proof_of_removal(&view, group, replica) {
            self.request_destroy(group, from, replica, index, turn);
        }
    }

    /// Handles a leader's request to destroy a local replica that a committed change has removed.
    pub fn handle_destroy(
        &mut self,
        from: NodeId,
        group: GroupId,
        replica: ReplicaId,
        turn: &mut Turn<'_, R>,
    ) {
        // After a restore from disk snapshots, the replica may have writes that its group has lost.
        let is_unchecked = |local: &Replica<R>| {
            local.raft.id == replica
                && !self.is_discarded(local)
                && !local.log_matcher.agrees_with(&local.raft, from, turn)
        };
        // Ignoring a valid request is safe, because the leader repeats it until it is confirmed.
        if self.view.as_ref().is_some_and(|view| view.may_be_member(group, replica))
            || self.replicas.get(group).is_some_and(is_unchecked)
            || !self.tombstone_replica(group, replica, turn)
        {
            return;
        }
        turn.sync_needed = true;
        let message = PeerMessage::Destroyed { group, replica };
        turn.after_sync.push(Effect::Send { to: from, message });
    }

    /// Records a node's confirmation that a replica is tombstoned and its data destroyed.
    pub fn replica_destroyed(&mut self, group: GroupId, replica: ReplicaId) {
        self.desired.destroyed.entry(group).or_default().insert(replica);
    }
}

/// Whether a move does not depend on the current log positions of its replicas, because it only
/// waits for the rest of its plan or for the end of the grace period.
fn may_defer_learners(mv: &Move) -> bool {
    match mv.stage {
        Stage::Running(Step::Verified) => true,
        Stage::Running(Step::Serving) => mv.after_swap.is_some(),
        _ => false,
    }
}

/// Returns the voter swap without its safety checks. Only for the `publish_unverified` fault.
fn unchecked_swap(desired: &Desired, observed: &Observed) -> Option<GroupStep> {
    let promote = desired.voters.iter().map(|it| it.replica);
    let promote = promote.filter(|it| observed.learners.contains(it)).collect();
    let stays = |id: &ReplicaId| desired.voters.iter().any(|it| it.replica == *id);
    let demote = observed.voters.iter().copied().filter(|id| !stays(id)).collect();
    (!observed.is_joint()).then_some(GroupStep::Swap { promote, demote })
}
