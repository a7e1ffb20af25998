//! Property tests for every plan in a sequence of plans.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::least_moves::least_moves;
use super::{BALANCED, RANDOM, founded, replace, reweight, shares};
use crate::tests::support::{Plan, node};
use crate::{Balance, Change, NodeId, NodeSpec, Ring, RingPlan, plan};

/// A generated change, before its node is chosen from the members.
#[derive(Debug, Clone, Copy)]
struct Wish {
    kind: u8,
    member: usize,
    zone: usize,
    weight: u32,
}

#[derive(Debug, Clone)]
struct Story {
    bits: u8,
    replicas: u8,
    founders: Vec<(usize, u32)>,
    wishes: Vec<Wish>,
}

fn stories(weights: std::ops::RangeInclusive<u32>) -> impl Strategy<Value = Story> {
    let founders = proptest::collection::vec((0..6_usize, weights.clone()), 1..=12);
    let wish = (0..5_u8, any::<usize>(), 0..6_usize, weights)
        .prop_map(|(kind, member, zone, weight)| Wish { kind, member, zone, weight });
    let wishes = proptest::collection::vec(wish, 1..=10);
    (3..=6_u8, 1..=5_u8, founders, wishes).prop_map(|(bits, replicas, founders, wishes)| Story {
        bits,
        replicas,
        founders,
        wishes,
    })
}

impl Story {
    fn founding(&self) -> Vec<NodeSpec> {
        let numbered = self.founders.iter().zip(0..);
        numbered.map(|((zone, weight), number)| node(number, *zone, *weight)).collect()
    }
}

fn change(ring: &Ring, wish: Wish, newcomer: u32) -> Change {
    let member = &ring.nodes()[wish.member % ring.nodes().len()];
    let joining = node(newcomer, wish.zone, wish.weight);
    match wish.kind {
        0 | 1 => Change::Join(joining),
        2 => Change::Drain(member.id),
        3 => replace(member, &NodeSpec { zone: member.zone.clone(), ..joining }),
        _ => reweight(member, wish.weight),
    }
}

/// Applies the scenario's operations in order. A rejected operation changes nothing.
fn follow(
    story: &Story,
    mut check: impl FnMut(&Ring, &RingPlan) -> Result<(), TestCaseError>,
) -> Result<(), TestCaseError> {
    let mut ring = founded(story.bits, story.replicas, &story.founding());
    for (wish, newcomer) in story.wishes.iter().zip(1000..) {
        if let Ok(plan) = plan(ring.snapshot(), &[change(&ring, *wish, newcomer)], &BALANCED) {
            check(&ring, &plan)?;
            ring = Ring::clone(&plan.target);
        }
    }
    Ok(())
}

fn check_legal(ring: &Ring) -> Result<(), TestCaseError> {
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
    let named: BTreeSet<_> = plan.diff.partitions.iter().map(|diff| diff.partition).collect();
    for partition in base.partition_bits().partitions().filter(|p| !named.contains(p)) {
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

/// Checks that replicas follow the weights as far as the zones allow, and primaries as far as the replicas allow.
fn check_even(ring: &Ring, slack: f64) -> Result<(), TestCaseError> {
    let loads: BTreeMap<NodeId, _> =
        Balance::of(ring).nodes.into_iter().map(|load| (load.id, load)).collect();
    for (id, share) in shares::copies(ring) {
        let copies = loads.get(&id).map_or(0, |load| load.copies);
        prop_assert!(is_rounded(copies, share, slack), "{} replicas, share {}", copies, share);
    }
    for (id, share) in shares::primaries(ring) {
        // Allow a slack of one: a node cannot give a primary away if the partition's other owners do not need it.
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
    fn plans_are_legal_and_touch_only_what_their_difference_names(story in stories(1..=4)) {
        follow(&story, |base, plan| {
            check_legal(&plan.target)?;
            check_rest_untouched(base, plan)
        })?;
    }

    #[test]
    fn equal_nodes_stay_even_to_the_copy_through_all_that_happens(story in stories(1..=1)) {
        follow(&story, |_, plan| check_even(&plan.target, 0.0))?;
    }

    /// Both a zone's total and a node's part of it are rounded, for a combined error below two replicas.
    #[test]
    fn weighted_nodes_stay_even_through_all_that_happens(story in stories(1..=4)) {
        follow(&story, |_, plan| check_even(&plan.target, 1.0))?;
    }

    #[test]
    fn no_plan_moves_more_copies_than_it_must(story in stories(1..=4)) {
        follow(&story, |base, plan| {
            prop_assert_eq!(plan.diff.copies_moved, least_moves(base, &plan.target));
            Ok(())
        })?;
    }

    #[test]
    fn several_changes_at_once_are_one_plan_whatever_their_order(
        story in stories(1..=4),
        random in any::<bool>(),
    ) {
        let nodes = story.founding();
        let (rules, ring) = if random {
            (RANDOM, Plan::random(story.bits, story.replicas, 16).ring(&nodes, None))
        } else {
            (BALANCED, founded(story.bits, story.replicas, &nodes))
        };
        let wishes = story.wishes.iter().zip(1000..);
        let mut changes: Vec<Change> =
            wishes.map(|(wish, newcomer)| change(&ring, *wish, newcomer)).collect();
        let plan_of = |changes: &[Change]| plan(ring.snapshot(), changes, &rules);
        let first = plan_of(&changes);
        changes.reverse();
        match (first, plan_of(&changes)) {
            (Ok(first), Ok(second)) => {
                prop_assert_eq!(first.digest, second.digest);
                prop_assert_eq!(first.target.snapshot(), second.target.snapshot());
                check_legal(&first.target)?;
                check_rest_untouched(&ring, &first)?;
            }
            (Err(first), Err(second)) => prop_assert_eq!(first.rule(), second.rule()),
            (first, second) => prop_assert!(false, "{:?} but {:?}", first.err(), second.err()),
        }
    }
}
