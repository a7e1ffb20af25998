//! Runs the model checker and formats its results.

use std::fmt;
use std::time::{Duration, Instant};

use migration::PlanKind;
use stateright::{Checker, HasDiscoveries, Model, Path};

use super::Moves;
use super::invariants::Invariant;
use super::known::name;
use super::state::{Action, State};

/// The result of an exploration.
#[derive(Debug)]
pub struct Explored {
    /// The number of distinct states.
    pub states: usize,
    /// The maximum search depth.
    pub depth: usize,
    pub took: Duration,
    /// The first violated invariant, and a short path to the violation.
    pub broken: Option<(&'static str, Path<State, Action>)>,
    /// If I12 is violated: the fault-free steps from the violating state, and the state where they stop.
    pub healing: Option<(Vec<Action>, State)>,
    pub taken: Taken,
}

/// Counts the rare operations that group 0 accepted, to show that the bounds are wide enough to reach them. Healing steps do not count.
#[derive(Clone, Copy, Debug, Default)]
pub struct Taken {
    /// Plans that evict a node.
    pub repairs: usize,
    pub rollbacks: usize,
    pub recoveries: usize,
}

impl Taken {
    /// Counts the operations in one step.
    pub fn note(&mut self, before: &State, after: &State) {
        self.recoveries += after.cluster.recoveries.len() - before.cluster.recoveries.len();
        if let Some(plan) = after.cluster.plan(before.cluster.next_plan) {
            self.repairs += usize::from(plan.lost().next().is_some());
            self.rollbacks += usize::from(matches!(plan.kind, PlanKind::Rollback(_)));
        }
    }
}

impl Moves {
    /// Explores all states breadth-first, and stops at the first violation.
    #[must_use]
    pub fn explore(self) -> Explored {
        let started = Instant::now();
        let checker = self.checker().finish_when(HasDiscoveries::Any).spawn_bfs().join();
        let taken = *checker.model().taken.lock().expect("the lock is not poisoned");
        let found = checker.discoveries().into_iter();
        let broken = found.min_by_key(|(name, way)| (way.clone().into_actions().len(), *name));
        let endless = broken.as_ref().filter(|(name, _)| *name == Invariant::I12.name());
        Explored {
            states: checker.unique_state_count(),
            depth: checker.max_depth(),
            took: started.elapsed(),
            healing: endless.map(|(_, way)| checker.model().healing(way.last_state())),
            broken,
            taken,
        }
    }
}

impl Explored {
    /// Returns the steps that lead to the violation.
    #[must_use]
    pub fn way(&self) -> Vec<Action> {
        self.broken.as_ref().map(|(_, way)| way.clone().into_actions()).unwrap_or_default()
    }
}

impl fmt::Display for Explored {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { states, depth, took, broken, healing, taken } = self;
        let seconds = took.as_secs_f32();
        write!(formatter, "{states} states, at most {depth} steps away, in {seconds:.1} s")?;
        let Taken { repairs, rollbacks, recoveries } = taken;
        write!(formatter, "; {repairs} repairs, {rollbacks} rollbacks, {recoveries} recoveries")?;
        let Some((name, way)) = broken else { return Ok(()) };
        write!(formatter, "\nbroken after {} steps: {name}", self.way().len())?;
        for action in self.way() {
            write!(formatter, "\n  {action:?}")?;
        }
        describe(way.last_state(), formatter)?;
        let Some((way, end)) = healing else { return Ok(()) };
        write!(formatter, "\nand then, without failures:")?;
        for action in way {
            write!(formatter, "\n  {action:?}")?;
        }
        describe(end, formatter)
    }
}

fn describe(state: &State, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
    let now = &state.group.configuration;
    write!(formatter, "\ngroup 0: {:?}\npartition:", state.cluster)?;
    for (part, ids) in
        [("voters", &now.voters), ("outgoing", &now.voters_outgoing), ("learners", &now.learners)]
    {
        let members = now.members.iter().filter(|member| ids.contains(&member.replica));
        write!(
            formatter,
            " {part} [{}],",
            members.copied().map(name).collect::<Vec<_>>().join(" ")
        )?;
    }
    write!(formatter, " led from {:?}", state.group.leader_place())?;
    for (place, (life, replica)) in state.nodes.iter().zip(&state.group.replicas).enumerate() {
        write!(formatter, "\n  n{place}: {life:?}, {replica:?}")?;
    }
    Ok(())
}
