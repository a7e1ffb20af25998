//! Tests of when a rebalance is recommended.

use kvcore::cluster::ClusterState;
use kvcore::report::{NodeReport, ReplicaReads};
use placement::PartitionId;

use super::*;
use crate::test_cluster::{first_view, reports, view_of};

const N1: NodeId = NodeId::from_u128(1);

fn led_by_n1(view: &View) -> impl Iterator<Item = PartitionId> {
    view.ring
        .partition_bits()
        .partitions()
        .filter(|partition| view.ring.primary(*partition) == Some(N1))
}

/// Returns reports in which n1 serves this many requests per second for each partition that it leads.
fn with_busy_n1(view: &View, rate: u64) -> Reports {
    let mut reports = reports(view, &[]);
    reports.get_mut(&N1).unwrap().minute_rates =
        led_by_n1(view).map(|partition| (partition, 1000 * rate)).collect();
    reports
}

fn others(reports: &mut Reports) -> impl Iterator<Item = &mut NodeReport> {
    reports.values_mut().skip(1)
}

fn balance(view: &View, reports: &Reports) -> BalanceReport {
    report(view, reports, &BTreeMap::new()).0
}

#[test]
fn only_a_minute_of_typical_load_is_a_reason_to_rebalance() {
    let view = first_view();
    assert!(balance(&view, &with_busy_n1(&view, 100)).would_rebalance_help);
    assert_eq!(balance(&view, &with_busy_n1(&view, 5)).requests_max_over_mean, None);

    let mut restarted = with_busy_n1(&view, 100);
    others(&mut restarted).for_each(|report| report.has_partial_rates = true);
    assert_eq!(
        balance(&view, &restarted).detail,
        "only bytes count, not requests: n2 has been running for less than a minute"
    );

    let mut state = ClusterState::clone(&view.state);
    state.weighting.measurements.requests =
        state.replicas.iter().map(|_| Some(1_000_000)).collect();
    assert!(!balance(&view_of(state), &with_busy_n1(&view, 100)).would_rebalance_help);
}

#[test]
fn reads_that_are_spread_over_the_replicas_do_not_count_for_the_primary() {
    let view = first_view();
    let mut reports = with_busy_n1(&view, 100);
    for report in others(&mut reports) {
        report.replica_reads = led_by_n1(&view)
            .map(|partition| (partition, ReplicaReads { follower: 100_000, stale: 0 }))
            .collect();
    }

    assert_eq!(balance(&view, &reports).requests_max_over_mean, None);
}

#[test]
fn primaries_do_not_move_to_nodes_that_are_busy_with_other_reads() {
    let view = first_view();
    let mut reports = with_busy_n1(&view, 100);
    for report in others(&mut reports) {
        report
            .replica_reads
            .insert(PartitionId::new(0), ReplicaReads { follower: 0, stale: 600_000 });
    }

    assert!(!balance(&view, &reports).would_rebalance_help);
}

#[test]
fn a_guessed_size_loses_against_a_measurement_and_is_unknown_without_one() {
    let view = first_view();
    let partition = PartitionId::new(0);
    let mut reports = reports(&view, &[]);
    reports.get_mut(&N1).unwrap().live_bytes.insert(partition, 1000);
    for report in others(&mut reports) {
        report.live_bytes.insert(partition, 1 << 30);
        report.unmeasured.insert(partition);
    }
    assert_eq!(measurements::current(&view, &reports).bytes.get(0), Some(1000));

    reports.get_mut(&N1).unwrap().unmeasured.insert(partition);
    assert!(balance(&view, &reports).detail.starts_with("partitions of unknown size: 1"));
}

#[test]
fn a_skew_in_bytes_matters_only_with_enough_data() {
    let view = first_view();
    let skew =
        Skew { node: N1, max_over_mean: 1.5, largest: PartitionId::new(0), largest_share: 0.1 };

    for (size, matters) in [(1 << 20, false), (1 << 24, true)] {
        let mut weighting = Weighting::default();
        weighting.measurements.bytes = view.state.replicas.iter().map(|_| Some(size)).collect();
        let analysis = Analysis::new(&view, &Reports::new(), weighting);

        assert_eq!(analysis.worth_balancing(&view.ring, [Some(skew), None]).bytes, matters);
    }
}
