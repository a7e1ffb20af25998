//! Tests the balance and movement targets at the planned cluster sizes.

use super::{initial_ring, planned, reweight};
use crate::tests::support::{equal_nodes, node};
use crate::{Balance, Change, Ring};

const BITS: u8 = 12;

fn check_balance(ring: &Ring, scenario: &str) {
    let balance = Balance::of(ring);
    // With one replica per partition, the mean is 34.1 replicas, so the busiest node has at
    // least 35.
    let bound = if ring.owners_per_partition() == 1 { 1.03 } else { 1.01 };
    assert!(balance.copies_max_over_mean <= bound, "{scenario}: {}", balance.copies_max_over_mean);
    let primaries = balance.primaries_max_over_mean;
    assert!(primaries <= 1.03, "{scenario}: primaries {primaries}");
}

#[test]
fn at_120_nodes_a_join_and_a_drain_move_the_minimum_and_leave_the_ring_even() {
    for zones in [1, 2, 3, 4, 5, 6] {
        for replicas in [1, 3, 5] {
            let scenario = format!("{zones} zones, {replicas} replicas");
            let base = initial_ring(BITS, replicas, &equal_nodes(120, zones));
            check_balance(&base, &scenario);
            let join = planned(&base, &[Change::Join(node(120, 0, 1))]);
            let (moved, minimum) = (join.diff.copies_moved, join.diff.copies_moved_min);
            assert!(moved * 100 <= minimum * 105, "{scenario}: {moved} of {minimum} copies");
            assert_eq!(join.nodes.iter().filter(|node| node.copies_gained > 0).count(), 1);
            let new_node = join.target.nodes().iter().find(|node| node.name.as_str() == "n120");
            let drain = planned(&join.target, &[Change::Drain(new_node.unwrap().id)]);
            assert_eq!(drain.diff.copies_moved, drain.diff.copies_moved_min, "{scenario}");
            check_balance(&drain.target, &scenario);
        }
    }
}

#[test]
fn weights_of_one_two_and_four_are_met_within_two_percent() {
    let nodes = equal_nodes(9, 3);
    let base = initial_ring(BITS, 3, &nodes);
    let changes: Vec<Change> =
        nodes[3..].iter().zip(1..).map(|(n, i)| reweight(n, if i <= 3 { 2 } else { 4 })).collect();
    let plan = planned(&base, &changes);
    assert_eq!(plan.diff.copies_moved, plan.diff.copies_moved_min);
    for load in Balance::of(&plan.target).nodes {
        let share = f64::from(load.weight.get()) / 21.0;
        let replicas = f64::from(load.copies) / (3.0 * 4096.0) / share;
        let primaries = f64::from(load.primaries) / 4096.0 / share;
        assert!((replicas - 1.0).abs() < 0.02 && (primaries - 1.0).abs() < 0.02, "{load:?}");
    }
}

#[test]
fn a_reweighted_node_is_the_only_one_that_gains_or_the_only_one_that_loses() {
    let nodes = equal_nodes(12, 3);
    let base = initial_ring(10, 3, &nodes);
    let heavier = planned(&base, &[reweight(&nodes[0], 3)]);
    let gain = heavier.nodes.iter().filter(|node| node.copies_gained > 0);
    assert_eq!(gain.map(|node| node.node).collect::<Vec<_>>(), [nodes[0].id]);
    let lighter = planned(&heavier.target, &[reweight(&nodes[0], 1)]);
    let lose = lighter.nodes.iter().filter(|node| node.copies_lost > 0);
    assert_eq!(lose.map(|node| node.node).collect::<Vec<_>>(), [nodes[0].id]);
    assert_eq!(lighter.diff.copies_moved, heavier.diff.copies_moved, "the reverse moves as many");
}
