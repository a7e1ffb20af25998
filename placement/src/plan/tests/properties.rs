//! Property tests for every plan in a sequence of plans.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::min_moves::min_moves;
use super::{BALANCED, RANDOM, initial_ring, replace, reweight, shares};
use crate::tests::support::{RingSpec, node};
use crate::{Balance, Change, NodeId, NodeSpec, Ring, RingPlan, plan};

/// A generated change, before its node is chosen from the members.
#[derive(Debug, Clone, Copy)]
struct Operation {
    kind: u8,
    member: usize,
    zone: usize,
    weight: u32,
}

#[derive(Debug, Clone)]
struct Scenario {
    bits: u8,
    replicas: u8,
    initial_nodes: Vec<(usize, u32)>,
    operations: Vec<Operation>,
}

fn scenarios(weights: std::ops::RangeInclusive<u32>) -> impl Strategy<Value = Scenario> {
    let initial_nodes = proptest::collection::vec((0..6_usize, weights.clone()), 1..=12);
    let operation = (0..5_u8, any::<usize>(), 0..6_usize, weights)
        .prop_map(|(kind, member, zone, weight)| Operation { kind, member, zone, weight });
    let operations = proptest::collection::vec(operation, 1..=10);
    (3..=6_u8, 1..=5_u8, initial_nodes, operations).prop_map(
        |(bits, replicas, initial_nodes, operations)| Scenario {
            bits,
            replicas,
            initial_nodes,
            operations,
        },
    )
}

impl Scenario {
    fn initial_specs(&self) -> Vec<NodeSpec> {
        let numbered = self.initial_nodes.iter().zip(0..);
        numbered.map(|((zone, weight), number)| node(number, *zone, *weight)).collect()
    }
}

fn change(ring: &Ring, operation: Operation, new_number: u32) -> Change {
    let member = &ring.nodes()[operation.member % ring.nodes().len()];
    let joining = node(new_number, operation.zone, operation.weight);
    match operation.kind {
        0 | 1 => Change::Join(joining),
        2 => Change::Drain(member.id),
        3 => replace(member, &NodeSpec { zone: member.zone.clone(), ..joining }),
        _ => reweight(member, operation.weight),
    }
}

/// Applies the scenario's operations in order. A rejected operation changes nothing.
fn run_scenario(
    scenario: &Scenario,
    mut check: impl FnMut(&Ring, &RingPlan) -> Result<(), TestCaseError>,
) -> Result<(), TestCaseError> {
    let mut ring = initial_ring(scenario.bits, scenario.replicas, &scenario.initial_specs());
    for (operation, new_number) in scenario.operations.iter().zip(1000..) {
        if let Ok(plan) = plan(ring.snapshot(), &[change(&ring, *operation, new_number)], &BALANCED)
        {
            check(&ring, &plan)?;
            ring = Ring::clone(&plan.target);
        }
    }
    Ok(())
}

fn check_valid(ring: &Ring) -> Result<(), TestCaseError> {
    let zones: BTreeSet<_> = ring.nodes().iter().map(|node| &node.zone).collect();
    let factor = ring.snapshot().replication_factor().as_usize();
    for partition in ring.partition_bits().partitions() {
        let owners: BTreeSet<NodeId> = ring.owner_ids(partition).collect();
        prop_assert_eq!(owners.len(), factor.min(ring.nodes().len()), "distinct nodes");
        prop_assert_eq!(ring.zones_covered(partition), zones.len().min(owners.len()));
    }
    Ok(())
}

/// I10: partitions outside the diff are unchanged.
fn check_rest_untouched(base: &Ring, plan: &RingPlan) -> Result<(), TestCaseError> {
    let in_diff: BTreeSet<_> = plan.diff.partitions.iter().map(|diff| diff.partition).collect();
    for partition in base.partition_bits().partitions().filter(|p| !in_diff.contains(p)) {
        let owners = |ring: &Ring| ring.owner_ids(partition).collect::<BTreeSet<_>>();
        prop_assert_eq!(owners(base), owners(&plan.target));
        prop_assert_eq!(base.primary(partition), plan.target.primary(partition));
    }
    Ok(())
}

/// Returns whether `number` is `share` rounded down or up, within `slack`.
fn is_rounded(number: u32, share: f64, slack: f64) -> bool {
    let (least, most) = ((share + 1e-6).floor() - slack, (share - 1e-6).ceil() + slack);
    (least..=most).contains(&f64::from(number))
}

/// Checks that replicas follow the weights as far as the zones allow, and primaries as far as the
/// replicas allow.
fn check_even(ring: &Ring, slack: f64) -> Result<(), TestCaseError> {
    let loads: BTreeMap<NodeId, _> =
        Balance::of(ring).nodes.into_iter().map(|load| (load.id, load)).collect();
    for (id, share) in shares::replicas(ring) {
        let replicas = loads.get(&id).map_or(0, |load| load.copies);
        prop_assert!(is_rounded(replicas, share, slack), "{} replicas, share {}", replicas, share);
    }
    for (id, share) in shares::primaries(ring) {
        // Allow a slack of one: a node cannot give a primary away if the partition's other owners
        // do not need it.
        let primaries = loads[&id].primaries;
        prop_assert!(is_rounded(primaries, share, 1.0), "{} primaries, share {}", primaries, share);
    }
    Ok(())
}

/// Uses a fixed seed, because minimal movement is observed, not proven.
fn config(seed: u64) -> ProptestConfig {
    ProptestConfig {
        cases: 192,
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(seed),
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(config(1))]

    #[test]
    fn plans_are_valid_and_touch_only_the_partitions_in_their_diff(scenario in scenarios(1..=4)) {
        run_scenario(&scenario, |base, plan| {
            check_valid(&plan.target)?;
            check_rest_untouched(base, plan)
        })?;
    }

    #[test]
    fn equal_nodes_stay_balanced_to_one_replica_after_every_plan(scenario in scenarios(1..=1)) {
        run_scenario(&scenario, |_, plan| check_even(&plan.target, 0.0))?;
    }

    /// Both a zone's total and a node's part of it are rounded, for a combined error below two
    /// replicas.
    #[test]
    fn weighted_nodes_stay_balanced_after_every_plan(scenario in scenarios(1..=4)) {
        run_scenario(&scenario, |_, plan| check_even(&plan.target, 1.0))?;
    }

    #[test]
    fn no_plan_moves_more_replicas_than_necessary(scenario in scenarios(1..=4)) {
        run_scenario(&scenario, |base, plan| {
            prop_assert_eq!(plan.diff.copies_moved, min_moves(base, &plan.target));
            Ok(())
        })?;
    }

    #[test]
    fn several_changes_give_the_same_plan_in_any_order(
        scenario in scenarios(1..=4),
        random in any::<bool>(),
    ) {
        let nodes = scenario.initial_specs();
        let (rules, ring) = if random {
            (RANDOM, RingSpec::random(scenario.bits, scenario.replicas, 16).ring(&nodes, None))
        } else {
            (BALANCED, initial_ring(scenario.bits, scenario.replicas, &nodes))
        };
        let operations = scenario.operations.iter().zip(1000..);
        let mut changes: Vec<Change> =
            operations.map(|(operation, new_number)| change(&ring, *operation, new_number)).collect();
        let plan_of = |changes: &[Change]| plan(ring.snapshot(), changes, &rules);
        let first = plan_of(&changes);
        changes.reverse();
        match (first, plan_of(&changes)) {
            (Ok(first), Ok(second)) => {
                prop_assert_eq!(first.digest, second.digest);
                prop_assert_eq!(first.target.snapshot(), second.target.snapshot());
                check_valid(&first.target)?;
                check_rest_untouched(&ring, &first)?;
            }
            (Err(first), Err(second)) => prop_assert_eq!(first.rule(), second.rule()),
            (first, second) => prop_assert!(false, "{:?} but {:?}", first.err(), second.err()),
        }
    }
}
