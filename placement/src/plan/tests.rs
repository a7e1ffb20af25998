//! Tests plans: their rejections, resulting rings and warnings.

mod factor;
mod min_moves;
mod properties;
mod rebalance;
mod rejections;
mod restrictions;
mod shares;
mod targets;
mod warnings;

use super::{Change, PlanRules, PlanWarning, RingPlan, plan};
use crate::tests::support::{RingSpec, equal_nodes, node};
use crate::{NodeSpec, Ring, RingSnapshot, TokenPolicy, Weight};

const BALANCED: PlanRules = PlanRules { policy: TokenPolicy::Balanced, vnodes_per_node: 0 };
const RANDOM: PlanRules = PlanRules { policy: TokenPolicy::Random, vnodes_per_node: 16 };

/// Returns the initial balanced ring of these nodes.
fn initial_ring(bits: u8, replicas: u8, nodes: &[NodeSpec]) -> Ring {
    RingSpec::balanced(bits, replicas).ring(nodes, None)
}

fn planned(base: &Ring, changes: &[Change]) -> RingPlan {
    plan(base.snapshot(), changes, &BALANCED).unwrap()
}

fn reweight(node: &NodeSpec, weight: u32) -> Change {
    Change::Reweight { node: node.id, weight: Weight::new(weight).unwrap() }
}

fn replace(old: &NodeSpec, new: &NodeSpec) -> Change {
    Change::Replace { old: old.id, new: new.clone() }
}

#[test]
fn publishing_the_parts_of_a_plan_gives_the_previewed_ring() {
    let base = initial_ring(8, 3, &equal_nodes(9, 3));
    let plan = planned(&base, &[Change::Join(node(9, 0, 1))]);
    let next = RingSnapshot::publish(plan.parts(77), Some(base.snapshot())).unwrap();
    assert_eq!(base.snapshot().check_successor(&next), Ok(()));
    assert_eq!((next.epoch(), next.activated_at_ms()), (plan.target.epoch(), 77));
    assert_eq!(next.topology(), plan.target.snapshot().topology());
    assert!(next.tokens().eq(plan.target.snapshot().tokens()));
    assert_eq!(plan.base_epoch, base.epoch());
    assert_eq!(plan.target.snapshot().activated_at_ms(), 0);
}

#[test]
fn the_order_of_staging_does_not_matter_and_the_kind_of_change_does() {
    let nodes = equal_nodes(9, 3);
    let base = initial_ring(6, 3, &nodes);
    let changes =
        [Change::Join(node(20, 1, 1)), Change::Drain(nodes[4].id), reweight(&nodes[0], 2)];
    let plan = planned(&base, &changes);
    let mut reversed = changes.to_vec();
    reversed.reverse();
    let same = planned(&base, &reversed);
    assert_eq!((plan.digest, &plan.changes), (same.digest, &same.changes));

    let mut dead = changes.to_vec();
    dead[1] = Change::Remove(nodes[4].id);
    let other = planned(&base, &dead);
    assert!(plan.target.snapshot().tokens().eq(other.target.snapshot().tokens()));
    assert_ne!(plan.digest, other.digest, "a drained node is a source, a dead node is not");
    let later = RingSpec::balanced(6, 3).ring(&nodes, Some(&base));
    assert_ne!(plan.digest, planned(&later, &changes).digest, "the digest covers the base");
}

#[test]
fn a_replacement_takes_exactly_the_tokens_of_the_replaced_node() {
    let nodes = equal_nodes(9, 3);
    for (base, rules) in [
        (initial_ring(8, 3, &nodes), BALANCED),
        (RingSpec::random(8, 3, 16).ring(&nodes, None), BALANCED),
        (RingSpec::random(8, 3, 16).ring(&nodes, None), RANDOM),
    ] {
        let (old, new) = (&nodes[4], node(50, 1, 1));
        let plan = plan(base.snapshot(), &[replace(old, &new)], &rules).unwrap();
        let tokens = |ring: &Ring, id| {
            let own = ring.snapshot().tokens().filter(|token| token.node == id);
            own.map(|token| (token.position, token.rank, token.index)).collect::<Vec<_>>()
        };
        assert_eq!(tokens(&plan.target, new.id), tokens(&base, old.id));
        for partition in base.partition_bits().partitions() {
            let successor = |id| if id == old.id { new.id } else { id };
            assert!(base.owner_ids(partition).map(successor).eq(plan.target.owner_ids(partition)));
        }
        let moved: u64 = plan.flows.iter().map(|flow| u64::from(flow.copies)).sum();
        assert_eq!((plan.nodes.len(), moved), (2, plan.diff.copies_moved));
        assert!(plan.flows.iter().all(|flow| flow.target == new.id && flow.source != old.id));
    }
}

#[test]
fn a_replacement_keeps_its_inherited_replicas_alongside_other_changes() {
    let nodes = equal_nodes(12, 3);
    let base = initial_ring(9, 3, &nodes);
    let (old, new, joining) = (&nodes[4], node(50, 1, 1), node(51, 0, 1));
    let plan = planned(&base, &[replace(old, &new), Change::Join(joining)]);
    let successor = plan.nodes.iter().find(|movement| movement.node == new.id).unwrap();
    let replaced = plan.nodes.iter().find(|movement| movement.node == old.id).unwrap();
    assert_eq!(successor.copies_gained, replaced.copies_lost, "the join is in another zone");
    assert_eq!(plan.diff.copies_moved, plan.diff.copies_moved_min);
}

#[test]
fn a_replacement_with_a_different_weight_is_also_a_reweight() {
    let nodes = equal_nodes(12, 3);
    let base = initial_ring(9, 3, &nodes);
    let (old, new) = (&nodes[4], node(50, 1, 2));
    let plan = planned(&base, &[replace(old, &new)]);
    let successor = plan.nodes.iter().find(|movement| movement.node == new.id).unwrap();
    assert_eq!((successor.copies_after, plan.diff.copies_moved), (204, 204), "two fifths of 512");
    let inherited = base.partitions_of(old.id);
    assert!(inherited.into_iter().all(|(p, _)| plan.target.role(p, new.id).is_some()));
}

#[test]
fn a_drained_node_is_a_transfer_source_and_a_dead_node_is_not() {
    let nodes = equal_nodes(12, 3);
    let base = initial_ring(8, 3, &nodes);
    let drained = planned(&base, &[Change::Drain(nodes[5].id)]);
    assert!(drained.flows.iter().all(|flow| flow.source == nodes[5].id));
    let removed = planned(&base, &[Change::Remove(nodes[5].id)]);
    assert!(removed.flows.iter().all(|flow| flow.source != nodes[5].id));
    for plan in [drained, removed] {
        let replicas: u64 = plan.flows.iter().map(|flow| u64::from(flow.copies)).sum();
        assert_eq!(replicas, plan.diff.copies_moved);
        let gained: u64 = plan.nodes.iter().map(|node| u64::from(node.copies_gained)).sum();
        let lost: u64 = plan.nodes.iter().map(|node| u64::from(node.copies_lost)).sum();
        assert_eq!((gained, lost), (replicas, replicas));
        for node in &plan.nodes {
            assert_eq!(
                node.copies_before + node.copies_gained,
                node.copies_after + node.copies_lost
            );
        }
    }
}

#[test]
fn a_lost_node_is_replaced_token_by_token_from_the_surviving_replicas() {
    let nodes = equal_nodes(3, 3);
    let base = initial_ring(6, 3, &nodes);
    let new = NodeSpec { name: nodes[1].name.clone(), ..node(50, 1, 1) };
    let replaced = planned(&base, &[Change::ReplaceLost { old: nodes[1].id, new: new.clone() }]);
    assert_eq!((replaced.diff.copies_moved, replaced.diff.primaries_moved), (64, 22));
    assert!(replaced.flows.iter().all(|flow| flow.source != nodes[1].id && flow.target == new.id));
    assert_ne!(replaced.digest, planned(&base, &[replace(&nodes[1], &new)]).digest);
    // Losing two nodes together leaves no majority.
    let second = Change::Remove(nodes[2].id);
    let both = planned(&base, &[Change::ReplaceLost { old: nodes[1].id, new }, second]);
    let PlanWarning::NoMajority { partitions } = &both.warnings[0] else {
        panic!("{:?}", both.warnings);
    };
    assert_eq!(partitions.count, 64);
}

#[test]
fn a_partition_without_surviving_replicas_has_no_transfer_source() {
    let nodes = equal_nodes(4, 1);
    let base = initial_ring(6, 1, &nodes);
    let plan = planned(&base, &[Change::Remove(nodes[0].id)]);
    assert_eq!((plan.diff.copies_moved, plan.flows.len()), (16, 0));
}

#[test]
fn unchanged_nodes_keep_their_random_tokens() {
    let nodes = equal_nodes(9, 3);
    let base = RingSpec::random(8, 3, 16).ring(&nodes, None);
    let replacement = node(50, 1, 1);
    let first = plan(base.snapshot(), &[replace(&nodes[4], &replacement)], &RANDOM).unwrap();
    let changes = [Change::Join(node(60, 0, 2)), reweight(&nodes[0], 2)];
    let second = plan(first.target.snapshot(), &changes, &RANDOM).unwrap();
    let kept = |id| {
        let of = |ring: &Ring| {
            ring.snapshot().tokens().filter(|token| token.node == id).collect::<Vec<_>>()
        };
        (of(&first.target), of(&second.target))
    };
    for node in nodes[1..].iter().filter(|node| node.id != nodes[4].id).chain([&replacement]) {
        let (before, after) = kept(node.id);
        assert_eq!(before, after, "{}", node.name);
    }
    let (before, after) = kept(nodes[0].id);
    assert_eq!((before.len(), after.len()), (16, 32));
    assert!(before.iter().all(|token| after.contains(token)), "tokens are only added");
}
