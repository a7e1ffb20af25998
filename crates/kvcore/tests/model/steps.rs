//! Enumerates the possible actions, and applies them.

use std::borrow::Cow;

use kvcore::cluster::ClusterCommand;
use kvcore::configuration::Member;
use migration::{GroupStep, Move, Plan, ReplicaId, Step, Verification};

use super::decisions::wants_comparison;
use super::group::Replica;
use super::interned::{NODES, node_at, slot_of};
use super::invariants::Invariant;
use super::state::{Action, Deposed, NodeStatus, PARTITION, State, Successor, partition_group};
use super::{MoveModel, Rule, reductions};

/// Appends all candidate actions. Some of them turn out to be impossible or to change nothing.
pub fn possible(state: &State, actions: &mut Vec<Action>) {
    let remaining = &state.remaining;
    actions.extend([Action::Compare, Action::Reconcile]);
    actions.extend([Action::Finish, Action::EndGrace, Action::Cancel, Action::RestartFromSurvivor]);
    actions.extend([Action::Resign, Action::Recover]);
    if state.proposed.is_some() {
        actions.extend([Action::Commit, Action::DropProposal]);
    }
    if state.stale_node.is_some() {
        actions.push(Action::RefreshView);
    }
    if state.deposed.is_some() {
        actions.push(Action::StepDown);
    }
    if remaining.writes > 0 {
        actions.extend(
            (0_u8..1 << NODES).map(|set| {
                Action::Write((0..NODES).filter(|slot| set & (1 << slot) != 0).collect())
            }),
        );
    }
    if remaining.plans > 0 {
        actions.extend([Action::RollBack, Action::RemoveAllDown]);
        let pairs = (0..NODES).flat_map(|old| (0..NODES).map(move |new| (old, new)));
        actions.extend(pairs.map(|(old, new)| Action::Replace { old, new }));
        actions.extend((0..NODES).map(Action::Repair));
    }
    if remaining.plans > 0 && remaining.policy_plans {
        actions.extend((1..=3).map(Action::SetFactor).chain((0..NODES).map(Action::Rebalance)));
    }

    for slot in 0..NODES {
        actions.extend([Action::CatchUp, Action::Elect, Action::ApplyRemoval].map(|act| act(slot)));
        actions.extend([Action::Start, Action::UpdateHealth, Action::Scrub].map(|act| act(slot)));
        actions.push(Action::Transfer { slot, is_corrupt: false });
        let bounded = [
            (remaining.wrong_copies, Action::Transfer { slot, is_corrupt: true }),
            (remaining.wrong_copies, Action::Reinstall(slot)),
            (remaining.stops, Action::Stop(slot)),
            (remaining.losses, Action::Lose(slot)),
            (remaining.old_views, Action::FreezeView(slot)),
            (remaining.depositions, Action::Depose(slot)),
        ];
        actions.extend(
            bounded.into_iter().filter(|(remaining, _)| *remaining > 0).map(|(_, action)| action),
        );
    }
    let either = |is_allowed: bool| [false, true].into_iter().filter(move |it| is_allowed || !it);
    for by_deposed in either(state.deposed.is_some()) {
        for is_late in either(remaining.delays > 0) {
            actions.push(Action::Propose { by_deposed, is_late });
            actions.extend(destroy_targets(state).map(|replica| Action::RequestDestroy {
                replica,
                by_deposed,
                is_late,
            }));
        }
    }
    actions.extend(state.destroy_requests.iter().copied().map(Action::Destroy));
}

/// Returns the replicas that a destroy request may name: all existing replicas, and those whose
/// destruction is not confirmed yet.
pub fn destroy_targets(state: &State) -> impl Iterator<Item = Member> {
    let at = |slot: usize| {
        let replica = state.group.replicas[slot].as_ref()?.id;
        Some(Member { replica, node: node_at(slot) })
    };
    let to_destroy = state.cluster.open_moves().filter_map(Move::replica_to_destroy);
    (0..NODES).filter_map(at).chain(to_destroy.filter(move |it| at(slot_of(it.node)) != Some(*it)))
}

impl MoveModel {
    /// Returns the state after an action, or `None` if the action is impossible or changes nothing.
    #[must_use]
    pub fn next(&self, state: &State, action: &Action) -> Option<State> {
        let mut next = Successor(Cow::Borrowed(state));
        let is_possible = match action {
            Action::Write(slots) => write(&mut next, slots),
            Action::CatchUp(slot) => catch_up(&mut next, *slot),
            Action::Transfer { slot, is_corrupt } => transfer(&mut next, *slot, *is_corrupt),
            Action::Reinstall(slot) => reinstall(&mut next, *slot),
            Action::Scrub(slot) => scrub(&mut next, *slot),
            Action::Elect(slot) => state.group.leader.is_none() && elect(&mut next, *slot),
            Action::Depose(slot) => depose(&mut next, *slot),
            Action::StepDown => state.deposed.is_some() && next.deposed.take().is_some(),
            Action::Resign => {
                !state.has_majority()
                    && state.group.leader.is_some()
                    && next.group.leader.take().is_some()
            }
            Action::Stop(slot) => stop(&mut next, *slot, NodeStatus::Down),
            Action::Lose(slot) => stop(&mut next, *slot, NodeStatus::Lost),
            Action::Start(slot) => start(&mut next, *slot),
            Action::UpdateHealth(slot) => self.update_health(&mut next, *slot),
            Action::FreezeView(slot) => freeze_view(&mut next, *slot),
            Action::RefreshView => state.stale_node.is_some() && next.stale_node.take().is_some(),
            Action::Compare => self.compare(&mut next),
            Action::Reconcile => self.reconcile(&mut next),
            Action::RequestDestroy { replica, by_deposed, is_late } => {
                self.request_destroy(&mut next, *replica, *by_deposed, *is_late)
            }
            Action::Destroy(replica) => {
                self.destroy(&mut next, *replica) && next.destroy_requests.remove(replica)
            }
            Action::ApplyRemoval(slot) => apply_removal(&mut next, *slot),
            Action::Propose { by_deposed, is_late } => {
                self.propose(&mut next, *by_deposed, *is_late)
            }
            Action::Commit => match next.proposed.take() {
                Some(commands) => {
                    // Some commands may be rejected, because earlier commands changed the state.
                    let _ = self.commit(&mut next, commands.to_vec());
                    true
                }
                None => false,
            },
            Action::DropProposal => state.proposed.is_some() && next.proposed.take().is_some(),
            Action::Finish => self.finish(&mut next),
            Action::Replace { old, new } => self.replace(&mut next, *old, *new),
            Action::SetFactor(factor) => self.set_factor(&mut next, *factor),
            Action::Rebalance(slot) => self.rebalance(&mut next, *slot),
            Action::RollBack => self.roll_back(&mut next),
            Action::Cancel => self.cancel(&mut next),
            Action::EndGrace => {
                let ends = state.cluster.plans.iter().filter(|plan| plan.has_grace());
                let ends = ends.map(|plan| ClusterCommand::EndGrace { plan: plan.id }).collect();
                self.commit(&mut next, ends)
            }
            Action::Repair(slot) => self.repair(&mut next, *slot),
            Action::RemoveAllDown => self.remove_all_down(&mut next),
            Action::Recover => !self.lacks(Rule::MajoritiesAreRecovered) && self.recover(&mut next),
            Action::RestartFromSurvivor => restart_from_survivor(&mut next),
        };
        if !is_possible {
            return None;
        }
        reductions::simplify(&mut next);
        (*next != *state).then(|| next.0.into_owned())
    }

    fn compare(&self, state: &mut Successor<'_>) -> bool {
        let (Some(leader), Some(observed)) = (state.group.leader_slot(), state.observed()) else {
            return false;
        };
        if !wants_comparison(state.view(leader), &observed) || !state.has_majority() {
            return false;
        }
        let is_caught_up =
            |member: &&Member| observed.is_caught_up(member.replica, migration::LAG_MAX);
        let members = state.group.configuration.members.iter().filter(is_caught_up);
        let slots: Vec<usize> = members.map(|member| slot_of(member.node)).collect();
        state.group.compare(&slots, !self.lacks(Rule::ReplicasAreCompared));
        true
    }

    fn reconcile(&self, state: &mut Successor<'_>) -> bool {
        let (Some(leader), Some(observed)) = (state.group.leader_slot(), state.observed()) else {
            return false;
        };
        let view = *state.view(leader);
        let Some(step) = self.group_step(&view, &state.group.configuration, &observed) else {
            return false;
        };
        let is_live: [bool; NODES] = std::array::from_fn(|slot| state.is_live(slot));
        let is_changed = state.group.change(&step, view.revision, |slot| is_live[slot]);
        let config = &mut state.group.configuration;
        if self.lacks(Rule::TargetsAreLearners) && matches!(step, GroupStep::AddLearner(_)) {
            config.voters.append(&mut config.learners);
        }
        if self.lacks(Rule::SwapsAreJoint) && config.voters.contains(&observed.leader) {
            config.voters_outgoing.clear();
            config.learners.append(&mut config.learners_next);
        }
        if let GroupStep::Swap { promote, .. } = step {
            let local = state.group.replicas.iter().flatten().map(|replica| replica.id);
            let local: Vec<ReplicaId> = local.collect();
            let has_data = |id: &ReplicaId| local.contains(id);
            if is_changed && !promote.iter().all(has_data) {
                state.violation = Some(Invariant::I8);
            }
        }
        is_changed
    }

    fn request_destroy(
        &self,
        state: &mut Successor<'_>,
        replica: Member,
        by_deposed: bool,
        is_late: bool,
    ) -> bool {
        let (slot, configuration) = match (&state.deposed, by_deposed) {
            (Some(deposed), true) => (Some(deposed.slot), &deposed.configuration),
            (None, true) => return false,
            (_, false) => (state.group.leader_slot(), &state.group.configuration),
        };
        let Some(slot) = slot else { return false };
        let is_aware = |leader: &super::group::Leader| leader.destroyed.contains(&replica.replica);
        if !by_deposed && state.group.leader.as_ref().is_some_and(is_aware) {
            return false;
        }
        if !self.may_request_destroy(state.view(slot), configuration, replica.replica) {
            return false;
        }
        if self.lacks(Rule::OrdersAreRepeated) && !state.destroy_requested.insert(replica.replica) {
            return false;
        }
        if !is_late {
            return self.destroy(state, replica);
        }
        state.remaining.delays -= 1;
        state.destroy_requests.insert(replica)
    }

    fn destroy(&self, state: &mut Successor<'_>, replica: Member) -> bool {
        let slot = slot_of(replica.node);
        let may_be_member = state.view(slot).may_be_member(partition_group(), replica.replica);
        if !state.is_live(slot) || may_be_member {
            // The request is lost.
            return self.lacks(Rule::OrdersAreRepeated);
        }
        let local = state.group.replicas[slot].as_ref();
        if local.is_some_and(|local| {
            local.id == replica.replica || self.lacks(Rule::OrdersNameTheReplica)
        }) {
            destroy_replica(state, slot);
        }
        state.tombstones.insert(replica.replica);
        if let Some(leader) = &mut state.group.leader {
            leader.destroyed.insert(replica.replica);
        }
        true
    }
}

fn write(state: &mut Successor<'_>, slots: &[usize]) -> bool {
    let group = &state.group;
    let Some(leader) = group.leader_slot().filter(|_| group.is_served()) else { return false };
    let takes_part = |slot: &usize| state.is_live(*slot) && group.member_at(*slot).is_some();
    let is_enough = |without: Option<usize>| {
        group.is_majority(|slot, _| slots.contains(&slot) && Some(slot) != without)
    };
    // Only minimal quorums are explored. Other replicas get the write through `Action::CatchUp`.
    let is_minimal = slots.iter().all(|slot| *slot == leader || !is_enough(Some(*slot)));
    let is_allowed = slots.contains(&leader) && slots.iter().all(takes_part) && is_enough(None);
    if !is_allowed || !is_minimal {
        return false;
    }
    state.remaining.writes -= 1;
    state.group.write(slots);
    true
}

fn catch_up(state: &mut Successor<'_>, slot: usize) -> bool {
    let lags = state.group.member_at(slot).is_some_and(|it| it.matched != state.group.last);
    let follows = lags && state.is_live(slot);
    if !follows || state.group.leader.is_none() {
        return false;
    }
    state.group.catch_up(slot);
    true
}

fn transfer(state: &mut Successor<'_>, slot: usize, is_corrupt: bool) -> bool {
    if state.group.replicas[slot].is_some() {
        return false;
    }
    let node = node_at(slot);
    let members = &state.group.configuration.members;
    let Some(member) = members.iter().find(|member| member.node == node).copied() else {
        return false;
    };
    let source = state.group.leader_slot().and_then(|it| state.group.replicas[it].as_ref());
    let Some(source) = source else { return false };
    let is_wanted = state.view(slot).participants(partition_group()).contains(&member);
    let is_allowed =
        state.is_live(slot) && is_wanted && !state.tombstones.contains(&member.replica);
    if is_allowed {
        let is_corrupt = is_corrupt || source.is_corrupt;
        state.remaining.wrong_copies -= u8::from(is_corrupt && !source.is_corrupt);
        let matched = state.group.last;
        state.group.replicas[slot] = Some(Replica {
            id: member.replica,
            matched,
            is_corrupt,
            has_voted: false,
            generation: 0,
        });
    }
    is_allowed
}

/// Installs a corrupt snapshot on an old replica. In every kind of plan, a replica that is replaced
/// after passing a gate is detected only after the swap. So this step is allowed only while no plan
/// is moving, and never on an owner.
fn reinstall(state: &mut Successor<'_>, slot: usize) -> bool {
    let is_allowed = is_old_learner(state, slot)
        && state.group.leader.is_some()
        && !state.cluster.plans.iter().any(Plan::is_moving)
        && state.cluster.replicas_of(PARTITION).iter().all(|it| it.node != node_at(slot));
    if is_allowed {
        state.remaining.wrong_copies -= 1;
        install(state, slot, true);
    }
    is_allowed
}

fn scrub(state: &mut Successor<'_>, slot: usize) -> bool {
    let found = state.group.leader.as_ref().and_then(|it| it.verification.as_ref());
    let differs =
        matches!(found, Some(Verification::Differs { member, .. }) if member.node == node_at(slot));
    let is_allowed = differs && is_old_learner(state, slot);
    if is_allowed {
        install(state, slot, false);
    }
    is_allowed
}

fn is_old_learner(state: &State, slot: usize) -> bool {
    let is_old = |it: &Replica| it.has_voted && !state.group.configuration.is_voter(it.id);
    state.is_live(slot) && state.group.member_at(slot).is_some_and(is_old)
}

fn install(state: &mut Successor<'_>, slot: usize, is_corrupt: bool) {
    state.group.catch_up(slot);
    let Some(replica) = &mut state.group.replicas[slot] else { return };
    (replica.is_corrupt, replica.generation) = (is_corrupt, replica.generation + 1);
    let id = replica.id;
    if let Some(leader) = &mut state.group.leader {
        leader.verification.take_if(|it| it.depends_on(id));
    }
}

/// Elects a replica if it is at least as up to date as a majority.
fn elect(state: &mut Successor<'_>, slot: usize) -> bool {
    let Some(candidate) = state.group.member_at(slot).cloned() else { return false };
    let votes = |voter: usize, replica: &Replica| {
        state.is_live(voter) && replica.matched <= candidate.matched
    };
    let is_allowed = state.is_live(slot)
        && state.group.configuration.is_voter(candidate.id)
        && state.group.is_majority(votes);
    if is_allowed {
        state.group.elect(slot);
    }
    is_allowed
}

fn depose(state: &mut Successor<'_>, slot: usize) -> bool {
    let (Some(leader), Some(observed)) = (state.group.leader_slot(), state.observed()) else {
        return false;
    };
    if leader == slot || state.deposed.is_some() {
        return false;
    }
    let configuration = state.group.configuration.clone();
    state.deposed = Some(Deposed { slot: leader, configuration, observed: Some(observed) });
    state.remaining.depositions -= 1;
    elect(state, slot)
}

fn stop(state: &mut Successor<'_>, slot: usize, status: NodeStatus) -> bool {
    if state.nodes[slot] != NodeStatus::Up {
        return false;
    }
    state.halt(slot, status);
    match status {
        NodeStatus::Lost => state.remaining.losses -= 1,
        NodeStatus::Down | NodeStatus::Up | NodeStatus::Evicted => state.remaining.stops -= 1,
    }
    true
}

fn start(state: &mut Successor<'_>, slot: usize) -> bool {
    let is_allowed = state.nodes[slot] == NodeStatus::Down;
    if is_allowed {
        state.nodes[slot] = NodeStatus::Up;
    }
    is_allowed
}

fn freeze_view(state: &mut Successor<'_>, slot: usize) -> bool {
    let is_allowed = state.stale_node.is_none() && state.nodes[slot] == NodeStatus::Up;
    if is_allowed {
        state.remaining.old_views -= 1;
        state.stale_node = Some((slot, state.cluster));
    }
    is_allowed
}

/// Destroys a replica that learns of its removal from the log. This may never happen.
fn apply_removal(state: &mut Successor<'_>, slot: usize) -> bool {
    let Some(local) = &state.group.replicas[slot] else { return false };
    let id = local.id;
    let survives =
        state.cluster.survivor(PARTITION).is_some_and(|(survivor, _)| survivor.old_id == id);
    let is_allowed = state.is_live(slot) && !state.group.configuration.contains(id) && !survives;
    if is_allowed {
        destroy_replica(state, slot);
    }
    is_allowed
}

fn destroy_replica(state: &mut Successor<'_>, slot: usize) {
    let Some(replica) = state.group.replicas[slot].take() else { return };
    if is_needed(state, &replica) {
        state.violation = Some(Invariant::I9);
    }

    state.tombstones.insert(replica.id);
    if state.group.leader_slot() == Some(slot) {
        state.group.leader = None;
    }
}

/// Returns whether a replica's data may still be needed.
fn is_needed(state: &State, replica: &Replica) -> bool {
    let named = |member: Option<Member>| member.is_some_and(|it| it.replica == replica.id);
    let needs = |mv: &Move| {
        mv.stage.step().is_some_and(|step| {
            (step.is_before_publication() && named(mv.gain))
                || (step != Step::Retiring && named(mv.lose))
        })
    };
    let is_owner = state.cluster.replicas_of(PARTITION).iter().any(|it| named(Some(*it)));
    let is_member = replica.has_voted && state.group.configuration.contains(replica.id);
    is_owner || is_member || state.cluster.open_moves().any(needs)
}

fn restart_from_survivor(state: &mut Successor<'_>) -> bool {
    let Some((survivor, _)) = state.cluster.survivor(PARTITION) else { return false };
    let slot = slot_of(survivor.member.node);
    let local = state.group.replicas[slot].as_ref();
    let is_aware = state.stale_node.as_ref().is_none_or(|(stale_node, _)| *stale_node != slot);
    let is_allowed =
        state.is_live(slot) && is_aware && local.is_some_and(|it| it.id == survivor.old_id);
    if is_allowed {
        let revision = state.cluster.revision;
        state.group.restart_from_survivor(survivor.member, revision);
    }
    is_allowed
}
