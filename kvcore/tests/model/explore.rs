//! Looking at every state, and what that finds.

use std::fmt;
use std::time::{Duration, Instant};

use migration::PlanKind;
use stateright::{Checker, HasDiscoveries, Model, Path};

use super::Moves;
use super::invariants::Invariant;
use super::known::name;
use super::state::{Action, State};

/// What an exploration found.
#[derive(Debug)]
pub struct Explored {
    /// States that differ.
    pub states: usize,
    /// Steps to the farthest.
    pub depth: usize,
    /// Time that it took.
    pub took: Duration,
    /// The first invariant that does not hold, and a short way there.
    pub broken: Option<(&'static str, Path<State, Action>)>,
    /// If that is I12: what happens from there on, and where it stops.
    pub healing: Option<(Vec<Action>, State)>,
    /// The rarer steps that were taken.
    pub taken: Taken,
}

/// How often group 0 accepted what bounds that are too tight would never reach. Steps of healing do not count.
#[derive(Clone, Copy, Debug, Default)]
pub struct Taken {
    /// Plans that give up a node.
    pub repairs: usize,
    /// Plans back to the ring before.
    pub rollbacks: usize,
    /// Recoveries from one replica.
    pub recoveries: usize,
}

impl Taken {
    /// Counts a step.
    pub fn note(&mut self, before: &State, after: &State) {
        self.recoveries += after.cluster.recoveries.len() - before.cluster.recoveries.len();
        if let Some(plan) = after.cluster.plan(before.cluster.next_plan) {
            self.repairs += usize::from(plan.lost().next().is_some());
            self.rollbacks += usize::from(matches!(plan.kind, PlanKind::Rollback(_)));
        }
    }
}

impl Moves {
    /// Looks at all states, the nearest first, until one breaks an invariant.
    #[must_use]
    pub fn explore(self) -> Explored {
        let started = Instant::now();
        let checker = self.checker().finish_when(HasDiscoveries::Any).spawn_bfs().join();
        let taken = *checker.model().taken.lock().expect("nobody panics with it");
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
    /// The steps that lead to a broken invariant.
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
