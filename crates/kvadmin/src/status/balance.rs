//! Describes how evenly bytes and requests are spread, and whether a rebalance would help.
//!
//! The advice comes from the planner itself, so do not call these functions on an async thread.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use bytes::Bytes;
use kvapi::balance::{BalanceReport, Measure};
use kvapi::plans::PlanPreview;
use kvcore::cluster::is_repair;
use kvcore::decisions::survey::Survey;
use kvcore::report::Reports;
use placement::{
    Amounts, BalanceBy, Change, NodeId, Rebalance, Ring, RingPlan, Skew, TokenPolicy, Weighting,
    plan_weighted,
};

use super::measurements;
use super::plans::{name_of, with_names};
use super::traffic::{Traffic, UnknownRates};
use crate::hot_keys::{HottestKeys, aggregate};
use crate::view::View;

/// The planner is consulted above the first ratio, and a skew that remains is explained above the second.
const UNEVEN: f64 = 1.05;
const SKEWED: f64 = 1.2;
/// A node that exceeds its share by fewer bytes is not worth a rebalance.
const EXCESS_BYTES_MIN: u64 = 64 << 20;
const MEASURES: [&str; 2] = ["bytes", "requests"];

/// The skew of each of the [`MEASURES`], if it has enough load.
type Skews = [Option<Skew>; 2];

/// What the review of a plan says about the balance.
#[derive(Debug, Default)]
pub struct Review {
    pub figures: Option<String>,
    pub warning: Option<String>,
}

/// Returns the response to `GET /v1/admin/balance`, and the key for its `hot_key`, which not every caller may see.
#[must_use]
pub fn report(
    view: &View,
    reports: &Reports,
    hot_keys: &BTreeMap<NodeId, HottestKeys>,
) -> (BalanceReport, Option<Bytes>) {
    let state = &view.state;
    let weighting = Weighting {
        balanced_by: state.weighting.balanced_by,
        measurements: measurements::current(view, reports),
    };
    let analysis = Analysis::new(view, reports, weighting);
    let current = &analysis.weighting.measurements;

    let leaders = Survey { state, reports, is_live: |node| reports.contains_key(&node) }.leaders();
    let [bytes, by_primaries] = analysis.skews(&view.ring);
    let requests =
        Skew::of(&view.ring, &current.requests, |partition| leaders.get(&partition).copied());

    let mut report = BalanceReport::default();
    report.bytes_max_over_mean = bytes.map(|skew| skew.max_over_mean);
    report.requests_max_over_mean = requests.map(|skew| skew.max_over_mean);
    report.balanced_by.extend(state.weighting.balanced_by.bytes.then_some(Measure::Bytes));
    report.balanced_by.extend(state.weighting.balanced_by.requests.then_some(Measure::Requests));

    let figure = |skew: Skew| format!("{:.2} ({})", skew.max_over_mean, name_of(view, skew.node));
    let mut sentences = Vec::from_iter(figures([bytes.map(figure), requests.map(figure)]));

    let is_settled = state.draft.is_empty()
        && !state.plans.iter().any(|plan| plan.is_in_progress())
        && view.ring.nodes().iter().all(|node| reports.contains_key(&node.id));
    let unknown_sizes = measurements::unknown(view, &current.bytes);
    if unknown_sizes > 0 {
        sentences.push(format!("partitions of unknown size: {unknown_sizes}"));
    } else if is_settled {
        let Advice { gain, causes } = analysis.advice(&view.ring);
        report.would_rebalance_help = gain.is_some();
        sentences.extend(gain.map(|gain| format!("`kvctl rebalance` would reach {gain}")));
        sentences.extend(causes);
    }

    if let (Some(actual), Some(planned)) = (requests, by_primaries)
        && actual.max_over_mean > SKEWED * planned.max_over_mean
    {
        sentences.push("some partitions are not led by their primaries now".to_owned());
    }
    match analysis.traffic {
        Err(UnknownRates::Light) if sentences.is_empty() => {
            sentences.push("too little data and traffic to measure".to_owned())
        }
        Err(reason) => sentences.push(only_bytes(view, reason)),
        Ok(_) => {}
    }

    report.detail = sentences.join("; ");
    (report, requests.and_then(|skew| hot_key(view, skew, &current.requests, hot_keys)))
}

/// Returns the key that alone overloads the busiest node.
fn hot_key(
    view: &View,
    skew: Skew,
    rates: &Amounts,
    hot_keys: &BTreeMap<NodeId, HottestKeys>,
) -> Option<Bytes> {
    if skew.max_over_mean <= SKEWED || !is_one_partition(&skew) {
        return None;
    }

    let partition_rate = rates.get(skew.largest.as_usize())? as f64 / 1000.0;
    let most_read = aggregate(hot_keys.values(), |keys| &keys.reads, 1);
    let most_written = aggregate(hot_keys.values(), |keys| &keys.writes, 1);

    let mut hottest = most_read.into_iter().chain(most_written);
    let (key, _) = hottest.find(|(key, rate)| {
        view.ring.partition_of(key) == skew.largest && 2.0 * rate.min > partition_rate
    })?;
    Some(key)
}

fn only_bytes(view: &View, reason: UnknownRates) -> String {
    format!("only bytes count, not requests: {}", with_names(&reason, view))
}

/// Reviews a plan by these measurements.
pub(super) fn review(
    view: &View,
    reports: &Reports,
    plan: &RingPlan,
    mut weighting: Weighting,
) -> Review {
    weighting.balanced_by = view.state.balanced_by_after(&plan.changes);
    let analysis = Analysis::new(view, reports, weighting);
    let before = analysis.skews(&view.ring);
    let after = analysis.skews(&plan.target);
    let rebalance = plan.changes.iter().find_map(Change::rebalance);

    let mut warnings = Vec::new();
    let are_all_up = view.ring.nodes().iter().all(|node| !view.state.is_down(node.id));
    let stays_skewed = after.iter().flatten().any(|skew| skew.max_over_mean > SKEWED);
    if are_all_up && stays_skewed && !is_repair(&plan.changes) {
        let Advice { gain, causes } = analysis.advice(&plan.target);
        let remedy = if rebalance.is_some() {
            "a further `kvctl rebalance`"
        } else {
            "staging `kvctl rebalance` too"
        };
        warnings.extend(gain.map(|gain| format!("{remedy} would reach {gain}")));
        warnings.extend(causes);
    }

    let change = |measure: usize| {
        Some(format!(
            "{:.2} -> {:.2}",
            before[measure]?.max_over_mean, after[measure]?.max_over_mean
        ))
    };
    let mut sentences = Vec::from_iter(figures([0, 1].map(change)));
    if let Err(reason) = analysis.traffic
        && rebalance.is_some_and(|rebalance| !rebalance.by.requests)
    {
        sentences.push(only_bytes(view, reason));
    }

    let joined = |sentences: Vec<String>| (!sentences.is_empty()).then(|| sentences.join("; "));
    Review { figures: joined(sentences), warning: joined(warnings) }
}

struct Analysis<'a> {
    view: &'a View,
    /// The measures that have enough load.
    by: BalanceBy,
    weighting: Weighting,
    /// The requests that a rebalance would go by now.
    traffic: Result<Traffic, UnknownRates>,
}

#[derive(Default)]
struct Advice {
    /// The figures that a rebalance would reach, if it helps.
    gain: Option<String>,
    /// The causes of the skew that remains.
    causes: Vec<String>,
}

impl<'a> Analysis<'a> {
    fn new(view: &'a View, reports: &Reports, weighting: Weighting) -> Self {
        let by = measurements::significant(view, &weighting.measurements);
        Self { view, by, weighting, traffic: measurements::typical_traffic(view, reports) }
    }

    fn skews(&self, ring: &Ring) -> Skews {
        let measured = &self.weighting.measurements;
        [
            Skew::of_replicas(ring, &measured.bytes).filter(|_| self.by.bytes),
            Skew::of_primaries(ring, &measured.requests).filter(|_| self.by.requests),
        ]
    }

    /// Returns the measures whose skew is large enough to matter, and that a rebalance would go by.
    fn worth_balancing(&self, ring: &Ring, [bytes, requests]: Skews) -> BalanceBy {
        let stored = measurements::total(&self.weighting.measurements.bytes)
            * ring.owners_per_partition() as u64;
        let mean_bytes = stored as f64 / ring.nodes().len() as f64;
        let is_uneven = |skew: &Skew| skew.max_over_mean > UNEVEN;

        BalanceBy {
            bytes: bytes.filter(is_uneven).is_some_and(|skew| {
                (skew.max_over_mean - 1.0) * mean_bytes >= EXCESS_BYTES_MIN as f64
            }),
            requests: requests.as_ref().is_some_and(is_uneven)
                && self
                    .traffic
                    .as_ref()
                    .is_ok_and(|traffic| !measurements::would_overload(self.view, traffic)),
        }
    }

    fn advice(&self, ring: &Ring) -> Advice {
        let now = self.skews(ring);
        let worthwhile = self.worth_balancing(ring, now);
        if worthwhile == BalanceBy::COUNT {
            return Advice::default();
        }

        // The command would even out the bytes too, but only a gain that matters is a reason to run it.
        let as_commanded = BalanceBy { bytes: self.by.bytes, ..worthwhile };
        let mut best = self.rebalanced(ring, worthwhile);
        if best.is_some() && as_commanded != worthwhile {
            best = self.rebalanced(ring, as_commanded);
        }

        let gain = best.and_then(|best| describe_gain(now, best));
        let [bytes, requests] = best.unwrap_or(now);
        let remaining =
            [bytes.filter(|_| worthwhile.bytes), requests.filter(|_| worthwhile.requests)];
        let causes = MEASURES
            .into_iter()
            .zip(remaining)
            .filter_map(|(measure, skew)| self.cause(measure, skew?, gain.is_some()));
        Advice { causes: causes.collect(), gain }
    }

    fn can_rebalance(&self) -> bool {
        self.view.state.settings.policy == TokenPolicy::Balanced
    }

    fn rebalanced(&self, ring: &Ring, by: BalanceBy) -> Option<Skews> {
        let rebalance =
            self.can_rebalance().then_some(Change::Rebalance(Rebalance { by, bytes_max: None }))?;
        let plan = plan_weighted(
            ring.snapshot(),
            &[rebalance],
            &self.view.state.settings.rules(),
            &self.weighting,
        );
        Some(self.skews(&plan.ok()?.target))
    }

    /// Explains a skew that no plan reduces.
    fn cause(&self, measure: &str, skew: Skew, is_after_rebalance: bool) -> Option<String> {
        if skew.max_over_mean <= SKEWED {
            return None;
        }
        if !is_one_partition(&skew) {
            let rest = if is_after_rebalance { "remaining skew" } else { "skew" };
            return self.can_rebalance().then(|| {
                format!("the zones and the partitions cause most of the {rest} in {measure}")
            });
        }

        let has = if is_after_rebalance { "would then have" } else { "has" };
        let verdict = if skew.largest_share * SKEWED < 1.0 {
            "and no plan can split it"
        } else if is_after_rebalance {
            "so no plan helps further"
        } else {
            "so no plan helps"
        };

        let node = name_of(self.view, skew.node);
        let percent = 100.0 * skew.largest_share;
        Some(format!(
            "partition {} alone {has} {percent:.0}% of the {measure} on {node}, {verdict}",
            skew.largest
        ))
    }
}

fn describe_gain(now: Skews, best: Skews) -> Option<String> {
    let is_lower = |(now, best): (&Skew, &Skew)| best.max_over_mean < 0.99 * now.max_over_mean;

    if now.iter().flatten().zip(best.iter().flatten()).any(is_lower) {
        listed(best.map(|skew| Some(format!("{:.2}", skew?.max_over_mean))))
    } else {
        Some("a more even load within a zone".to_owned())
    }
}

/// Returns whether one partition alone exceeds the node's fair share.
fn is_one_partition(skew: &Skew) -> bool {
    skew.largest_share * skew.max_over_mean > 1.0
}

fn figures(values: [Option<String>; 2]) -> Option<String> {
    let period = if values[1].is_some() { " over one minute" } else { "" };
    Some(format!("{}{}{period}", PlanPreview::SKEW_PREFIX, listed(values)?))
}

fn listed(values: [Option<String>; 2]) -> Option<String> {
    let named = MEASURES
        .into_iter()
        .zip(values)
        .filter_map(|(measure, value)| Some(format!("{measure} {}", value?)));
    named.reduce(|one, other| format!("{one}, {other}"))
}
