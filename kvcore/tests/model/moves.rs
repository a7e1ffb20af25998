//! The model as the checker takes it.

use std::collections::HashSet;
use std::sync::Mutex;

use stateright::{Model, Property};

use super::bounds::{Bounds, Rule};
use super::explore::Taken;
use super::invariants::Invariant;
use super::state::{Action, State};
use super::{invariants, steps};

/// The model.
#[derive(Debug)]
pub struct Moves {
    /// Where it begins, with how much may happen.
    first: State,
    /// The only invariant that is looked at, if not all are.
    only: Option<Invariant>,
    /// The rule that is left out.
    pub(super) without: Option<Rule>,
    /// States from which all plans come to their end.
    pub(super) ends_well: Mutex<HashSet<u64>>,
    /// The rarer steps that were taken so far.
    pub(super) taken: Mutex<Taken>,
}

impl Moves {
    /// A model in which this much may happen, with all rules or without one.
    #[must_use]
    pub fn new(bounds: Bounds, without: Option<Rule>) -> Self {
        let first = State::founded(&bounds);
        Self { first, only: None, without, ends_well: Mutex::default(), taken: Mutex::default() }
    }

    /// The same, with one invariant alone.
    #[must_use]
    pub fn looking_at(self, invariant: Invariant) -> Self {
        Self { only: Some(invariant), ..self }
    }

    /// The same, from where these steps lead: for what lies too deep for a test to find it from the beginning.
    ///
    /// # Panics
    /// If one of them is not possible.
    #[must_use]
    pub fn after(mut self, way: &[Action]) -> Self {
        for action in way {
            self.first = self.next(&self.first, action).expect("the step is possible");
        }
        self
    }

    pub(super) fn lacks(&self, rule: Rule) -> bool {
        self.without == Some(rule)
    }
}

impl Model for Moves {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![self.first.clone()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        // What follows a broken invariant says nothing.
        if state.broken.is_none() {
            steps::possible(state, actions);
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let next = self.next(state, &action)?;
        self.taken.lock().expect("nobody panics with it").note(state, &next);
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut all = invariants::properties();
        all.retain(|property| self.only.is_none_or(|only| only.name() == property.name));
        all
    }
}
