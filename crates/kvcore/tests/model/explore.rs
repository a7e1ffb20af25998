//! Runs the model checker and formats its results.

use std::fmt;
use std::time::{Duration, Instant};

use migration::PlanKind;
use stateright::{Checker, HasDiscoveries, Model, Path};

use super::MoveModel;
use super::interned::name;
use super::invariants::Invariant;
use super::state::{Action, State};

/// The result of an exploration.
#[derive(Debug)]
pub struct Explored {
    /// The number of distinct states.
    pub states: usize,
    /// The maximum search depth.
    pub depth: usize,
    pub elapsed: Duration,
    /// The first violated invariant, and a short path to the violation.
    pub violation: Option<(&'static str, Path<State, Action>)>,
    /// If I12 is violated: the fault-free steps from the violating state, and the state where they
    /// stop.
    pub healing: Option<(Vec<Action>, State)>,
    pub coverage: Coverage,
}

/// Counts the rare operations that group 0 accepted, to show that the bounds are wide enough to
/// reach them. Healing steps do not count.
#[derive(Clone, Copy, Debug, Default)]
pub struct Coverage {
    /// Plans that evict a node.
    pub repairs: usize,
    pub rollbacks: usize,
    pub recoveries: usize,
}

impl Coverage {
    /// Counts the operations in one step.
    pub fn record(&mut self, before: &State, after: &State) {
        self.recoveries += after.cluster.recoveries.len() - before.cluster.recoveries.len();
        if let Some(plan) = after.cluster.plan(before.cluster.next_plan) {
            self.repairs += usize::from(plan.lost().next().is_some());
            self.rollbacks += usize::from(matches!(plan.kind, PlanKind::Rollback(_)));
        }
    }
}

impl MoveModel {
    /// Explores all states breadth-first, and stops at the first violation.
    #[must_use]
    pub fn explore(self) -> Explored {
        let started = Instant::now();
        let checker = self.checker().finish_when(HasDiscoveries::Any).spawn_bfs().join();
        let coverage = *checker.model().coverage.lock().expect("the lock is not poisoned");
        let found = checker.discoveries().into_iter();
        let violation = found.min_by_key(|(name, path)| (path.clone().into_actions().len(), *name));
        let liveness_violation =
            violation.as_ref().filter(|(name, _)| *name == Invariant::I12.name());
        Explored {
            states: checker.unique_state_count(),
            depth: checker.max_depth(),
            elapsed: started.elapsed(),
            healing: liveness_violation.map(|(_, path)| checker.model().healing(path.last_state())),
            violation,
            coverage,
        }
    }
}

impl Explored {
    /// Returns the steps that lead to the violation.
    #[must_use]
    pub fn path(&self) -> Vec<Action> {
        self.violation.as_ref().map(|(_, path)| path.clone().into_actions()).unwrap_or_default()
    }
}

impl fmt::Display for Explored {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { states, depth, elapsed, violation, healing, coverage } = self;
        let seconds = elapsed.as_secs_f32();
        write!(formatter, "{states} states, at most {depth} steps away, in {seconds:.1} s")?;
        let Coverage { repairs, rollbacks, recoveries } = coverage;
        write!(formatter, "; {repairs} repairs, {rollbacks} rollbacks, {recoveries} recoveries")?;
        let Some((name, path)) = violation else { return Ok(()) };
        write!(formatter, "\nbroken after {} steps: {name}", self.path().len())?;
        for action in self.path() {
            write!(formatter, "\n  {action:?}")?;
        }
        describe(path.last_state(), formatter)?;
        let Some((path, end)) = healing else { return Ok(()) };
        write!(formatter, "\nand then, without failures:")?;
        for action in path {
            write!(formatter, "\n  {action:?}")?;
        }
        describe(end, formatter)
    }
}

fn describe(state: &State, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
    let config = &state.group.configuration;
    write!(formatter, "\ngroup 0: {:?}\npartition:", state.cluster)?;
    for (part, ids) in [
        ("voters", &config.voters),
        ("outgoing", &config.voters_outgoing),
        ("learners", &config.learners),
    ] {
        let members = config.members.iter().filter(|member| ids.contains(&member.replica));
        write!(
            formatter,
            " {part} [{}],",
            members.copied().map(name).collect::<Vec<_>>().join(" ")
        )?;
    }
    write!(formatter, " led from {:?}", state.group.leader_slot())?;
    for (slot, (status, replica)) in state.nodes.iter().zip(&state.group.replicas).enumerate() {
        write!(formatter, "\n  n{slot}: {status:?}, {replica:?}")?;
    }
    Ok(())
}
