//! The sequential specification of one key.

use std::collections::{HashMap, HashSet};

use super::Observed;
use crate::history::{Call, Operation, Outcome};

#[derive(Clone, Debug)]
pub(super) struct KeyModel;

/// The state of a key between two operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct KeyState {
    content: Option<Content>,
    /// The highest version known to have been assigned.
    version_floor: u64,
}

/// The value and version of a key that exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Content {
    value: u64,
    /// `None` until a client has observed the version.
    version: Option<u64>,
}

/// How many nanoseconds early or late a value may expire: half of the longest round trip with which
/// nodes compare their clocks, plus the time between two clock readings.
const CLOCK_ERROR: i64 = 300_000_000;

/// An operation of the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// A client's call.
    Call { call: Call, outcome: Outcome },
    /// The TTL of this value elapses.
    Expiry { value: u64 },
}

/// Converts the operations that constrain the key's state into model steps. A write with an unknown
/// outcome whose version was observed becomes a successful write, which may take effect at any time
/// after its call.
///
/// A write with an unknown outcome is dropped if no client can have observed its value or its
/// version, because searching all orders of many such writes is infeasible. A write with a TTL is
/// kept, because its expiry may explain why the key is absent.
pub(super) fn operations(
    operations: &[&Operation],
    observed: &Observed,
) -> Vec<porcupine_rs::Operation<KeyModel>> {
    let versions: HashSet<u64> = observed.version_of.values().copied().collect();
    let is_unseen_value = |operation: &&&Operation| match operation.outcome {
        Outcome::Refused(Some(version)) => !versions.contains(&version),
        Outcome::Exists => true,
        _ => false,
    };
    let last_unseen = operations.iter().filter(is_unseen_value).map(|it| it.returned).max();
    let mut steps = Vec::with_capacity(operations.len());
    for operation in operations {
        let mut outcome = operation.outcome;
        let mut return_time = operation.returned;
        match (operation.call, outcome) {
            (_, Outcome::NotApplied) | (Call::Get, Outcome::Unknown) => continue,
            (call, Outcome::Unknown) => {
                return_time = i64::MAX;
                let version = call.value().and_then(|value| observed.version_of.get(&value));
                let is_seen = call.value().is_some_and(|value| observed.values.contains(&value));
                let is_without_ttl =
                    matches!(call, Call::Put(_) | Call::Create(_) | Call::Swap { .. });
                if is_without_ttl && !is_seen && last_unseen < Some(operation.called) {
                    continue;
                }
                outcome = version.map_or(outcome, |version| Outcome::Written(*version));
            }
            _ => {}
        }
        let step = |call_time, return_time, op| porcupine_rs::Operation {
            client_id: Some(operation.client),
            call_time,
            return_time,
            op,
            metadata: None,
        };
        let call = operation.call;
        steps.push(step(operation.called, return_time, Step::Call { call, outcome }));
        if let Call::PutFor { value, ttl_ms } = call {
            let ttl = i64::from(ttl_ms) * 1_000_000;
            let (from, to) =
                (operation.called + ttl - CLOCK_ERROR, return_time.saturating_add(ttl));
            let to = to.saturating_add(CLOCK_ERROR);
            steps.push(step(from, to, Step::Expiry { value }));
        }
    }
    steps
}

/// Merges concurrent reads with the same result into one read over the intersection of their
/// intervals. Otherwise the search explodes on their permutations.
pub(super) fn merge_reads(
    steps: &[porcupine_rs::Operation<KeyModel>],
) -> Vec<porcupine_rs::Operation<KeyModel>> {
    let mut sorted = steps.to_vec();
    sorted.sort_by_key(|step| step.call_time);
    let mut merged: Vec<porcupine_rs::Operation<KeyModel>> = Vec::with_capacity(steps.len());
    let mut open: HashMap<Outcome, usize> = HashMap::new();
    for step in sorted {
        if let Step::Call { call: Call::Get, outcome } = step.op {
            let earlier = open.get(&outcome).map(|index| &mut merged[*index]);
            if let Some(earlier) = earlier
                && step.call_time < earlier.return_time
            {
                earlier.call_time = step.call_time;
                earlier.return_time = earlier.return_time.min(step.return_time);
                continue;
            }
            open.insert(outcome, merged.len());
        }
        merged.push(step);
    }
    merged
}

impl KeyState {
    fn written(self, value: u64, version: Option<u64>) -> Self {
        let content = Some(Content { value, version });
        Self { content, version_floor: version.unwrap_or(0).max(self.version_floor) }
    }

    fn deleted(self) -> Self {
        Self { content: None, ..self }
    }

    /// Returns the state if the key can have `version`. An unknown version is bound to `version`.
    fn at_version(self, version: u64) -> Option<Self> {
        let content = self.content?;
        match content.version {
            Some(known) => (known == version).then_some(self),
            None => {
                (version > self.version_floor).then(|| self.written(content.value, Some(version)))
            }
        }
    }

    /// An unknown version never matches, because a client can only name a version that it has
    /// observed.
    fn has_version(self, version: u64) -> bool {
        self.content.is_some_and(|content| content.version == Some(version))
    }

    fn meets_condition(self, call: Call) -> bool {
        match call {
            Call::Get | Call::Put(_) | Call::PutFor { .. } | Call::Delete => true,
            Call::Create(_) => self.content.is_none(),
            Call::Swap { version, value: _ } | Call::DeleteIf(version) => self.has_version(version),
        }
    }

    fn next(self, step: Step) -> Option<Self> {
        let (call, outcome) = match step {
            Step::Call { call, outcome } => (call, outcome),
            Step::Expiry { value } => {
                let is_current = self.content.is_some_and(|content| content.value == value);
                return Some(if is_current { self.deleted() } else { self });
            }
        };
        match outcome {
            Outcome::Found { value, version } => {
                let state = self.at_version(version)?;
                state.content.is_some_and(|content| content.value == value).then_some(state)
            }
            Outcome::Holds(value) => {
                self.content.is_some_and(|content| content.value == value).then_some(self)
            }
            Outcome::Absent => self.content.is_none().then_some(self),
            Outcome::Written(version) => {
                let is_legal = self.meets_condition(call) && version > self.version_floor;
                is_legal.then(|| call.value().map(|value| self.written(value, Some(version))))?
            }
            Outcome::Stored if !self.meets_condition(call) => None,
            Outcome::Stored => call.value().map(|value| self.written(value, None)),
            // Deleting an absent key succeeds, unless the deletion is conditional on a version.
            Outcome::Deleted => self.meets_condition(call).then(|| self.deleted()),
            Outcome::Refused(Some(version)) => {
                let state = self.at_version(version)?;
                (!state.meets_condition(call)).then_some(state)
            }
            Outcome::Refused(None) => {
                let is_legal = self.content.is_none() && !self.meets_condition(call);
                is_legal.then_some(self)
            }
            Outcome::Exists => self.content.is_some().then_some(self),
            Outcome::Unknown if !self.meets_condition(call) => Some(self),
            Outcome::Unknown => Some(match call.value() {
                Some(value) => self.written(value, None),
                None => self.deleted(),
            }),
            Outcome::NotApplied => Some(self),
        }
    }
}

impl porcupine_rs::Model for KeyModel {
    type State = KeyState;
    type Op = Step;
    type Metadata = ();

    fn init() -> KeyState {
        KeyState { content: None, version_floor: 0 }
    }

    fn step(state: &KeyState, step: &Step) -> (bool, KeyState) {
        match state.next(*step) {
            Some(next) => (true, next),
            None => (false, *state),
        }
    }
}
