//! Property tests for clusters with arbitrary nodes, zones and weights.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use proptest::prelude::*;

use super::support::{RingSpec, node};
use crate::{Balance, NodeId, NodeSpec, Ring, RingDiff, RingSnapshot, TokenPolicy, Zone, key_hash};

/// Generates one to twelve nodes with weights of 1 to 4 in up to six zones.
fn nodes() -> impl Strategy<Value = Vec<NodeSpec>> {
    let attributes = proptest::collection::vec((0..6_usize, 1..=4_u32), 1..=12);
    (attributes, any::<u16>()).prop_map(|(attributes, offset)| {
        let numbered = attributes.into_iter().zip(u32::from(offset)..);
        numbered.map(|((zone, weight), number)| node(number, zone, weight)).collect()
    })
}

fn spec(policy: TokenPolicy) -> impl Strategy<Value = RingSpec> {
    (0..=7_u8, 1..=5_u8, 1..=6_u32).prop_map(move |(bits, replicas, vnodes)| RingSpec {
        bits,
        replicas,
        vnodes,
        policy,
    })
}

fn any_spec() -> impl Strategy<Value = RingSpec> {
    prop_oneof![spec(TokenPolicy::Random), spec(TokenPolicy::Balanced)]
}

fn count_zones(nodes: &[NodeSpec]) -> usize {
    nodes.iter().map(|node| &node.zone).collect::<BTreeSet<_>>().len()
}

/// Returns whether no zone holds two more owners than another zone that has a spare node.
fn is_spread_evenly(ring: &Ring, owners: &[NodeId]) -> bool {
    let mut zones: BTreeMap<&Zone, (usize, usize)> = BTreeMap::new();
    for node in ring.nodes() {
        let (used, spare) = zones.entry(&node.zone).or_default();
        if owners.contains(&node.id) {
            *used += 1;
        } else if ring.snapshot().tokens().any(|token| token.node == node.id) {
            *spare += 1;
        }
    }
    let most = zones.values().map(|(used, _)| *used).max().unwrap();
    zones.values().all(|(used, spare)| *spare == 0 || used + 1 >= most)
}

/// Returns whether two (load, weight) pairs are balanced: moving one unit from `source` to `target`
/// would not help by more than rounding explains.
fn is_even(source: (u32, u32), target: (u32, u32)) -> bool {
    let ((held, weight), (target_held, target_weight)) = (source, target);
    (held - 1) * target_weight <= (target_held + 1) * weight
}

/// Disables the regression file: add failing cases to the tests instead.
fn config() -> ProptestConfig {
    ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn the_table_and_the_walk_agree_on_every_key(
        nodes in nodes(),
        spec in any_spec(),
        keys in proptest::collection::vec(any::<Vec<u8>>(), 8),
    ) {
        let ring = spec.ring(&nodes, None);
        let edges = [0, 1, u64::MAX - 1, u64::MAX];
        for hash in keys.iter().map(|key| key_hash(key)).chain(edges) {
            let placement = ring.locate_hash(hash);
            let owners: Vec<NodeId> = placement.owners.iter().map(|owner| owner.node).collect();
            prop_assert_eq!(ring.walk_owners(hash), owners);
        }
        for partition in ring.partition_bits().partitions() {
            let owners: Vec<NodeId> = ring.owner_ids(partition).collect();
            let last = ring.partition_bits().last_hash(partition);
            prop_assert_eq!(ring.walk_owners(last), owners);
        }
    }

    #[test]
    fn owners_are_distinct_and_spread_over_the_zones(
        nodes in nodes(),
        spec in any_spec(),
    ) {
        let ring = spec.ring(&nodes, None);
        for partition in ring.partition_bits().partitions() {
            let owners: Vec<NodeId> = ring.owner_ids(partition).collect();
            let distinct: BTreeSet<_> = owners.iter().collect();
            prop_assert_eq!(distinct.len(), owners.len());
            prop_assert_eq!(owners.len(), nodes.len().min(usize::from(spec.replicas)));
            prop_assert!(is_spread_evenly(&ring, &owners));
        }
        let redundancy = ring.redundancy();
        let zones = count_zones(&nodes);
        prop_assert_eq!(redundancy.under_replicated, nodes.len() < usize::from(spec.replicas));
        prop_assert_eq!(
            redundancy.fewer_zones_than_replicas,
            zones < usize::from(spec.replicas)
        );
        prop_assert_eq!(
            usize::from(redundancy.zones_covered_min),
            zones.min(usize::from(spec.replicas))
        );
    }

    #[test]
    fn no_single_reassignment_makes_a_balanced_ring_more_even(
        nodes in nodes(),
        spec in spec(TokenPolicy::Balanced),
    ) {
        let ring = spec.ring(&nodes, None);
        let loads: BTreeMap<NodeId, _> =
            Balance::of(&ring).nodes.into_iter().map(|load| (load.id, load)).collect();
        let replicas = |id: NodeId| {
            loads.get(&id).map_or((0, 1), |load| (load.copies, load.weight.get()))
        };
        let primaries = |id: NodeId| (loads[&id].primaries, loads[&id].weight.get());
        for partition in ring.partition_bits().partitions() {
            let owners: Vec<NodeId> = ring.owner_ids(partition).collect();
            for target in &owners[1..] {
                prop_assert!(is_even(primaries(owners[0]), primaries(*target)), "primaries");
            }
            for (index, source) in owners.iter().enumerate() {
                for target in nodes.iter().filter(|node| !owners.contains(&node.id)) {
                    let mut swapped = owners.clone();
                    swapped[index] = target.id;
                    let allowed = is_spread_evenly(&ring, &swapped);
                    prop_assert!(!allowed || is_even(replicas(*source), replicas(target.id)), "replicas");
                }
            }
        }
    }

    #[test]
    fn an_unchanged_cluster_moves_nothing(nodes in nodes(), spec in spec(TokenPolicy::Balanced)) {
        let ring = spec.ring(&nodes, None);
        let again = spec.ring(&nodes, Some(&ring));
        prop_assert!(ring.snapshot().tokens().eq(again.snapshot().tokens()));
    }

    #[test]
    fn a_join_or_leave_moves_the_minimum_with_one_replica_per_zone(
        nodes in nodes(),
        replaced in 0..12_usize,
        spec in spec(TokenPolicy::Balanced),
        zone in 0..6_usize,
        weight in 1..=4_u32,
    ) {
        let ring = spec.ring(&nodes, None);
        let mut after = nodes.clone();
        if replaced < nodes.len() && nodes.len() > 1 {
            after.remove(replaced);
        } else {
            after.push(node(900_000, zone, weight));
        }
        let next = spec.ring(&after, Some(&ring));
        let diff = RingDiff::between(&ring, &next).unwrap();
        prop_assert!(diff.copies_moved >= diff.copies_moved_min);
        let zones_before = count_zones(&nodes);
        let one_replica_per_zone = zones_before == usize::from(spec.replicas);
        if one_replica_per_zone && count_zones(&after) == zones_before {
            prop_assert_eq!(diff.copies_moved, diff.copies_moved_min);
        } else {
            // If replicas can change zones, some must move to make space for others, so the minimum
            // is not always reachable.
            let (moved, minimum) = (diff.copies_moved, diff.copies_moved_min);
            prop_assert!(moved <= 2 * minimum + 2, "{} replicas move, minimum {}", moved, minimum);
        }
    }

    #[test]
    fn a_snapshot_round_trips_through_bytes_and_json(nodes in nodes(), spec in any_spec()) {
        let first = spec.ring(&nodes, None);
        let ring = spec.ring(&nodes[..1], Some(&first));
        for snapshot in [first.snapshot(), ring.snapshot()] {
            let bytes = snapshot.canonical_bytes();
            let from_bytes = RingSnapshot::from_canonical_bytes(&bytes).unwrap();
            prop_assert_eq!(&from_bytes, &**snapshot);
            let json = serde_json::to_vec(&**snapshot).unwrap();
            let from_json: Arc<RingSnapshot> = Arc::new(serde_json::from_slice(&json).unwrap());
            prop_assert_eq!(from_json.canonical_bytes(), bytes);
        }
    }
}
