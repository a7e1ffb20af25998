use super::*;

/// Nodes n1 to n6 are in zones z1, z2, z3, z1, z2, z3.
fn zones() -> Vec<Zone> {
    (0..6).map(|number| format!("z{}", number % 3 + 1).parse().expect("a zone")).collect()
}

fn node(number: u128) -> NodeId {
    NodeId::from_u128(number)
}

/// Returns eight groups, one for each combination of one node per zone.
fn groups(state: impl Fn(u128) -> VoterState) -> Vec<Group> {
    let voter = |number| Voter { node: node(number), state: state(number) };
    let pick = |bits: u128, zone: u128| 1 + zone + 3 * (bits >> zone & 1);
    (0..8)
        .map(|bits| Group::of_voters((0..3).map(|zone| voter(pick(bits, zone))).collect()))
        .collect()
}

fn availability_of(groups: Vec<Group>) -> Availability {
    let zones = zones();
    Availability::of(groups, 3, |node| zones.get(usize::try_from(node.as_u128()).ok()? - 1))
}

fn with_down(down: &[u128]) -> Availability {
    availability_of(groups(|number| match down.contains(&number) {
        true => VoterState::Down,
        false => VoterState::Current,
    }))
}

fn by_node(availability: &Availability) -> Vec<(u128, u32)> {
    availability.stopped_by_node.iter().map(|(node, count)| (node.as_u128(), *count)).collect()
}

fn by_zone(availability: &Availability) -> Vec<(&str, u32)> {
    availability.stopped_by_zone.iter().map(|(zone, count)| (zone.as_str(), *count)).collect()
}

#[test]
fn with_all_nodes_up_the_next_loss_stops_nothing() {
    let all = with_down(&[]);
    assert_eq!((all.groups, all.with_leader(), all.under_replicated), (8, 8, 0));
    assert!(all.stopped_by_node.is_empty() && all.stopped_by_zone.is_empty(), "{all:?}");
}

#[test]
fn with_a_node_down_a_loss_in_another_zone_stops_the_shared_partitions() {
    let all = with_down(&[4]);
    assert_eq!((all.with_leader(), all.under_replicated), (8, 4));
    assert_eq!(by_node(&all), [(2, 2), (3, 2), (5, 2), (6, 2)], "n1 shares no partition with n4");
    assert_eq!(by_zone(&all), [("z2", 4), ("z3", 4)]);
}

#[test]
fn two_nodes_down_in_different_zones_stop_the_partitions_they_share() {
    let all = with_down(&[2, 4]);
    assert_eq!((all.without_leader, all.electing, all.under_replicated), (2, 0, 6));
    assert_eq!(by_node(&all), [(1, 2), (3, 2), (5, 2), (6, 2)]);
    assert_eq!(by_zone(&all), [("z1", 2), ("z2", 2), ("z3", 4)]);
}

#[test]
fn a_zone_down_stops_nothing_and_any_other_loss_does() {
    let all = with_down(&[1, 4]);
    assert_eq!((all.without_leader, all.under_replicated), (0, 8));
    assert_eq!(by_node(&all), [(2, 4), (3, 4), (5, 4), (6, 4)]);
    assert_eq!(by_zone(&all), [("z2", 8), ("z3", 8)]);
}

#[test]
fn a_majority_without_a_leader_counts_as_electing() {
    let mut groups = groups(|_| VoterState::Current);
    groups[0].has_leader = false;
    let all = availability_of(groups);
    assert_eq!((all.without_leader, all.electing, all.with_leader()), (1, 1, 7));
}

#[test]
fn a_leader_without_a_majority_serves_nothing() {
    let mut groups = groups(|number| match number {
        1 => VoterState::Current,
        _ => VoterState::Down,
    });
    groups.iter_mut().for_each(|group| group.has_leader = true);
    let all = availability_of(groups);
    assert_eq!((all.without_leader, all.electing), (8, 0));
}

#[test]
fn a_voter_that_is_behind_keeps_a_partition_up_and_does_not_protect_it() {
    let state = |number| if number == 4 { VoterState::Behind } else { VoterState::Current };
    let all = availability_of(groups(state));
    assert_eq!((all.without_leader, all.under_replicated), (0, 4));
    assert_eq!(by_node(&all), [(2, 2), (3, 2), (5, 2), (6, 2)]);
}

#[test]
fn a_full_disk_adds_no_redundancy_and_two_of_three_make_a_group_read_only() {
    let full = |numbers: &'static [u128]| {
        availability_of(groups(move |number| match numbers.contains(&number) {
            true => VoterState::Full,
            false => VoterState::Current,
        }))
    };
    let one = full(&[4]);
    assert_eq!((one.without_leader, one.read_only, one.under_replicated), (0, 0, 0));
    assert_eq!(by_node(&one), [(2, 2), (3, 2), (5, 2), (6, 2)]);
    let two = full(&[2, 4]);
    assert_eq!((two.without_leader, two.read_only), (0, 2));
    assert_eq!(by_node(&two), [(1, 2), (3, 2), (5, 2), (6, 2)], "reads survive any loss");
}

#[test]
fn a_joint_configuration_needs_both_majorities() {
    let voter = |number, state| Voter { node: node(number), state };
    let up = VoterState::Current;
    let group = |state| Group {
        voters: vec![voter(1, up), voter(2, up), voter(3, up)],
        voters_outgoing: vec![voter(4, state), voter(2, up), voter(3, up)],
        has_leader: true,
    };
    assert!(by_node(&availability_of(vec![group(up)])).is_empty());
    let all = availability_of(vec![group(VoterState::Down)]);
    assert_eq!((all.without_leader, all.under_replicated), (0, 0));
    assert_eq!(
        by_node(&all),
        [(2, 1), (3, 1)],
        "n1 is only in the incoming voters, which survive its loss"
    );
    let mut broken = group(VoterState::Down);
    broken.voters_outgoing[1].state = VoterState::Down;
    assert_eq!(availability_of(vec![broken]).without_leader, 1);
}

#[test]
fn a_group_without_voters_serves_nothing() {
    let all = availability_of(vec![Group { has_leader: true, ..Group::default() }]);
    assert_eq!((all.without_leader, all.electing), (1, 0));
}
