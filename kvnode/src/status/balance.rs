//! Describes how evenly bytes and requests are spread, and whether a rebalance would help.
//!
//! The advice comes from the planner itself, so do not call these functions on an async thread.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvapi::balance::{BalanceReport, Measure};
use kvapi::plans::PlanPreview;
use kvcore::Level;
use kvcore::cluster::is_repair;
use kvcore::decisions::survey::Survey;
use kvcore::report::Reports;
use placement::{
    BalanceBy, Change, NodeId, Rebalance, Ring, RingPlan, Skew, TokenPolicy, Weighting,
    plan_weighted,
};

use super::measurements;
use super::plans::name_of;
use crate::observability::hot_keys::{HottestKeys, aggregate};
use crate::view::View;

/// The planner is consulted above the first ratio, and a skew that remains is explained above the second.
const UNEVEN: f64 = 1.05;
const SKEWED: f64 = 1.2;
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
    let (state, current) = (&view.state, measurements::current(view, reports));
    let analysis = Analysis {
        view,
        by: measurements::significant(view, &current),
        weighting: measurements::refreshed(
            view,
            reports,
            &[Change::Rebalance(Rebalance { by: BalanceBy::BOTH, bytes_max: None })],
        ),
    };
    let leaders = Survey { state, reports, is_live: |node| reports.contains_key(&node) }.leaders();
    let [bytes, by_primaries] = analysis.skews(&view.ring);
    let requests =
        by_primaries.and(Skew::of(&view.ring, &current.requests, |it| leaders.get(&it).copied()));
    let figure = |skew: Option<Skew>| {
        skew.map(|it| format!("{:.2} ({})", it.max_over_mean, name_of(view, it.node)))
    };
    let mut sentences = vec![
        figures(view, [bytes, requests].map(figure))
            .unwrap_or("too little data and traffic to measure".to_owned()),
    ];

    let mut report = BalanceReport::default();
    let is_settled = state.draft.is_empty() && !state.plans.iter().any(|it| it.is_in_progress());
    match state.replicas.len() - current.bytes.known().count() {
        0 if is_settled && view.ring.nodes().iter().all(|it| reports.contains_key(&it.id)) => {
            let (gain, causes) = analysis.advice(&view.ring);
            report.would_rebalance_help = gain.is_some();
            sentences.extend(
                gain.map(|it| format!("`kvctl rebalance` would reach {it}"))
                    .into_iter()
                    .chain(causes),
            );
        }
        0 => {}
        unknown => sentences.push(format!("partitions of unknown size: {unknown}")),
    }
    if requests
        .zip(by_primaries)
        .is_some_and(|(actual, planned)| actual.max_over_mean > SKEWED * planned.max_over_mean)
    {
        sentences.push("some partitions are not led by their primaries now".to_owned());
    }
    let hot_key = requests.filter(|it| it.max_over_mean > SKEWED).and_then(|skew| {
        let partition_rate = current.requests.get(skew.largest.get() as usize)? as f64 / 1000.0;
        let hottest = [
            aggregate(hot_keys.values(), |it| &it.reads, 1),
            aggregate(hot_keys.values(), |it| &it.writes, 1),
        ];
        let mut hottest = hottest.into_iter().flatten().filter(|_| is_one_partition(&skew));
        hottest.find(|(key, rate)| {
            view.ring.partition_of(key) == skew.largest && 2.0 * rate.min > partition_rate
        })
    });
    let BalanceBy { bytes: by_bytes, requests: by_requests } = state.weighting.balanced_by;
    report.balanced_by = by_bytes
        .then_some(Measure::Bytes)
        .into_iter()
        .chain(by_requests.then_some(Measure::Requests))
        .collect();
    [report.bytes_max_over_mean, report.requests_max_over_mean] =
        [bytes, requests].map(|it| Some(it?.max_over_mean));
    report.detail = sentences.join("; ");
    (report, hot_key.map(|(key, _)| key))
}

/// Reviews a plan by these measurements.
pub(super) fn review(view: &View, plan: &RingPlan, mut weighting: Weighting) -> Review {
    weighting.balanced_by = view.state.balanced_by_after(&plan.changes);
    let analysis =
        Analysis { view, by: measurements::significant(view, &weighting.measurements), weighting };
    let (before, after) = (analysis.skews(&view.ring), analysis.skews(&plan.target));
    let change = |it: usize| {
        Some(format!("{:.2} -> {:.2}", before[it]?.max_over_mean, after[it]?.max_over_mean))
    };
    let mut sentences = Vec::new();
    let are_all_up = view.ring.nodes().iter().all(|it| !view.state.is_down(it.id));
    if are_all_up
        && !is_repair(&plan.changes)
        && after.iter().flatten().any(|it| it.max_over_mean > SKEWED)
    {
        let (gain, causes) = analysis.advice(&plan.target);
        let is_staged = plan.changes.iter().any(|it| it.rebalance().is_some());
        let remedy =
            if is_staged { "a further `kvctl rebalance`" } else { "staging `kvctl rebalance` too" };
        sentences
            .extend(gain.map(|it| format!("{remedy} would reach {it}")).into_iter().chain(causes));
    }
    Review {
        figures: figures(view, [0, 1].map(change)),
        warning: (!sentences.is_empty()).then(|| sentences.join("; ")),
    }
}

struct Analysis<'a> {
    view: &'a View,
    /// The measures that have enough load.
    by: BalanceBy,
    weighting: Weighting,
}

impl Analysis<'_> {
    fn skews(&self, ring: &Ring) -> Skews {
        let measured = &self.weighting.measurements;
        [
            Skew::of_replicas(ring, &measured.bytes).filter(|_| self.by.bytes),
            Skew::of_primaries(ring, &measured.requests).filter(|_| self.by.requests),
        ]
    }

    /// Returns the figures that a rebalance would reach if it helps, and the causes of the skew that remains.
    fn advice(&self, ring: &Ring) -> (Option<String>, Vec<String>) {
        let (state, now) = (&self.view.state, self.skews(ring));
        if now.iter().flatten().all(|it| it.max_over_mean <= UNEVEN) {
            return (None, Vec::new());
        }
        let is_available =
            state.level >= Level::POLICY_PLANS && state.settings.policy == TokenPolicy::Balanced;
        let rebalance = Change::Rebalance(Rebalance { by: self.by, bytes_max: None });
        let (gain, best) = match plan_weighted(
            ring.snapshot(),
            &[rebalance],
            &state.settings.rules(),
            &self.weighting,
        ) {
            Ok(plan) if is_available => {
                let best = self.skews(&plan.target);
                let is_lower =
                    |(now, best): (&Skew, &Skew)| best.max_over_mean < 0.99 * now.max_over_mean;
                let gain = match now.iter().flatten().zip(best.iter().flatten()).any(is_lower) {
                    true => listed(best.map(|it| Some(format!("{:.2}", it?.max_over_mean)))),
                    false => Some("a more even load within a zone".to_owned()),
                };
                (gain, best)
            }
            Ok(_) | Err(_) => (None, now),
        };
        let (has, verdict, rest) = if gain.is_some() {
            ("would then have", "helps further", "remaining skew")
        } else {
            ("has", "helps", "skew")
        };
        let cause = |(measure, skew): (&str, Option<Skew>)| {
            let skew = skew.filter(|it| it.max_over_mean > SKEWED)?;
            let (partition, node, percent) =
                (skew.largest, name_of(self.view, skew.node), 100.0 * skew.largest_share);
            match is_one_partition(&skew) {
                true if skew.largest_share * SKEWED < 1.0 => Some(format!(
                    "partition {partition} alone {has} {percent:.0}% of the {measure} on {node}, and no plan can split it"
                )),
                true => Some(format!(
                    "partition {partition} alone {has} {percent:.0}% of the {measure} on {node}, so no plan {verdict}"
                )),
                false => is_available.then(|| {
                    format!("the zones and the partitions cause most of the {rest} in {measure}")
                }),
            }
        };
        (gain, MEASURES.into_iter().zip(best).filter_map(cause).collect())
    }
}

/// Returns whether one partition alone exceeds the node's fair share.
fn is_one_partition(skew: &Skew) -> bool {
    skew.largest_share * skew.max_over_mean > 1.0
}

fn figures(view: &View, values: [Option<String>; 2]) -> Option<String> {
    let period = match values[1] {
        None => "",
        Some(_) if view.state.level >= Level::POLICY_PLANS => " over one minute",
        Some(_) => " over ten seconds",
    };
    Some(format!("{}{}{period}", PlanPreview::SKEW_PREFIX, listed(values)?))
}

fn listed(values: [Option<String>; 2]) -> Option<String> {
    let named = MEASURES
        .into_iter()
        .zip(values)
        .filter_map(|(measure, value)| Some(format!("{measure} {}", value?)));
    named.reduce(|one, other| format!("{one}, {other}"))
}
