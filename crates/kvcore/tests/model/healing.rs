//! Checks liveness (I12) by running each state to completion without further faults.
//!
//! The model checker cannot check this itself, because it treats a cycle as a run that has not
//! ended yet. Here each state has exactly one successor, so a run can stop as soon as it joins a
//! run that is known to converge.

use kvcore::configuration::Member;

use super::MoveModel;
use super::bounds::Bounds;
use super::interned::{NODES, fingerprint, slot_of};
use super::invariants::first_violation;
use super::state::{Action, PARTITION, State};
use super::steps::destroy_targets;

/// Longer than any run that has no cycle.
const STEPS_MAX: usize = 500;
/// Enough steps to show why a run does not end.
const STEPS_SHOWN: usize = 60;

impl MoveModel {
    /// Returns whether all plans end and the partition serves, starting from `state`.
    ///
    /// # Panics
    /// Panics if another thread panicked while it held the cache's lock.
    #[must_use]
    pub fn converges(&self, state: &State) -> bool {
        let mut path = Vec::new();
        let mut current = State { remaining: Bounds::default(), ..state.clone() };
        for _ in 0..STEPS_MAX {
            let key = fingerprint(&current);
            let mut known = self.converges.lock().expect("the lock is not poisoned");
            if known.contains(&key) {
                known.extend(path);
                return true;
            }
            drop(known);
            path.push(key);
            if self.has_violation(&current) {
                return false;
            }
            match self.heal(&current) {
                Some((_, next)) => current = next,
                None if is_converged(&current) => {
                    self.converges.lock().expect("the lock is not poisoned").extend(path);
                    return true;
                }
                None => return false,
            }
        }
        false
    }

    /// Checks the safety invariants during healing. Healing may use more plans than the bounds
    /// allow, so the checker does not visit all of these states. If a rule is disabled, this is
    /// left to the checker, which reports the invariant by name.
    fn has_violation(&self, state: &State) -> bool {
        self.without.is_none() && first_violation(self, state).is_some()
    }

    /// Returns the fault-free steps from `state`, up to `STEPS_SHOWN`, and the state that they
    /// reach.
    #[must_use]
    pub fn healing(&self, state: &State) -> (Vec<Action>, State) {
        let (mut path, mut current) = (Vec::new(), state.clone());
        while let Some((action, next)) = self
            .heal(&current)
            .filter(|_| path.len() < STEPS_SHOWN && !self.has_violation(&current))
        {
            path.push(action);
            current = next;
        }
        (path, current)
    }

    /// Returns the next fault-free step and its result, or `None` if nothing is left to do.
    #[must_use]
    pub fn heal(&self, state: &State) -> Option<(Action, State)> {
        let slots = || 0..NODES;
        let newest = slots().max_by_key(|slot| {
            let replica = state.group.replicas[*slot].as_ref().filter(|_| state.is_live(*slot));
            replica.map(|replica| replica.matched)
        });
        let first = [Action::StepDown, Action::Resign, Action::DropProposal, Action::RefreshView];
        let last = [
            Action::Compare,
            Action::Reconcile,
            Action::Propose { by_deposed: false, is_late: false },
        ];
        let operator = [Action::Finish, Action::EndGrace];
        let nodes = slots().flat_map(|it| [Action::Start(it), Action::UpdateHealth(it)]);
        let transfer = |slot| Action::Transfer { slot, is_corrupt: false };
        // `ApplyRemoval` is omitted, because a replica may never learn of its removal from the log.
        let replicas =
            slots().flat_map(|it| [Action::CatchUp(it), transfer(it), Action::Scrub(it)]);
        let request_destroy =
            |replica| Action::RequestDestroy { replica, by_deposed: false, is_late: false };
        let mut actions = (first.into_iter())
            .chain(nodes)
            .chain([Action::RestartFromSurvivor])
            .chain(newest.map(Action::Elect))
            .chain(slots().map(Action::Elect))
            .chain(replicas)
            .chain(state.destroy_requests.iter().copied().map(Action::Destroy))
            .chain(last)
            .chain(destroy_targets(state).map(request_destroy))
            .chain(operator)
            .chain(slots().map(Action::Repair))
            .chain([Action::Recover, Action::RemoveAllDown])
            .chain(has_lost_target(state).then_some(Action::Cancel));
        actions.find_map(|action| self.next(state, &action).map(|next| (action, next)))
    }
}

/// Returns whether an unpublished plan's ring contains a node that is permanently down.
fn has_lost_target(state: &State) -> bool {
    let is_lost = |slot: usize| state.nodes[slot].is_permanently_down();
    let mut moving = state.cluster.plans.iter().filter(|plan| plan.is_moving());
    moving.any(|plan| plan.topology.nodes().iter().any(|node| is_lost(slot_of(node.id))))
}

/// Returns whether all plans are over, and exactly the owners serve the partition.
fn is_converged(state: &State) -> bool {
    let (current, owners) = (&state.group.configuration, state.cluster.replicas_of(PARTITION));
    let is_healthy = |owner: &Member| {
        let local = state.group.replicas[slot_of(owner.node)].as_ref();
        current.voters.contains(&owner.replica)
            && local.is_some_and(|it| it.matched == state.group.last)
    };
    state.cluster.plans.iter().all(migration::Plan::is_over)
        && state.group.is_served()
        && current.members.len() == owners.len()
        && owners.iter().all(is_healthy)
        && (0..NODES).filter(|it| state.is_live(*it) && state.group.replicas[*it].is_some()).count()
            == owners.len()
}
