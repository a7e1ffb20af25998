//! Changes of the replication factor.

use super::*;
use crate::ReplicationFactor;

pub(super) fn factor(factor: u8, may_lower: bool) -> Change {
    Change::ReplicationFactor { factor: ReplicationFactor::new(factor).unwrap(), may_lower }
}

#[test]
fn raising_only_adds_replicas_and_lowering_only_drops_them() {
    for nodes in [6, 9, 30] {
        let mut ring = initial_ring(8, 1, &equal_nodes(nodes, 3));
        for (to, copied) in [(3, 512), (5, 512), (3, 0), (1, 0)] {
            let plan = planned(&ring, &[factor(to, true)]);
            assert_eq!(
                (plan.target.owners_per_partition(), plan.diff.copies_moved),
                (to.into(), copied),
                "{nodes} nodes"
            );
            assert_eq!(plan.redundancy_after.survives_zone_loss, to > 1);
            assert!(plan.balance_after.copies_max_over_mean < 1.06);
            ring = Ring::clone(&plan.target);
        }
    }
}

#[test]
fn the_override_permits_only_the_lower_factor() {
    let nodes = equal_nodes(6, 3);
    let rule = |replicas, changes: &[Change]| {
        plan(initial_ring(4, replicas, &nodes).snapshot(), changes, &BALANCED).unwrap_err().rule()
    };
    assert_eq!(rule(5, &[factor(3, false)]), "lower-factor");
    assert_eq!(
        rule(5, &[factor(3, true), Change::Drain(nodes[0].id), Change::Drain(nodes[3].id)]),
        "zone-cover"
    );
    assert_eq!(rule(5, &[factor(3, true), Change::Remove(nodes[0].id)]), "repair-first");
    assert_eq!(rule(3, &[factor(4, true)]), "zone-loss");
    assert_eq!(rule(3, &[factor(7, true)]), "too-few-nodes");
    assert_eq!(rule(3, &[factor(3, true)]), "nothing-to-do");
    assert_eq!(rule(3, &[factor(5, true), factor(1, true)]), "duplicate-change");
}

#[test]
fn five_replicas_survive_the_failure_of_any_pair() {
    let fatal =
        [1, 3, 5].map(|replicas| initial_ring(8, replicas, &equal_nodes(6, 3)).fatal_pairs());
    assert_eq!(fatal, [(15, 15), (12, 15), (0, 15)]);
}
