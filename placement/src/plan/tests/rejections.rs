//! Table tests with a row for each reason to reject a plan, and for each valid edge case.

use super::{BALANCED, RANDOM, initial_ring, replace, reweight};
use crate::tests::support::{equal_nodes, node};
use crate::{
    CHANGES_MAX, Change, NodeName, NodeSpec, PartitionId, PlanRejection, PlanRules, Ring, Zone,
    plan,
};

fn outcome(base: &Ring, changes: &[Change]) -> &'static str {
    match plan(base.snapshot(), changes, &BALANCED) {
        Ok(_) => "ok",
        Err(rejection) => rejection.rule(),
    }
}

/// Returns nodes numbered from 0, with `counts[z]` nodes in zone `z`.
fn zoned(counts: &[usize]) -> Vec<NodeSpec> {
    let zones = counts.iter().enumerate().flat_map(|(zone, count)| vec![zone; *count]);
    zones.zip(0..).map(|(zone, number)| node(number, zone, 1)).collect()
}

fn named(number: u32, zone: usize, name: &str) -> NodeSpec {
    NodeSpec { name: NodeName::parse(name).unwrap(), ..node(number, zone, 1) }
}

#[test]
fn changes_inconsistent_with_the_members_are_rejected() {
    let nodes = zoned(&[2, 2, 2]);
    let base = initial_ring(5, 3, &nodes);
    let non_member = node(70, 0, 1);
    let join = || Change::Join(non_member.clone());
    let drain = |at: usize| Change::Drain(nodes[at].id);
    let remove = |at: usize| Change::Remove(nodes[at].id);
    let table: &[(&str, Vec<Change>, &str)] = &[
        ("no change", vec![], "nothing-to-do"),
        ("the weight that it has", vec![reweight(&nodes[0], 1)], "nothing-to-do"),
        ("another weight", vec![reweight(&nodes[0], 2)], "ok"),
        ("a non-member drains", vec![Change::Drain(non_member.id)], "unknown-node"),
        ("a non-member is dead", vec![Change::Remove(non_member.id)], "unknown-node"),
        ("a non-member is reweighted", vec![reweight(&non_member, 2)], "unknown-node"),
        ("a non-member is replaced", vec![replace(&non_member, &node(71, 0, 1))], "unknown-node"),
        ("a non-member joins", vec![join()], "ok"),
        ("a member joins", vec![Change::Join(nodes[3].clone())], "already-member"),
        ("a member replaces", vec![replace(&nodes[0], &nodes[1])], "already-member"),
        ("joined twice", vec![join(), join()], "duplicate-change"),
        ("drained and dead", vec![drain(0), remove(0)], "duplicate-change"),
        ("drained and weighted", vec![drain(0), reweight(&nodes[0], 3)], "duplicate-change"),
        ("replaces and joins", vec![replace(&nodes[0], &non_member), join()], "duplicate-change"),
        ("replaces itself", vec![replace(&nodes[0], &nodes[0])], "duplicate-change"),
        ("a member's name", vec![Change::Join(named(70, 0, "n3"))], "name-taken"),
        ("a leaver's name", vec![drain(3), Change::Join(named(70, 1, "n3"))], "name-taken"),
        (
            "one name twice",
            vec![Change::Join(named(70, 0, "x")), Change::Join(named(71, 0, "x"))],
            "name-taken",
        ),
        ("the name replaced", vec![replace(&nodes[3], &named(70, 1, "n3"))], "ok"),
        ("replaces from elsewhere", vec![replace(&nodes[3], &non_member)], "ok"),
        ("all drain", (0..6).map(drain).collect(), "no-nodes-left"),
        ("all are dead", (0..6).map(remove).collect(), "no-nodes-left"),
    ];
    for (scenario, changes, expected) in table {
        assert_eq!(outcome(&base, changes), *expected, "{scenario}");
    }
}

#[test]
fn changes_that_lower_replicas_zones_or_zone_tolerance_are_rejected() {
    // Nodes per zone, replicas, drained nodes, dead nodes, expected outcome.
    type Row<'a> = (&'a [usize], u8, &'a [usize], &'a [usize], &'a str);
    let table: &[Row<'_>] = &[
        (&[2, 2, 2], 3, &[0], &[], "ok"),
        (&[2, 2, 2], 3, &[0, 2, 4], &[], "ok"),
        (&[2, 2, 2], 3, &[0, 1], &[], "zone-cover"),
        (&[2, 2, 2], 3, &[0, 1, 2, 3], &[], "redundancy"),
        (&[1, 1, 1], 3, &[0], &[], "redundancy"),
        (&[1, 1, 2], 3, &[3], &[], "ok"),
        (&[1, 1, 2], 3, &[0], &[], "zone-cover"),
        (&[1, 1, 1, 1], 3, &[0], &[], "ok"),
        (&[1, 1, 1, 1], 3, &[0, 1], &[], "redundancy"),
        (&[3], 3, &[0], &[], "redundancy"),
        (&[5], 3, &[0, 1], &[], "ok"),
        (&[2], 3, &[0], &[], "redundancy"),
        (&[2, 1], 3, &[0], &[], "redundancy"),
        (&[2, 2], 3, &[0], &[], "ok"),
        (&[3, 1], 3, &[3], &[], "zone-cover"),
        (&[3, 3, 3], 5, &[0, 1, 3, 4], &[], "zone-loss"),
        (&[3, 3, 3], 5, &[0, 3, 6], &[], "ok"),
        // A dead node's replicas are already lost, so removing it lowers nothing.
        (&[2, 2, 2], 3, &[], &[0], "ok"),
        (&[1, 1, 1], 3, &[], &[0], "ok"),
        (&[1, 1, 2], 3, &[], &[0], "ok"),
        (&[2, 2, 2], 3, &[], &[0, 1], "ok"),
        (&[1, 1, 1], 3, &[1], &[0], "redundancy"),
        (&[2, 2, 2], 3, &[2], &[0], "ok"),
        (&[1, 1, 1], 3, &[], &[0, 1], "ok"),
        (&[2, 2, 2], 3, &[], &[0, 2], "ok"),
        (&[2], 3, &[], &[0], "ok"),
        (&[4], 1, &[], &[0], "ok"),
        (&[4], 1, &[0], &[], "ok"),
        (&[3, 3, 3], 5, &[], &[0, 3], "ok"),
    ];
    for row in table {
        let (counts, replicas, drained, dead, expected) = *row;
        let nodes = zoned(counts);
        let base = initial_ring(6, replicas, &nodes);
        let mut changes: Vec<Change> =
            drained.iter().map(|at| Change::Drain(nodes[*at].id)).collect();
        changes.extend(dead.iter().map(|at| Change::Remove(nodes[*at].id)));
        assert_eq!(outcome(&base, &changes), expected, "{row:?}");
    }
}

#[test]
fn a_join_in_the_same_plan_makes_a_drain_valid() {
    let nodes = zoned(&[1, 1, 1]);
    let base = initial_ring(6, 3, &nodes);
    let drain = Change::Drain(nodes[0].id);
    assert_eq!(outcome(&base, &[drain.clone(), Change::Join(node(9, 0, 1))]), "ok");
    assert_eq!(outcome(&base, &[drain, Change::Join(node(9, 1, 1))]), "zone-cover");
}

#[test]
fn a_rejection_has_the_details_that_an_operator_needs() {
    let nodes = zoned(&[1, 2, 2]);
    let base = initial_ring(5, 3, &nodes);
    let rejected = plan(base.snapshot(), &[Change::Drain(nodes[0].id)], &BALANCED).unwrap_err();
    let PlanRejection::ZoneCover { zones_left, zones_lost, partitions } = &rejected else {
        panic!("{rejected:?}");
    };
    assert_eq!((*zones_left, &zones_lost[..]), (2, &[Zone::parse("zone-0").unwrap()][..]));
    assert_eq!(partitions.count, 32);
    assert_eq!(partitions.first, (0..8).map(PartitionId::new).collect::<Vec<_>>());
    assert_eq!(
        rejected.to_string(),
        "only 2 zones would remain: 32 partitions (0, 1, 2, 3, 4, 5, 6, 7, ...) would span fewer \
         zones than now"
    );
    let taken = Change::Join(named(9, 0, "n1"));
    let rejected = plan(base.snapshot(), &[taken], &BALANCED).unwrap_err();
    let PlanRejection::NameTaken { node: joining, name, holder } = rejected else {
        panic!("{rejected:?}");
    };
    assert_eq!((joining, name.as_str(), holder), (node(9, 0, 1).id, "n1", nodes[1].id));
}

#[test]
fn a_violated_limit_is_rejected_with_its_rule() {
    let base = initial_ring(4, 3, &equal_nodes(3, 3));
    let joins = |count: usize| -> Vec<Change> {
        (100..).take(count).map(|number| Change::Join(node(number, 0, 1))).collect()
    };
    assert_eq!(outcome(&base, &joins(CHANGES_MAX)), "ok");
    assert_eq!(outcome(&base, &joins(CHANGES_MAX + 1)), "too-many-changes");
    let no_vnodes = PlanRules { vnodes_per_node: 0, ..RANDOM };
    let rejected = plan(base.snapshot(), &joins(1), &no_vnodes).unwrap_err();
    assert_eq!(rejected.rule(), "placement");
}
