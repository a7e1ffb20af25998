//! Runs the model checker on one scenario, and formats its results.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use kvcore::Faults;
use kvcore::partition::{Command, Write, WriteOutcome};
use kvcore::transaction::reads::ReadOnlyTransaction;
use stateright::{Checker, HasDiscoveries, Model, Path, Property};

use super::invariants::Invariant;
use super::partition::{Partition, partition_of};
use super::rules::{Goal, Rule};
use super::scenarios::Scenario;
use super::shared::{Memo, Shared};
use super::state::{Action, Message, Sender, State};
use super::steps::Reaction;

/// The model of one scenario.
pub struct TransactionModel {
    pub(super) scenario: Scenario,
    without: Option<Rule>,
    pub(super) faults: Faults,
    pub(super) read_only: ReadOnlyTransaction,
    /// The commands of the plain writer.
    pub(super) writes: Vec<Shared<Message>>,
    /// Kept outside the states, because flags there would multiply their number.
    reached: Mutex<BTreeSet<Goal>>,
    pub(super) applied: Memo<(Shared<Partition>, Shared<WriteOutcome>)>,
    pub(super) reactions: Memo<Reaction>,
    pub(super) serializable: Memo<bool>,
}

/// The result of an exploration.
#[derive(Debug)]
pub struct Explored {
    pub name: &'static str,
    /// The number of distinct states.
    pub states: usize,
    /// The maximum search depth.
    pub depth: usize,
    pub elapsed: Duration,
    /// The first violated invariant, and a shortest path to the violation.
    pub violation: Option<(&'static str, Path<State, Action>)>,
    /// The scenario's goals that no execution has reached.
    pub missed: Vec<Goal>,
}

impl TransactionModel {
    /// Without a rule, the model checks only the invariant that the rule protects.
    #[must_use]
    pub fn new(scenario: Scenario, without: Option<Rule>) -> Self {
        let plain = |write: &Write| {
            Sender::Nobody.message(partition_of(&write.key), Command::Write(write.clone()))
        };
        Self {
            without,
            faults: without.map_or(Faults::NONE, Rule::faults),
            read_only: ReadOnlyTransaction::new(scenario.read_only.clone(), partition_of),
            writes: scenario.writer.iter().map(plain).collect(),
            scenario,
            reached: Mutex::default(),
            applied: Memo::default(),
            reactions: Memo::default(),
            serializable: Memo::default(),
        }
    }

    /// Explores all states breadth-first, and stops at the first violation.
    #[must_use]
    pub fn explore(self) -> Explored {
        let started = Instant::now();
        let checker = self.checker().finish_when(HasDiscoveries::Any).spawn_bfs().join();
        let found = checker.discoveries().into_iter();
        let violation = found.min_by_key(|(name, path)| (path.clone().into_actions().len(), *name));
        let Self { scenario, reached, .. } = checker.model();
        let reached = reached.lock().expect("the lock is not poisoned");
        Explored {
            name: scenario.name,
            states: checker.unique_state_count(),
            depth: checker.max_depth(),
            elapsed: started.elapsed(),
            violation,
            missed: scenario.goals.iter().copied().filter(|it| !reached.contains(it)).collect(),
        }
    }

    pub(super) fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    pub(super) fn reach(&self, goal: Goal) {
        self.reached.lock().expect("the lock is not poisoned").insert(goal);
    }
}

impl Model for TransactionModel {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![self.initial_state()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        self.list_actions(state, actions);
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        self.step(&mut next, action).map(|()| next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        // A property takes a function pointer, which cannot capture its invariant.
        macro_rules! always {
            ($($invariant:ident),*) => {
                vec![$(Property::<Self>::always(Invariant::$invariant.name(), |model, state| {
                    model.holds(Invariant::$invariant, state)
                })),*]
            };
        }
        let mut all = always![I16, I17, I18, I19, I21, NoDeadlock];
        all.retain(|it| self.without.is_none_or(|rule| rule.protects().name() == it.name));
        all
    }
}

impl Explored {
    /// Returns whether all invariants hold and all goals were reached.
    #[must_use]
    pub fn is_success(&self) -> bool {
        self.violation.is_none() && self.missed.is_empty()
    }
}

impl fmt::Display for Explored {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, states, depth, elapsed, violation, missed } = self;
        let seconds = elapsed.as_secs_f32();
        write!(
            formatter,
            "{name}: {states} states, at most {depth} steps away, in {seconds:.1} s"
        )?;
        let Some((invariant, path)) = violation else {
            return missed.iter().try_for_each(|goal| write!(formatter, "\nnot reached: {goal:?}"));
        };
        let actions = path.clone().into_actions();
        write!(formatter, "\nbroken after {} steps: {invariant}", actions.len())?;
        actions.iter().try_for_each(|action| write!(formatter, "\n  {action:?}"))?;
        write!(formatter, "\n{:?}", path.last_state().history)
    }
}
