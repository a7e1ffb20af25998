//! Recent client traffic. Each node keeps its own series, and the node that serves a query sums
//! the series of all nodes.
//!
//! Steps are aligned to multiples of 10 seconds of wall-clock time, so that the steps of different
//! nodes match. A step's traffic is the difference between two samples of the [totals](Totals).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use placement::NodeId;
use serde::{Deserialize, Serialize};

use super::metrics::{Metrics, Totals};
use crate::runtime::clock;

/// Length of a step.
pub const STEP: Duration = Duration::from_secs(10);
const STEP_MS: u64 = STEP.as_millis() as u64;
/// Number of steps that are kept: 15 minutes.
const STEPS_MAX: u64 = 90;
/// Time allowed for all nodes to finish a step, since their clocks differ.
const SETTLED_AFTER_MS: u64 = 2000;

/// Number of steps since the Unix epoch.
pub type StepNumber = u64;

/// A node's traffic per step. Steps in which the node was not running are absent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Series(BTreeMap<StepNumber, Totals>);

/// Recent traffic of the whole cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecentTraffic {
    /// The steps of the last 15 minutes, newest last. A step that no node reported is `None`.
    pub steps: Vec<Option<Totals>>,
    /// Nodes that did not respond.
    pub unresponsive: Vec<NodeId>,
}

/// This node's series and the series that peers have reported. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Traffic {
    own: Arc<Mutex<Series>>,
    reported: Arc<Mutex<BTreeMap<NodeId, Series>>>,
}

impl Series {
    /// Approximate encoded size in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        self.0.len() * size_of::<(StepNumber, Totals)>()
    }

    /// Adds steps, then drops the steps that are too old or in the future.
    fn merge(&mut self, steps: impl IntoIterator<Item = (StepNumber, Totals)>, now: StepNumber) {
        self.0.extend(steps);
        self.0.retain(|step, _| *step <= now && *step + STEPS_MAX >= now);
    }
}

impl Traffic {
    /// Records each step's traffic when the step ends. Runs forever.
    pub async fn run(self, metrics: Arc<Metrics>) {
        let mut started: Option<(StepNumber, Totals)> = None;
        loop {
            // Skip the first, partial step.
            let into = clock::wall_ms() % STEP_MS;
            tokio::time::sleep(Duration::from_millis(STEP_MS - into)).await;
            let now = step_at(clock::wall_ms());
            if started.is_some_and(|(step, _)| step == now) {
                continue;
            }
            let totals = metrics.totals();
            // If the process was paused or the clock was set, the requests cannot be attributed to
            // a step.
            if let Some((step, before)) = started
                && step + 1 == now
            {
                self.own.lock().merge([(step, totals.since(&before))], now);
            }
            started = Some((now, totals));
        }
    }

    /// Returns this node's series after `step`.
    #[must_use]
    pub fn own_after(&self, step: StepNumber) -> Series {
        let own = self.own.lock();
        Series(own.0.range(step.saturating_add(1)..).map(|(step, it)| (*step, *it)).collect())
    }

    /// Returns the last step that `node` has reported, or 0.
    pub(crate) fn last_step_of(&self, node: NodeId) -> StepNumber {
        let reported = self.reported.lock();
        reported.get(&node).and_then(|series| series.0.keys().next_back()).copied().unwrap_or(0)
    }

    /// Stores a peer's series, which is kept even if the peer dies.
    pub(crate) fn record_peer(&self, node: NodeId, series: Series) {
        let now = step_at(clock::wall_ms());
        self.reported.lock().entry(node).or_default().merge(series.0, now);
    }

    /// Sums the series of all nodes, per step.
    pub(crate) fn aggregate(&self, now_ms: u64) -> Vec<Option<Totals>> {
        let end = step_at(now_ms.saturating_sub(SETTLED_AFTER_MS));
        let mut reported = self.reported.lock();
        reported.retain(|_, series| {
            series.merge([], step_at(now_ms));
            !series.0.is_empty()
        });
        let own = self.own.lock();
        let sum = |step: StepNumber| {
            let steps = reported.values().chain([&*own]).filter_map(|series| series.0.get(&step));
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

#[cfg(test)]
mod tests {
    use super::*;

    fn totals(failed: u64) -> Totals {
        Totals { failed, ..Totals::default() }
    }

    #[test]
    fn steps_of_all_nodes_are_summed_including_dead_nodes() {
        let traffic = Traffic::default();
        let now = step_at(clock::wall_ms());
        let other = NodeId::from_u128(2);
        traffic.own.lock().merge([(now - 3, totals(1)), (now - 2, totals(2))], now);
        traffic.record_peer(other, Series([(now - 2, totals(40))].into()));
        assert_eq!(traffic.last_step_of(other), now - 2);
        let steps = traffic.aggregate(now * STEP_MS + SETTLED_AFTER_MS);
        assert_eq!(steps.len() as u64, STEPS_MAX);
        assert_eq!(steps[87..], [Some(totals(1)), Some(totals(42)), None]);
        // Old steps are dropped.
        let steps = traffic.aggregate((now + 100) * STEP_MS);
        assert!(steps.iter().all(Option::is_none) && traffic.reported.lock().is_empty());
    }

    #[test]
    fn a_peer_series_is_bounded_and_has_no_future_steps() {
        let traffic = Traffic::default();
        let now = step_at(clock::wall_ms());
        let node = NodeId::from_u128(2);
        traffic.record_peer(
            node,
            Series((0..now + 5).rev().take(1000).map(|it| (it, totals(1))).collect()),
        );
        assert!(traffic.reported.lock()[&node].0.len() as u64 <= STEPS_MAX + 1);
        assert!(traffic.last_step_of(node) <= step_at(clock::wall_ms()));
    }

    #[test]
    fn only_new_steps_are_reported() {
        let traffic = Traffic::default();
        let now = step_at(clock::wall_ms());
        traffic.own.lock().merge([(now - 2, totals(1)), (now - 1, totals(2))], now);
        assert_eq!(traffic.own_after(now - 2), Series([(now - 1, totals(2))].into()));
        assert_eq!(traffic.own_after(u64::MAX), Series::default());
    }
}
