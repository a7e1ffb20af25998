//! The Stateright `Model` implementation.

use std::collections::HashSet;
use std::sync::Mutex;

use stateright::{Model, Property};

use super::bounds::{Bounds, Rule};
use super::explore::Coverage;
use super::invariants::Invariant;
use super::state::{Action, State};
use super::{invariants, steps};

/// The model of replica moves.
#[derive(Debug)]
pub struct MoveModel {
    /// The initial state, which includes the bounds.
    initial: State,
    /// The only invariant to check, or `None` to check all.
    only: Option<Invariant>,
    /// The disabled rule.
    pub(super) without: Option<Rule>,
    /// The fingerprints of states from which all plans are known to end.
    pub(super) converges: Mutex<HashSet<u64>>,
    pub(super) coverage: Mutex<Coverage>,
}

impl MoveModel {
    /// Creates a model with these bounds, optionally with one rule disabled.
    #[must_use]
    pub fn new(bounds: Bounds, without: Option<Rule>) -> Self {
        let initial = State::bootstrapped(&bounds);
        Self {
            initial,
            only: None,
            without,
            converges: Mutex::default(),
            coverage: Mutex::default(),
        }
    }

    /// Restricts the model to checking one invariant.
    #[must_use]
    pub fn checking_only(self, invariant: Invariant) -> Self {
        Self { only: Some(invariant), ..self }
    }

    /// Starts the model from the state that these steps lead to. This is for violations that are
    /// too deep for a test to find from the initial state.
    ///
    /// # Panics
    /// Panics if a step is not possible.
    #[must_use]
    pub fn after(mut self, path: &[Action]) -> Self {
        for action in path {
            self.initial = self.next(&self.initial, action).expect("the step is possible");
        }
        self
    }

    pub(super) fn lacks(&self, rule: Rule) -> bool {
        self.without == Some(rule)
    }
}

impl Model for MoveModel {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![self.initial.clone()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        // States after a violation are not explored.
        if state.violation.is_none() {
            steps::possible(state, actions);
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let next = self.next(state, &action)?;
        self.coverage.lock().expect("the lock is not poisoned").record(state, &next);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut all = invariants::properties();
        all.retain(|property| self.only.is_none_or(|only| only.name() == property.name));
        all
    }
}
