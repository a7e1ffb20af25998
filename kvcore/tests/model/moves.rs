//! The model as the checker takes it.

use std::collections::HashSet;
use std::sync::Mutex;

use stateright::{Model, Property};

use super::bounds::{Bounds, Rule};
use super::explore::Taken;
use super::state::{Action, State};
use super::{invariants, steps};

/// The model.
#[derive(Debug)]
pub struct Moves {
    /// How much may happen.
    bounds: Bounds,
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
        Self { bounds, without, ends_well: Mutex::default(), taken: Mutex::default() }
    }

    pub(super) fn lacks(&self, rule: Rule) -> bool {
        self.without == Some(rule)
    }
}

impl Model for Moves {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::founded(&self.bounds)]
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
        invariants::properties()
    }
}
