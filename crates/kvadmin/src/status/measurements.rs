//! Derives the size and the request rate of each partition from the nodes' reports.

use kvcore::report::Reports;
use placement::{Amounts, BalanceBy, Change, Measurements, Rebalance, Weighting, plan_weighted};

use super::sizes;
use super::traffic::{Traffic, UnknownRates};
use crate::view::View;

/// With less data than this for each node, differences are chance.
const BYTES_MIN: u64 = 128 << 10;

/// Returns what the nodes have measured. Everything else is unknown.
#[must_use]
pub fn current(view: &View, reports: &Reports) -> Measurements {
    let requests = Traffic::of(view, reports).map(|traffic| traffic.movable());
    Measurements { bytes: sizes::measured(view, reports), requests: requests.unwrap_or_default() }
}

/// Returns the measures that nodes can be compared by.
#[must_use]
pub fn significant(view: &View, Measurements { bytes, requests }: &Measurements) -> BalanceBy {
    let bytes_min = BYTES_MIN * view.ring.nodes().len() as u64;

    BalanceBy {
        bytes: unknown(view, bytes) == 0 && total(bytes) >= bytes_min,
        requests: unknown(view, requests) == 0,
    }
}

/// Returns the number of partitions whose amount is unknown.
#[must_use]
pub fn unknown(view: &View, amounts: &Amounts) -> usize {
    view.state.replicas.len().saturating_sub(amounts.known().count())
}

/// Returns the current traffic, unless this is a quiet hour that no plan should be fitted to.
pub fn typical_traffic(view: &View, reports: &Reports) -> Result<Traffic, UnknownRates> {
    let traffic = Traffic::of(view, reports)?;
    let frozen = &view.state.weighting.measurements.requests;

    if total(&traffic.movable()) < total(frozen) / 2 {
        Err(UnknownRates::Quiet)
    } else {
        Ok(traffic)
    }
}

/// Returns whether even primaries would make the busiest node busier, given the reads that stay where
/// they are. This is slow on a large ring.
#[must_use]
pub fn would_overload(view: &View, traffic: &Traffic) -> bool {
    let mut weighting = view.state.weighting.clone();
    weighting.measurements.requests = traffic.movable();

    let rebalance = Change::Rebalance(Rebalance { by: BalanceBy::REQUESTS, bytes_max: None });
    let plan =
        plan_weighted(&view.state.ring, &[rebalance], &view.state.settings.rules(), &weighting);
    plan.is_ok_and(|plan| traffic.peak(&plan.target) > traffic.peak(&view.ring))
}

/// Updates the frozen measurements for these changes. Much lower rates replace the earlier rates only for a rebalance by
/// requests, so that a join at night suits the day.
#[must_use]
pub fn refreshed(view: &View, reports: &Reports, changes: &[Change]) -> Weighting {
    let frozen = &view.state.weighting;
    let is_requested =
        changes.iter().filter_map(Change::rebalance).any(|rebalance| rebalance.by.requests);

    let mut fresh = current(view, reports);
    if !is_requested && typical_traffic(view, reports).is_err() {
        fresh.requests = Amounts::default();
    }
    Weighting { balanced_by: frozen.balanced_by, measurements: fresh.or(&frozen.measurements) }
}

pub(super) fn total(amounts: &Amounts) -> u64 {
    amounts.known().fold(0, u64::saturating_add)
}

#[cfg(test)]
mod tests {
    use kvcore::Level;
    use kvcore::cluster::ClusterState;
    use kvcore::report::RaftRole;

    use super::*;
    use crate::test_cluster::{first_view, reports, view_of};

    /// Returns the size and the rate of a partition that were frozen at 7 bytes and 2^23 requests.
    fn refresh(down: &[u128], rate: u64, changes: &[Change]) -> (Option<u64>, Option<u64>) {
        let mut state =
            ClusterState { level: Level::NEWEST, ..ClusterState::clone(&first_view().state) };
        let all = |amount| state.replicas.iter().map(|_| Some(amount)).collect();
        state.weighting.measurements = Measurements { bytes: all(7), requests: all(1 << 23) };
        let view = view_of(state);
        let mut reports = reports(&view, down);
        for report in reports.values_mut() {
            report.minute_rates = report
                .replicas
                .iter()
                .filter(|it| it.raft.role == RaftRole::Leader)
                .map(|it| (it.partition, rate))
                .collect();
        }
        let Measurements { bytes, requests } = refreshed(&view, &reports, changes).measurements;
        (bytes.get(0), requests.get(0))
    }

    #[test]
    fn a_partition_that_nobody_reports_keeps_its_measurements() {
        assert_eq!(refresh(&[], 1 << 24, &[]), (Some(0), Some(1 << 24)));
        assert_eq!(refresh(&[1, 2, 3], 1 << 24, &[]), (Some(7), Some(1 << 23)));
    }

    #[test]
    fn only_a_rebalance_adopts_the_rates_of_a_quiet_hour() {
        let rebalance = Change::Rebalance(Rebalance { by: BalanceBy::BOTH, bytes_max: None });
        assert_eq!(refresh(&[], 1 << 20, &[]).1, Some(1 << 23));
        assert_eq!(refresh(&[], 1 << 20, &[rebalance]).1, Some(1 << 20));
    }
}
