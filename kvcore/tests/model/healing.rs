//! What becomes of a state once nothing fails any more: everybody does what is next, until nothing is.
//!
//! The checker itself could not tell: it takes a run that goes in circles for one that has not ended yet. Here each state
//! has one successor, and the way from any state joins ways that were gone before.

use kvcore::configuration::Member;

use super::Moves;
use super::bounds::Bounds;
use super::invariants::first_broken;
use super::known::{NODES, fingerprint, place_of};
use super::state::{Action, PARTITION, State};
use super::steps::addressees;

/// Longer than any way to the end that does not go in circles.
const STEPS_MAX: usize = 500;
/// Enough of a way to see what keeps it from its end.
const STEPS_SHOWN: usize = 60;

impl Moves {
    /// Whether all plans end from here, and the partition serves.
    ///
    /// # Panics
    /// If a thread has panicked that asked the same.
    #[must_use]
    pub fn ends_well(&self, state: &State) -> bool {
        let mut way = Vec::new();
        let mut now = State { left: Bounds::default(), ..state.clone() };
        for _ in 0..STEPS_MAX {
            let key = fingerprint(&now);
            let mut known = self.ends_well.lock().expect("nobody panics with it");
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
                    self.ends_well.lock().expect("nobody panics with it").extend(way);
                    return true;
                }
                None => return false,
            }
        }
        false
    }

    /// Healing may take more plans than the bounds allow, so the checker does not come by all of its states. Where a rule is
    /// left out it is left to the checker all the same, which names the invariant.
    fn has_gone_wrong(&self, state: &State) -> bool {
        self.without.is_none() && first_broken(self, state).is_some()
    }

    /// The steps that are taken from here where nothing fails, and where they end or have begun to repeat themselves.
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

    /// What happens next where nothing fails; none if nothing is left to do.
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
        // Nobody hears by the log that he was removed: that is never to be relied on.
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

/// Whether a plan leads to a node that was lost before it owned anything.
fn is_hopeless(state: &State) -> bool {
    let is_lost = |place: usize| state.nodes[place].is_over();
    let mut moving = state.cluster.plans.iter().filter(|plan| plan.is_moving());
    moving.any(|plan| plan.topology.nodes().iter().any(|node| is_lost(place_of(node.id))))
}

/// Whether all plans are over, and the owners serve the partition alone.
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
