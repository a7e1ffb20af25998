//! Tests the data movement and the survivors' load for joins, drains, failures and reweights.

use super::{keys, rules, tally};
use crate::simulate::change::{Change, Transition};
use crate::simulate::proof::Proof;
use crate::simulate::{FleetSpec, PartitionLoads, RingRules, SimulateError};
use crate::{NodeName, TokenPolicy, Weight, Zone};

fn name(text: &str) -> NodeName {
    NodeName::parse(text).unwrap()
}

fn transition(spec: &FleetSpec, rules: &RingRules, change: &Change) -> Transition {
    let before = rules.ring(spec.topology().unwrap(), None).unwrap();
    Transition::new(before, rules, change).unwrap()
}

fn changes(spec: &FleetSpec) -> Vec<Change> {
    vec![
        Change::Join(spec.node(spec.nodes, 0, 1).unwrap()),
        Change::Drain(name("n2")),
        Change::Fail(name("n3")),
        Change::LoseZone(Zone::parse("z1").unwrap()),
        Change::Reweight(name("n1"), Weight::new(3).unwrap()),
    ]
}

#[test]
fn no_key_outside_the_diff_moves_and_every_key_inside_does() {
    for (zones, policy) in [
        (3, TokenPolicy::Balanced),
        (3, TokenPolicy::Random),
        (2, TokenPolicy::Random),
        (5, TokenPolicy::Balanced),
    ] {
        let spec = FleetSpec::equal(15, zones, 4);
        let rules = rules(8, 3, policy, 16);
        for change in changes(&spec) {
            let transition = transition(&spec, &rules, &change);
            let proof = tally(Proof::new(&transition), keys(2000));
            assert!(proof.holds() && proof.moved > 0, "{zones} zones, {change:?}: {proof:?}");
            assert_eq!(proof.keys, 2000);
        }
    }
}

#[test]
fn a_diff_that_omits_a_partition_is_detected() {
    let spec = FleetSpec::equal(9, 3, 4);
    let rules = rules(6, 3, TokenPolicy::Balanced, 1);
    let mut transition = transition(&spec, &rules, &changes(&spec)[0]);
    transition.diff.partitions.pop();
    let proof = tally(Proof::new(&transition), keys(2000));
    assert!(proof.moved_outside > 0 && !proof.holds());
}

#[test]
fn sent_and_received_loads_match_the_diff() {
    let spec = FleetSpec::equal(12, 3, 2);
    let rules = rules(8, 3, TokenPolicy::Balanced, 1);
    let loads = tally(PartitionLoads::new(rules.partition_bits), keys(20_000));
    for change in changes(&spec) {
        let transition = transition(&spec, &rules, &change);
        let movement = transition.movement(&loads);
        assert_eq!(
            movement.targets.values().copied().sum::<crate::simulate::Load>(),
            movement.replicas
        );
        assert_eq!(
            movement.sources.values().copied().sum::<crate::simulate::Load>(),
            movement.replicas
        );
        assert_eq!(movement.without_source, 0);
        assert!(
            movement.sources.keys().all(|id| !transition.dead.contains(id)),
            "dead nodes send nothing"
        );
        let moved = movement.replicas.keys as f64 / movement.total.keys as f64;
        let expected = transition.expected_moves_per_key();
        // Shares are whole partitions, so each of at most 13 nodes is off by less than one
        // partition in 256. With 78 keys per partition, each partition's size deviates by 11%.
        assert!((moved / expected - 1.0).abs() < 0.15, "{change:?}: {moved}, expected {expected}");
    }
}

#[test]
fn a_joining_node_takes_replicas_from_every_node_in_its_zone() {
    let spec = FleetSpec::equal(12, 3, 2);
    let rules = rules(8, 3, TokenPolicy::Balanced, 1);
    let loads = tally(PartitionLoads::new(rules.partition_bits), keys(20_000));
    let new_node = spec.node(12, 0, 1).unwrap();
    let join = transition(&spec, &rules, &Change::Join(new_node.clone()));
    let movement = join.movement(&loads);
    assert_eq!(movement.targets.keys().collect::<Vec<_>>(), [&new_node.id]);
    assert_eq!(movement.sources.len(), 4, "all four nodes of its zone are sources");
    assert_eq!(join.diff.copies_moved, 51, "256 / 5");
}

#[test]
fn after_a_zone_loss_the_survivors_serve_all_keys_and_replicas_are_rebuilt_in_two_zones() {
    let spec = FleetSpec::equal(12, 3, 2);
    let rules = rules(8, 3, TokenPolicy::Balanced, 1);
    let loads = tally(PartitionLoads::new(rules.partition_bits), keys(20_000));
    let lost = transition(&spec, &rules, &Change::LoseZone(Zone::parse("z2").unwrap()));
    let [before, before_repair, after] =
        [lost.stage_before(&loads), lost.stage_before_repair(&loads), lost.stage_after(&loads)];
    assert_eq!(before.zone_cover, [0, 0, 0, 256]);
    assert_eq!(before_repair.zone_cover, [0, 0, 256, 0]);
    assert_eq!(after.zone_cover, [0, 0, 256, 0]);
    assert_eq!((before_repair.without_majority, after.without_majority), (0, 0));
    assert_eq!((before.primaries.len(), before_repair.primaries.len()), (12, 8));
    for stage in [&before, &before_repair, &after] {
        assert_eq!(stage.primaries.values().map(|load| load.keys).sum::<u64>(), 20_000);
    }
    assert_eq!(before_repair.replicas.values().map(|load| load.keys).sum::<u64>(), 40_000);
    assert_eq!(lost.diff.copies_moved, 256, "one replica of each partition is rebuilt");
}

#[test]
fn losing_the_only_zone_leaves_no_nodes() {
    let spec = FleetSpec::equal(4, 1, 2);
    let rules = rules(4, 3, TokenPolicy::Balanced, 1);
    let before = rules.ring(spec.topology().unwrap(), None).unwrap();
    let rejected = |change| Transition::new(before.clone(), &rules, &change).unwrap_err();
    let zone = Zone::parse("z1").unwrap();
    assert_eq!(rejected(Change::LoseZone(zone)), SimulateError::NothingLeft);
    let absent = SimulateError::NoSuchNode { name: name("n9") };
    assert_eq!(rejected(Change::Drain(name("n9"))), absent);
    let zone = Zone::parse("z9").unwrap();
    assert_eq!(rejected(Change::LoseZone(zone.clone())), SimulateError::NoSuchZone { zone });
    let one = FleetSpec::equal(1, 1, 2);
    let before = rules.ring(one.topology().unwrap(), None).unwrap();
    let alone = Transition::new(before, &rules, &Change::Fail(name("n1")));
    assert_eq!(alone.unwrap_err(), SimulateError::NothingLeft);
}

#[test]
fn with_one_replica_a_failure_leaves_no_source() {
    let spec = FleetSpec::equal(4, 2, 2);
    let rules = rules(6, 1, TokenPolicy::Balanced, 1);
    let failed = transition(&spec, &rules, &Change::Fail(name("n1")));
    let movement = failed.movement(&PartitionLoads::new(rules.partition_bits));
    assert_eq!(movement.without_source, failed.diff.copies_moved);
    let before_repair = failed.stage_before_repair(&PartitionLoads::new(rules.partition_bits));
    assert_eq!(before_repair.without_majority, 16);
}
