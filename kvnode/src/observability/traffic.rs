//! What clients have asked for lately. Each node keeps its own history, and whoever is asked adds up those of all.
//!
//! A step begins with each tenth second of the wall clock, so that those of several nodes belong together. What was
//! answered in it is the difference between two looks at the [totals](Totals).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use placement::NodeId;
use serde::{Deserialize, Serialize};

use super::metrics::{Metrics, Totals};
use crate::runtime::clock;

/// Length of a step.
pub const STEP: Duration = Duration::from_secs(10);
const STEP_MS: u64 = STEP.as_millis() as u64;
/// Steps that are kept: a quarter of an hour.
const STEPS_MAX: u64 = 90;
/// Time for all nodes to end a step, since their clocks differ.
const SETTLED_AFTER_MS: u64 = 2000;

/// Number of a step: how many there were before it since 1970.
pub type StepNumber = u64;

/// What a node answered in each step. There is none for times in which it did not run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History(BTreeMap<StepNumber, Totals>);

/// What all nodes answered lately.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lately {
    /// The steps of the last quarter of an hour, the newest last; none where no node told anything.
    pub steps: Vec<Option<Totals>>,
    /// Nodes that do not tell.
    pub silent: Vec<NodeId>,
}

/// The history of this node, and what others told of theirs. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Traffic {
    own: Arc<Mutex<History>>,
    told: Arc<Mutex<BTreeMap<NodeId, History>>>,
}

impl History {
    /// Bytes on the wire, roughly.
    #[must_use]
    pub fn size(&self) -> usize {
        self.0.len() * size_of::<(StepNumber, Totals)>()
    }

    /// Adds steps, and forgets those that are too old. What others tell of the future is nothing.
    fn learn(&mut self, steps: impl IntoIterator<Item = (StepNumber, Totals)>, now: StepNumber) {
        self.0.extend(steps);
        self.0.retain(|step, _| *step <= now && *step + STEPS_MAX >= now);
    }
}

impl Traffic {
    /// Notes at the end of each step what was answered in it. Runs for ever.
    pub async fn keep(self, metrics: Arc<Metrics>) {
        let mut begun: Option<(StepNumber, Totals)> = None;
        loop {
            // The first step is not whole.
            let into = clock::wall_ms() % STEP_MS;
            tokio::time::sleep(Duration::from_millis(STEP_MS - into)).await;
            let now = step_at(clock::wall_ms());
            if begun.is_some_and(|(step, _)| step == now) {
                continue;
            }
            let totals = metrics.totals();
            // Nobody knows when things happened if the process stood still, or the clock was set.
            if let Some((step, before)) = begun
                && step + 1 == now
            {
                lock(&self.own).learn([(step, totals.since(&before))], now);
            }
            begun = Some((now, totals));
        }
    }

    /// What this node answered after a step.
    #[must_use]
    pub fn own_after(&self, step: StepNumber) -> History {
        let own = lock(&self.own);
        History(own.0.range(step.saturating_add(1)..).map(|(step, it)| (*step, *it)).collect())
    }

    /// The last step of which a node told.
    pub(crate) fn known_of(&self, node: NodeId) -> StepNumber {
        let told = lock(&self.told);
        told.get(&node).and_then(|history| history.0.keys().next_back()).copied().unwrap_or(0)
    }

    /// Keeps what a node tells, also for the time after it has died.
    pub(crate) fn learn(&self, node: NodeId, history: History) {
        let now = step_at(clock::wall_ms());
        lock(&self.told).entry(node).or_default().learn(history.0, now);
    }

    /// All histories together.
    pub(crate) fn add_up(&self, now_ms: u64) -> Vec<Option<Totals>> {
        let end = step_at(now_ms.saturating_sub(SETTLED_AFTER_MS));
        let mut told = lock(&self.told);
        told.retain(|_, history| {
            history.learn([], step_at(now_ms));
            !history.0.is_empty()
        });
        let own = lock(&self.own);
        let sum = |step: StepNumber| {
            let steps = told.values().chain([&*own]).filter_map(|history| history.0.get(&step));
            steps.copied().reduce(|mut sum, more| {
                sum.add(&more);
                sum
            })
        };
        (end.saturating_sub(STEPS_MAX)..end).map(sum).collect()
    }
}

fn step_at(unix_ms: u64) -> StepNumber {
    unix_ms / STEP_MS
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answered(failed: u64) -> Totals {
        Totals { failed, ..Totals::default() }
    }

    #[test]
    fn steps_of_all_nodes_are_added_up_also_of_one_that_has_died() {
        let (traffic, now) = (Traffic::default(), step_at(clock::wall_ms()));
        let other = NodeId::from_u128(2);
        lock(&traffic.own).learn([(now - 3, answered(1)), (now - 2, answered(2))], now);
        traffic.learn(other, History([(now - 2, answered(40))].into()));
        assert_eq!(traffic.known_of(other), now - 2);
        let steps = traffic.add_up(now * STEP_MS + SETTLED_AFTER_MS);
        assert_eq!(steps.len() as u64, STEPS_MAX);
        assert_eq!(steps[87..], [Some(answered(1)), Some(answered(42)), None]);
        // What is too old is forgotten.
        let steps = traffic.add_up((now + 100) * STEP_MS);
        assert!(steps.iter().all(Option::is_none) && lock(&traffic.told).is_empty());
    }

    #[test]
    fn nobody_fills_the_memory_of_another_or_tells_the_future() {
        let (traffic, now) = (Traffic::default(), step_at(clock::wall_ms()));
        let node = NodeId::from_u128(2);
        traffic.learn(
            node,
            History((0..now + 5).rev().take(1000).map(|it| (it, answered(1))).collect()),
        );
        assert!(lock(&traffic.told)[&node].0.len() as u64 <= STEPS_MAX + 1);
        assert!(traffic.known_of(node) <= step_at(clock::wall_ms()));
    }

    #[test]
    fn only_what_is_new_is_told() {
        let (traffic, now) = (Traffic::default(), step_at(clock::wall_ms()));
        lock(&traffic.own).learn([(now - 2, answered(1)), (now - 1, answered(2))], now);
        assert_eq!(traffic.own_after(now - 2), History([(now - 1, answered(2))].into()));
        assert_eq!(traffic.own_after(u64::MAX), History::default());
    }
}
