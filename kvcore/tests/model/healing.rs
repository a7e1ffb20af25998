//! Checks liveness (I12) by running each state to completion without further faults.
//!
//! The model checker cannot check this itself, because it treats a cycle as a run that has not ended yet. Here each state has exactly one successor, so a run can stop as soon as it joins a run that is known to converge.

use kvcore::configuration::Member;

use super::Moves;
use super::bounds::Bounds;
use super::invariants::first_broken;
use super::known::{NODES, fingerprint, place_of};
use super::state::{Action, PARTITION, State};
use super::steps::addressees;

/// Longer than any run that has no cycle.
const STEPS_MAX: usize = 500;
/// Enough steps to show why a run does not end.
const STEPS_SHOWN: usize = 60;

impl Moves {
    /// Returns whether all plans end and the partition serves, starting from `state`.
    ///
    /// # Panics
    /// Panics if another thread panicked while it held the cache's lock.
    #[must_use]
    pub fn ends_well(&self, state: &State) -> bool {
        let mut way = Vec::new();
        let mut now = State { left: Bounds::default(), ..state.clone() };
        for _ in 0..STEPS_MAX {
            let key = fingerprint(&now);
            let mut known = self.ends_well.lock().expect("the lock is not poisoned");
            if known.contains(&key) {
                known.extend(way);
                return true;
            }
            drop(known);
            way.push(key);
            if self.has_gone_wrong(&now) {
                return false;
            }
            match self.heal(&now) {
                Some((_, next)) => now = next,
                None if is_settled(&now) => {
                    self.ends_well.lock().expect("the lock is not poisoned").extend(way);
                    return true;
                }
                None => return false,
            }
        }
        false
    }

    /// Checks the safety invariants during healing. Healing may use more plans than the bounds allow, so the checker does not visit all of these states. If a rule is disabled, this is left to the checker, which reports the invariant by name.
    fn has_gone_wrong(&self, state: &State) -> bool {
        self.without.is_none() && first_broken(self, state).is_some()
    }

    /// Returns the fault-free steps from `state`, up to `STEPS_SHOWN`, and the state that they reach.
    #[must_use]
    pub fn healing(&self, state: &State) -> (Vec<Action>, State) {
        let (mut way, mut now) = (Vec::new(), state.clone());
        while let Some((action, next)) =
            self.heal(&now).filter(|_| way.len() < STEPS_SHOWN && !self.has_gone_wrong(&now))
        {
            way.push(action);
            now = next;
        }
        (way, now)
    }

    /// Returns the next fault-free step and its result, or `None` if nothing is left to do.
    #[must_use]
    pub fn heal(&self, state: &State) -> Option<(Action, State)> {
        let places = || 0..NODES;
        let newest = places().max_by_key(|place| {
            let replica = state.group.replicas[*place].as_ref().filter(|_| state.lives(*place));
            replica.map(|replica| replica.has)
        });
        let first = [Action::StepDown, Action::Resign, Action::Forget, Action::HearOfGroup0];
        let last = [
            Action::Compare,
            Action::Reconcile,
            Action::Propose { by_deposed: false, is_late: false },
        ];
        let operator = [Action::Finish, Action::EndGrace];
        let nodes = places().flat_map(|it| [Action::Start(it), Action::Judge(it)]);
        let copy = |place| Action::Copy { place, is_wrong: false };
        // `ApplyRemoval` is omitted, because a replica may never learn of its removal from the log.
        let replicas = places().flat_map(|it| [Action::Follow(it), copy(it), Action::Scrub(it)]);
        let order = |replica| Action::Order { replica, by_deposed: false, is_late: false };
        let mut actions = (first.into_iter())
            .chain(nodes)
            .chain([Action::GoOnAlone])
            .chain(newest.map(Action::Elect))
            .chain(places().map(Action::Elect))
            .chain(replicas)
            .chain(state.orders.iter().copied().map(Action::Destroy))
            .chain(last)
            .chain(addressees(state).map(order))
            .chain(operator)
            .chain(places().map(Action::Repair))
            .chain([Action::Recover, Action::RemoveAllDown])
            .chain(is_hopeless(state).then_some(Action::Cancel));
        actions.find_map(|action| self.next(state, &action).map(|next| (action, next)))
    }
}

/// Returns whether an unpublished plan's ring contains a node that is permanently down.
fn is_hopeless(state: &State) -> bool {
    let is_lost = |place: usize| state.nodes[place].is_over();
    let mut moving = state.cluster.plans.iter().filter(|plan| plan.is_moving());
    moving.any(|plan| plan.topology.nodes().iter().any(|node| is_lost(place_of(node.id))))
}

/// Returns whether all plans are over, and exactly the owners serve the partition.
fn is_settled(state: &State) -> bool {
    let (now, owners) = (&state.group.configuration, state.cluster.replicas_of(PARTITION));
    let is_well = |owner: &Member| {
        let here = state.group.replicas[place_of(owner.node)].as_ref();
        now.voters.contains(&owner.replica) && here.is_some_and(|it| it.has == state.group.last)
    };
    state.cluster.plans.iter().all(migration::Plan::is_over)
        && state.group.is_served()
        && now.members.len() == owners.len()
        && owners.iter().all(is_well)
        && (0..NODES).filter(|it| state.lives(*it) && state.group.replicas[*it].is_some()).count()
            == owners.len()
}
