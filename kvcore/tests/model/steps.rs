//! Enumerates the possible actions, and applies them.

use std::borrow::Cow;

use kvcore::cluster::ClusterCommand;
use kvcore::configuration::Member;
use migration::{GroupStep, Move, Plan, ReplicaId, Step, Verification};

use super::decisions::compares;
use super::group::Replica;
use super::invariants::Invariant;
use super::known::{NODES, node_at, place_of};
use super::state::{Action, Deposed, Life, PARTITION, State, Successor, partition_group};
use super::{Moves, Rule, reductions};

/// Appends all candidate actions. Some of them turn out to be impossible or to change nothing.
pub fn possible(state: &State, actions: &mut Vec<Action>) {
    let left = &state.left;
    actions.extend([Action::Compare, Action::Reconcile]);
    actions.extend([Action::Finish, Action::EndGrace, Action::Cancel, Action::GoOnAlone]);
    actions.extend([Action::Resign, Action::Recover]);
    if state.proposed.is_some() {
        actions.extend([Action::Commit, Action::Forget]);
    }
    if state.behind.is_some() {
        actions.push(Action::HearOfGroup0);
    }
    if state.deposed.is_some() {
        actions.push(Action::StepDown);
    }
    if left.writes > 0 {
        actions.extend((0_u8..1 << NODES).map(|set| {
            Action::Write((0..NODES).filter(|place| set & (1 << place) != 0).collect())
        }));
    }
    if left.plans > 0 {
        actions.extend([Action::RollBack, Action::RemoveAllDown]);
        let pairs = (0..NODES).flat_map(|old| (0..NODES).map(move |new| (old, new)));
        actions.extend(pairs.map(|(old, new)| Action::Replace { old, new }));
        actions.extend((0..NODES).map(Action::Repair));
    }

    for place in 0..NODES {
        actions.extend([Action::Follow, Action::Elect, Action::End].map(|act| act(place)));
        actions.extend([Action::Start, Action::Judge, Action::Scrub].map(|act| act(place)));
        actions.push(Action::Copy { place, is_wrong: false });
        let rarely = [
            (left.wrong_copies, Action::Copy { place, is_wrong: true }),
            (left.wrong_copies, Action::Reinstall(place)),
            (left.stops, Action::Stop(place)),
            (left.losses, Action::Lose(place)),
            (left.old_views, Action::FallBehind(place)),
            (left.depositions, Action::Depose(place)),
        ];
        actions.extend(rarely.into_iter().filter(|(left, _)| *left > 0).map(|(_, action)| action));
    }
    let either = |may: bool| [false, true].into_iter().filter(move |it| may || !it);
    for by_deposed in either(state.deposed.is_some()) {
        for is_late in either(left.delays > 0) {
            actions.push(Action::Propose { by_deposed, is_late });
            actions.extend(addressees(state).map(|replica| Action::Order {
                replica,
                by_deposed,
                is_late,
            }));
        }
    }
    actions.extend(state.orders.iter().copied().map(Action::Destroy));
}

/// Returns the replicas that a destroy request may name: all existing replicas, and those whose destruction is not confirmed yet.
pub fn addressees(state: &State) -> impl Iterator<Item = Member> {
    let at = |place: usize| {
        let replica = state.group.replicas[place].as_ref()?.id;
        Some(Member { replica, node: node_at(place) })
    };
    let condemned = state.cluster.open_moves().filter_map(Move::condemned);
    (0..NODES).filter_map(at).chain(condemned.filter(move |it| at(place_of(it.node)) != Some(*it)))
}

impl Moves {
    /// Returns the state after an action, or `None` if the action is impossible or changes nothing.
    #[must_use]
    pub fn next(&self, state: &State, action: &Action) -> Option<State> {
        let mut next = Successor(Cow::Borrowed(state));
        let is_possible = match action {
            Action::Write(places) => write(&mut next, places),
            Action::Follow(place) => follow(&mut next, *place),
            Action::Copy { place, is_wrong } => copy(&mut next, *place, *is_wrong),
            Action::Reinstall(place) => reinstall(&mut next, *place),
            Action::Scrub(place) => scrub(&mut next, *place),
            Action::Elect(place) => state.group.leader.is_none() && elect(&mut next, *place),
            Action::Depose(place) => depose(&mut next, *place),
            Action::StepDown => state.deposed.is_some() && next.deposed.take().is_some(),
            Action::Resign => {
                !state.has_majority()
                    && state.group.leader.is_some()
                    && next.group.leader.take().is_some()
            }
            Action::Stop(place) => stop(&mut next, *place, Life::Down),
            Action::Lose(place) => stop(&mut next, *place, Life::Lost),
            Action::Start(place) => start(&mut next, *place),
            Action::Judge(place) => self.judge(&mut next, *place),
            Action::FallBehind(place) => fall_behind(&mut next, *place),
            Action::HearOfGroup0 => state.behind.is_some() && next.behind.take().is_some(),
            Action::Compare => self.compare(&mut next),
            Action::Reconcile => self.reconcile(&mut next),
            Action::Order { replica, by_deposed, is_late } => {
                self.order(&mut next, *replica, *by_deposed, *is_late)
            }
            Action::Destroy(replica) => {
                self.destroy(&mut next, *replica) && next.orders.remove(replica)
            }
            Action::End(place) => end(&mut next, *place),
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
            Action::Forget => state.proposed.is_some() && next.proposed.take().is_some(),
            Action::Finish => self.finish(&mut next),
            Action::Replace { old, new } => self.replace(&mut next, *old, *new),
            Action::RollBack => self.roll_back(&mut next),
            Action::Cancel => self.cancel(&mut next),
            Action::EndGrace => {
                let ends = state.cluster.plans.iter().filter(|plan| plan.has_grace());
                let ends = ends.map(|plan| ClusterCommand::EndGrace { plan: plan.id }).collect();
                self.commit(&mut next, ends)
            }
            Action::Repair(place) => self.repair(&mut next, *place),
            Action::RemoveAllDown => self.remove_all_down(&mut next),
            Action::Recover => !self.lacks(Rule::MajoritiesAreRecovered) && self.recover(&mut next),
            Action::GoOnAlone => go_on_alone(&mut next),
        };
        if !is_possible {
            return None;
        }
        reductions::simplify(&mut next);
        (*next != *state).then(|| next.0.into_owned())
    }

    fn compare(&self, state: &mut Successor<'_>) -> bool {
        let (Some(leader), Some(observed)) = (state.group.leader_place(), state.observed()) else {
            return false;
        };
        if !compares(state.view(leader), &observed) || !state.has_majority() {
            return false;
        }
        let is_close = |member: &&Member| observed.is_close(member.replica, migration::LAG_MAX);
        let members = state.group.configuration.members.iter().filter(is_close);
        let places: Vec<usize> = members.map(|member| place_of(member.node)).collect();
        state.group.compare(&places, !self.lacks(Rule::CopiesAreCompared));
        true
    }

    fn reconcile(&self, state: &mut Successor<'_>) -> bool {
        let (Some(leader), Some(observed)) = (state.group.leader_place(), state.observed()) else {
            return false;
        };
        let view = *state.view(leader);
        let Some(step) = self.group_step(&view, &state.group.configuration, &observed) else {
            return false;
        };
        let lives: [bool; NODES] = std::array::from_fn(|place| state.lives(place));
        let is_changed = state.group.change(&step, view.revision, |place| lives[place]);
        let now = &mut state.group.configuration;
        if self.lacks(Rule::TargetsAreLearners) && matches!(step, GroupStep::AddLearner(_)) {
            now.voters.append(&mut now.learners);
        }
        if self.lacks(Rule::SwapsAreJoint) && now.voters.contains(&observed.leader) {
            now.voters_outgoing.clear();
            now.learners.append(&mut now.learners_next);
        }
        if let GroupStep::Swap { promote, .. } = step {
            let here = state.group.replicas.iter().flatten().map(|replica| replica.id);
            let here: Vec<ReplicaId> = here.collect();
            let has_data = |id: &ReplicaId| here.contains(id);
            if is_changed && !promote.iter().all(has_data) {
                state.broken = Some(Invariant::I8);
            }
        }
        is_changed
    }

    fn order(
        &self,
        state: &mut Successor<'_>,
        replica: Member,
        by_deposed: bool,
        is_late: bool,
    ) -> bool {
        let (place, configuration) = match (&state.deposed, by_deposed) {
            (Some(deposed), true) => (Some(deposed.place), &deposed.configuration),
            (None, true) => return false,
            (_, false) => (state.group.leader_place(), &state.group.configuration),
        };
        let Some(place) = place else { return false };
        let knows = |leader: &super::group::Leader| leader.gone.contains(&replica.replica);
        if !by_deposed && state.group.leader.as_ref().is_some_and(knows) {
            return false;
        }
        if !self.may_order(state.view(place), configuration, replica.replica) {
            return false;
        }
        if self.lacks(Rule::OrdersAreRepeated) && !state.ordered.insert(replica.replica) {
            return false;
        }
        if !is_late {
            return self.destroy(state, replica);
        }
        state.left.delays -= 1;
        state.orders.insert(replica)
    }

    fn destroy(&self, state: &mut Successor<'_>, replica: Member) -> bool {
        let place = place_of(replica.node);
        let has_place = state.view(place).has_place(partition_group(), replica.replica);
        if !state.lives(place) || has_place {
            // The request is lost.
            return self.lacks(Rule::OrdersAreRepeated);
        }
        let here = state.group.replicas[place].as_ref();
        if here.is_some_and(|here| {
            here.id == replica.replica || self.lacks(Rule::OrdersNameTheReplica)
        }) {
            end_replica(state, place);
        }
        state.ended.insert(replica.replica);
        if let Some(leader) = &mut state.group.leader {
            leader.gone.insert(replica.replica);
        }
        true
    }
}

fn write(state: &mut Successor<'_>, places: &[usize]) -> bool {
    let group = &state.group;
    let Some(leader) = group.leader_place().filter(|_| group.is_served()) else { return false };
    let takes_part = |place: &usize| state.lives(*place) && group.member_at(*place).is_some();
    let is_enough = |without: Option<usize>| {
        group.is_majority(|place, _| places.contains(&place) && Some(place) != without)
    };
    // Only minimal quorums are explored. Other replicas get the write through `Action::CatchUp`.
    let is_least = places.iter().all(|place| *place == leader || !is_enough(Some(*place)));
    let may = places.contains(&leader) && places.iter().all(takes_part) && is_enough(None);
    if !may || !is_least {
        return false;
    }
    state.left.writes -= 1;
    state.group.write(places);
    true
}

fn follow(state: &mut Successor<'_>, place: usize) -> bool {
    let lags = state.group.member_at(place).is_some_and(|it| it.has != state.group.last);
    let follows = lags && state.lives(place);
    if !follows || state.group.leader.is_none() {
        return false;
    }
    state.group.catch_up(place);
    true
}

fn copy(state: &mut Successor<'_>, place: usize, is_wrong: bool) -> bool {
    if state.group.replicas[place].is_some() {
        return false;
    }
    let node = node_at(place);
    let members = &state.group.configuration.members;
    let Some(member) = members.iter().find(|member| member.node == node).copied() else {
        return false;
    };
    let source = state.group.leader_place().and_then(|it| state.group.replicas[it].as_ref());
    let Some(source) = source else { return false };
    let is_wanted = state.view(place).participants(partition_group()).contains(&member);
    let may = state.lives(place) && is_wanted && !state.ended.contains(&member.replica);
    if may {
        let is_wrong = is_wrong || source.is_wrong;
        state.left.wrong_copies -= u8::from(is_wrong && !source.is_wrong);
        let has = state.group.last;
        state.group.replicas[place] =
            Some(Replica { id: member.replica, has, is_wrong, has_voted: false, generation: 0 });
    }
    may
}

/// Installs a corrupt snapshot on an old replica. In every kind of plan, a replica that is replaced after passing a gate is detected only after the swap. So this step is allowed only while no plan is moving, and never on an owner.
fn reinstall(state: &mut Successor<'_>, place: usize) -> bool {
    let may = is_old_learner(state, place)
        && state.group.leader.is_some()
        && !state.cluster.plans.iter().any(Plan::is_moving)
        && state.cluster.replicas_of(PARTITION).iter().all(|it| it.node != node_at(place));
    if may {
        state.left.wrong_copies -= 1;
        install(state, place, true);
    }
    may
}

fn scrub(state: &mut Successor<'_>, place: usize) -> bool {
    let found = state.group.leader.as_ref().and_then(|it| it.verification.as_ref());
    let differs = matches!(found, Some(Verification::Differs { member, .. }) if member.node == node_at(place));
    let may = differs && is_old_learner(state, place);
    if may {
        install(state, place, false);
    }
    may
}

fn is_old_learner(state: &State, place: usize) -> bool {
    let is_old = |it: &Replica| it.has_voted && !state.group.configuration.is_voter(it.id);
    state.lives(place) && state.group.member_at(place).is_some_and(is_old)
}

fn install(state: &mut Successor<'_>, place: usize, is_wrong: bool) {
    state.group.catch_up(place);
    let Some(replica) = &mut state.group.replicas[place] else { return };
    (replica.is_wrong, replica.generation) = (is_wrong, replica.generation + 1);
    let id = replica.id;
    if let Some(leader) = &mut state.group.leader {
        leader.verification.take_if(|it| it.is_about(id));
    }
}

/// Elects a replica if it is at least as up to date as a majority.
fn elect(state: &mut Successor<'_>, place: usize) -> bool {
    let Some(candidate) = state.group.member_at(place).cloned() else { return false };
    let votes =
        |voter: usize, replica: &Replica| state.lives(voter) && replica.has <= candidate.has;
    let may = state.lives(place)
        && state.group.configuration.is_voter(candidate.id)
        && state.group.is_majority(votes);
    if may {
        state.group.elect(place);
    }
    may
}

fn depose(state: &mut Successor<'_>, place: usize) -> bool {
    let (Some(leader), Some(observed)) = (state.group.leader_place(), state.observed()) else {
        return false;
    };
    if leader == place || state.deposed.is_some() {
        return false;
    }
    let configuration = state.group.configuration.clone();
    state.deposed = Some(Deposed { place: leader, configuration, observed: Some(observed) });
    state.left.depositions -= 1;
    elect(state, place)
}

fn stop(state: &mut Successor<'_>, place: usize, life: Life) -> bool {
    if state.nodes[place] != Life::Up {
        return false;
    }
    state.halt(place, life);
    match life {
        Life::Lost => state.left.losses -= 1,
        Life::Down | Life::Up | Life::GivenUp => state.left.stops -= 1,
    }
    true
}

fn start(state: &mut Successor<'_>, place: usize) -> bool {
    let may = state.nodes[place] == Life::Down;
    if may {
        state.nodes[place] = Life::Up;
    }
    may
}

fn fall_behind(state: &mut Successor<'_>, place: usize) -> bool {
    let may = state.behind.is_none() && state.nodes[place] == Life::Up;
    if may {
        state.left.old_views -= 1;
        state.behind = Some((place, state.cluster));
    }
    may
}

/// Destroys a replica that learns of its removal from the log. This may never happen.
fn end(state: &mut Successor<'_>, place: usize) -> bool {
    let Some(here) = &state.group.replicas[place] else { return false };
    let id = here.id;
    let survives =
        state.cluster.survivor(PARTITION).is_some_and(|(survivor, _)| survivor.was == id);
    let may = state.lives(place) && !state.group.configuration.contains(id) && !survives;
    if may {
        end_replica(state, place);
    }
    may
}

fn end_replica(state: &mut Successor<'_>, place: usize) {
    let Some(replica) = state.group.replicas[place].take() else { return };
    if is_needed(state, &replica) {
        state.broken = Some(Invariant::I9);
    }

    state.ended.insert(replica.id);
    if state.group.leader_place() == Some(place) {
        state.group.leader = None;
    }
}

/// Returns whether a replica's data may still be needed.
fn is_needed(state: &State, replica: &Replica) -> bool {
    let named = |member: Option<Member>| member.is_some_and(|it| it.replica == replica.id);
    let needs = |moved: &Move| {
        moved.stage.step().is_some_and(|step| {
            (step.is_before_publication() && named(moved.gain))
                || (step != Step::Retiring && named(moved.lose))
        })
    };
    let is_owner = state.cluster.replicas_of(PARTITION).iter().any(|it| named(Some(*it)));
    let is_member = replica.has_voted && state.group.configuration.contains(replica.id);
    is_owner || is_member || state.cluster.open_moves().any(needs)
}

fn go_on_alone(state: &mut Successor<'_>) -> bool {
    let Some((survivor, _)) = state.cluster.survivor(PARTITION) else { return false };
    let place = place_of(survivor.member.node);
    let here = state.group.replicas[place].as_ref();
    let knows = state.behind.as_ref().is_none_or(|(behind, _)| *behind != place);
    let may = state.lives(place) && knows && here.is_some_and(|it| it.id == survivor.was);
    if may {
        let revision = state.cluster.revision;
        state.group.go_on_alone(survivor.member, revision);
    }
    may
}
