//! Plans while some nodes cannot receive replicas.

use std::collections::BTreeSet;

use super::*;
use crate::{BalanceBy, Hindrance, NodeId, PartitionId, Restrictions, Weighting, plan_restricted};

fn restricted(base: &Ring, change: Change, restrictions: &Restrictions) -> RingPlan {
    plan_restricted(base.snapshot(), &[change], &BALANCED, &Weighting::default(), restrictions)
        .unwrap()
}

fn avoiding(node: &NodeSpec, hindrance: Hindrance) -> Restrictions {
    Restrictions { avoided: [(node.id, hindrance)].into(), ..Restrictions::default() }
}

fn gains(plan: &RingPlan) -> BTreeSet<(PartitionId, NodeId)> {
    plan.diff
        .partitions
        .iter()
        .flat_map(|diff| diff.gained.iter().map(|node| (diff.partition, *node)))
        .collect()
}

fn gained_by(plan: &RingPlan, node: &NodeSpec) -> usize {
    gains(plan).iter().filter(|(_, target)| *target == node.id).count()
}

#[test]
fn a_repair_goes_around_any_stopped_node_within_the_zone_rules() {
    for (factor, zones) in (3..=7).flat_map(|factor| (1..=4).map(move |zones| (factor, zones))) {
        let nodes = equal_nodes(15, zones);
        let base = initial_ring(6, factor, &nodes);
        let changes = [Change::Remove(nodes[0].id)];

        for (stopped, balanced_by) in
            nodes[1..].iter().zip([BalanceBy::COUNT, BalanceBy::BOTH].into_iter().cycle())
        {
            let weighting = Weighting { balanced_by, ..Weighting::default() };
            let restrictions = avoiding(stopped, Hindrance::Down);
            let plan =
                plan_restricted(base.snapshot(), &changes, &BALANCED, &weighting, &restrictions)
                    .unwrap();
            let context = format!("factor {factor}, {zones} zones, {}", stopped.name);

            // The ring rule skips tokens that violate the zone rules.
            let owners = base
                .partition_bits()
                .partitions()
                .flat_map(|partition| plan.target.owner_ids(partition));
            assert!(
                owners.eq(plan.target.snapshot().tokens().map(|token| token.node)),
                "{context}"
            );

            assert_eq!(gained_by(&plan, stopped), 0, "{context}");
            for (partition, _) in gains(&plan) {
                let lacks_majority = factor < 5 && base.role(partition, nodes[0].id).is_some();
                assert!(
                    lacks_majority || plan.target.role(partition, stopped.id).is_none(),
                    "{context}: the gate would wait"
                );
            }
        }
    }
}

#[test]
fn the_last_node_of_a_zone_and_a_joining_node_get_their_share_regardless() {
    let nodes = equal_nodes(6, 3);
    let base = initial_ring(6, 3, &nodes);
    let new = node(6, 0, 1);

    for (change, target) in
        [(Change::Remove(nodes[0].id), &nodes[3]), (Change::Join(new.clone()), &new)]
    {
        let plan = restricted(&base, change.clone(), &avoiding(target, Hindrance::Down));
        assert_eq!(gains(&plan), gains(&planned(&base, &[change])));
        assert!(plan.bypassed.is_empty());
    }
}

#[test]
fn a_node_receives_only_what_fits_and_the_next_plan_evens_that_out() {
    let nodes = equal_nodes(9, 3);
    let base = initial_ring(6, 3, &nodes);
    let restrictions = Restrictions {
        free_bytes: [(nodes[3].id, 350), (nodes[6].id, 1900)].into(),
        sizes: (0..64).map(|_| Some(100)).collect(),
        ..Restrictions::default()
    };

    let plan = restricted(&base, Change::Drain(nodes[0].id), &restrictions);
    assert_eq!(gained_by(&plan, &nodes[3]), 3);
    assert_eq!(plan.bypassed, [nodes[3].id]);

    let next = planned(&plan.target, &[Change::Join(node(9, 0, 1))]);
    assert!(next.balance_after.copies_max_over_mean < 1.05);
}

#[test]
fn a_second_attempt_keeps_the_transfers_to_the_other_nodes() {
    let nodes = equal_nodes(15, 3);
    let base = initial_ring(8, 3, &nodes);
    let first = planned(&base, &[Change::Remove(nodes[0].id)]);

    let restrictions =
        Restrictions { transferred: gains(&first), ..avoiding(&nodes[3], Hindrance::Down) };
    let second = restricted(&base, Change::Remove(nodes[0].id), &restrictions);

    let abandoned: BTreeSet<NodeId> =
        gains(&first).difference(&gains(&second)).map(|(_, node)| *node).collect();
    assert_eq!(abandoned, [nodes[3].id].into());
    assert_eq!(second.diff.copies_moved, first.diff.copies_moved);
}
