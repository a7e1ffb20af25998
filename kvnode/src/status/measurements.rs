//! Derives the size and the request rate of each partition from the nodes' reports.

use kvcore::Level;
use kvcore::report::{RaftRole, Reports};
use placement::{Amounts, BalanceBy, Change, Measurements, Weighting};

use super::sizes::sizes_on_disk;
use crate::view::View;

/// With less load than this for each node, differences are chance, and do no harm.
const BYTES_MIN: u64 = 128 << 10;
const MILLIREQUESTS_MIN: u64 = 5_000;

/// A size is unknown unless an owner reports it, and a rate unless the leader does.
#[must_use]
pub fn current(view: &View, reports: &Reports) -> Measurements {
    let count = view.ring.partition_bits().count() as usize;
    let (mut bytes, mut rates, mut is_led) =
        (vec![None; count], vec![0_u64; count], vec![false; count]);
    for (node, report) in reports {
        for (replica, size) in
            sizes_on_disk(report).filter(|(it, _)| (it.partition.get() as usize) < count)
        {
            let (partition, raft) = (replica.partition.get() as usize, &replica.raft);
            if raft.applied > 0
                && !raft.is_set_aside
                && view.owners(replica.partition).any(|it| it == *node)
            {
                bytes[partition] = bytes[partition].max(Some(size));
            }
            // Every replica counts, because the leader may have changed meanwhile.
            rates[partition] =
                rates[partition].saturating_add(match view.state.level >= Level::POLICY_PLANS {
                    true => report.minute_rates.get(&replica.partition).copied().unwrap_or(0),
                    false => replica.millireads.saturating_add(replica.milliwrites),
                });
            is_led[partition] |= raft.role == RaftRole::Leader;
        }
    }
    let requests = rates.into_iter().zip(is_led).map(|(rate, is_led)| is_led.then_some(rate));
    Measurements { bytes: bytes.into_iter().collect(), requests: requests.collect() }
}

/// Returns the measures that have enough load to compare nodes by.
#[must_use]
pub fn significant(view: &View, measurements: &Measurements) -> BalanceBy {
    let per_node = |it: &Amounts| total(it) / view.ring.nodes().len().max(1) as u64;
    BalanceBy {
        bytes: per_node(&measurements.bytes) >= BYTES_MIN,
        requests: per_node(&measurements.requests) >= MILLIREQUESTS_MIN,
    }
}

/// Updates the frozen measurements for these changes. Much lower rates replace the earlier rates only for a rebalance by
/// requests, so that a join at night suits the day.
#[must_use]
pub fn refreshed(view: &View, reports: &Reports, changes: &[Change]) -> Weighting {
    let (mut fresh, frozen) = (current(view, reports), &view.state.weighting);
    let is_requested = changes.iter().filter_map(Change::rebalance).any(|it| it.by.requests);
    let is_quiet = total(&fresh.requests) < total(&frozen.measurements.requests) / 2;
    if !significant(view, &fresh).requests || (is_quiet && !is_requested) {
        fresh.requests = Amounts::default();
    }
    Weighting { balanced_by: frozen.balanced_by, measurements: fresh.or(&frozen.measurements) }
}

fn total(amounts: &Amounts) -> u64 {
    amounts.known().fold(0, u64::saturating_add)
}

#[cfg(test)]
mod tests {
    use kvcore::cluster::ClusterState;
    use placement::Rebalance;

    use super::*;
    use crate::http::tests::fake::{first_view, reports};

    /// Returns the size and the rate of a partition that were frozen at 7 bytes and 2^23 requests.
    fn refresh(down: &[u128], rate: u64, changes: &[Change]) -> (Option<u64>, Option<u64>) {
        let mut state =
            ClusterState { level: Level::NEWEST, ..ClusterState::clone(&first_view().state) };
        let all = |amount| state.replicas.iter().map(|_| Some(amount)).collect();
        state.weighting.measurements = Measurements { bytes: all(7), requests: all(1 << 23) };
        let view = View::new(state.into());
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
