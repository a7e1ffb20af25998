//! Tests of the cluster's health summary.

use std::time::Duration;

use kvapi::admin::ClusterStatus;
use kvcore::cluster::{
    BootstrapSpec, ClusterCommand, ClusterOutcome, Health, InitialNode, Registration, apply,
    bootstrap_state,
};
use kvcore::report::{AlarmReport, Reports};
use kvcore::{ClusterId, Level, Revision};
use placement::{NodeId, PartitionBits, ReplicationFactor, TokenPolicy, Weight};

use crate::status;
use crate::test_cluster::{reports, view_of};
use crate::view::View;

/// A cluster of n1 to n6 in zones z1, z2, z3, z1, z2, z3.
fn six() -> View {
    let initial_node = |number: u128| InitialNode {
        id: NodeId::from_u128(number),
        name: format!("n{number}").parse().unwrap(),
        zone: format!("z{}", (number - 1) % 3 + 1).parse().unwrap(),
        weight: Weight::ONE,
        client_address: format!("10.0.0.{number}:7400"),
        peer_address: format!("10.0.0.{number}:7401"),
    };
    let bootstrap = BootstrapSpec {
        cluster: ClusterId(0xc1),
        initial_nodes: (1..=6).map(initial_node).collect(),
        partition_bits: PartitionBits::new(6).unwrap(),
        replication_factor: ReplicationFactor::DEFAULT,
        vnodes_per_node: 16,
        policy: TokenPolicy::Balanced,
        now_ms: 0,
        level: Level::NEWEST,
    };
    view_of(bootstrap_state(&bootstrap).unwrap())
}

fn status(view: &View, reports: &Reports) -> ClusterStatus {
    status::status(view, Duration::ZERO, reports, false)
}

/// Returns both sentences (with numbers replaced by N), the hint and the number of alarms when the
/// nodes `down` are down.
fn summarize(down: &[u128]) -> (String, String, Option<String>, usize) {
    let view = six();
    let status = status(&view, &reports(&view, down));
    let availability = status.availability;
    let mask_numbers = |text: &str| {
        let is_number = |word: &str| word.parse::<u32>().is_ok();
        let words = text.split(' ').map(|word| if is_number(word) { "N" } else { word });
        words.collect::<Vec<_>>().join(" ")
    };
    let (now, at_risk) = (mask_numbers(&availability.now), mask_numbers(&availability.at_risk));
    (now, at_risk, status.hint, status.alarms.len())
}

#[test]
fn each_situation_has_its_sentences_and_each_dead_node_its_alarm() {
    let (now, at_risk, next, alarms) = summarize(&[]);
    assert_eq!(now, "all N partitions");
    assert_eq!(at_risk, "nothing; all partitions stay available if any one node or zone fails");
    assert_eq!((next, alarms), (None, 0));

    let (now, at_risk, next, alarms) = summarize(&[4]);
    assert_eq!(now, "all N partitions; n4 (z1) is down");
    assert_eq!(
        at_risk,
        "up to N partitions would be unavailable if n2, n3, n5 or n6 fails; N if zone z2 or z3"
    );
    let lost = "restart n4; if its disk is lost, start it with a new, empty data directory, \
        then `kvctl replace n4 --now`";
    assert_eq!((next.as_deref(), alarms), (Some(lost), 1));

    let (now, at_risk, next, alarms) = summarize(&[2, 4]);
    assert_eq!(now, "N of N partitions have no leader: n4 (z1) and n2 (z2) are down");
    assert_eq!(at_risk, "the data of N partitions: another failure may destroy the last replica");
    let restart = "restart n4 and n2; if their disks are lost, `kvctl recover`";
    assert_eq!((next.as_deref(), alarms), (Some(restart), 2));

    let (now, at_risk, _, alarms) = summarize(&[1, 4]);
    assert_eq!(now, "all N partitions; n1 (z1) and n4 (z1) are down");
    assert_eq!(
        at_risk,
        "up to N partitions would be unavailable if another node fails; N if another zone"
    );
    assert_eq!(alarms, 2);
}

#[test]
fn no_hint_ends_the_maintenance_of_a_node_that_has_left() {
    let mut state = (*six().state).clone();
    state.maintenance.insert(NodeId::from_u128(99));
    let view = view_of(state);
    assert_eq!(status(&view, &reports(&view, &[])).hint, None);
}

#[test]
fn a_node_that_is_down_for_maintenance_is_not_treated_as_a_failure() {
    let mut state = (*six().state).clone();
    state.maintenance.insert(NodeId::from_u128(4));
    let view = view_of(state);
    let hint = |down: &[u128]| status(&view, &reports(&view, down)).hint.unwrap();
    assert!(hint(&[4]).starts_with("n4 is in maintenance: when you are done, start it"));
    assert!(hint(&[2, 4]).starts_with("restart n4 and n2"));
}

#[test]
fn the_hint_corrects_a_member_started_with_wrong_settings() {
    let view = six();
    let mut reports = reports(&view, &[]);
    let detail = "start it with `--zone z2`".to_owned();
    let rejected = AlarmReport { code: "registration-refused".to_owned(), detail };
    reports.get_mut(&NodeId::from_u128(2)).unwrap().alarms.push(rejected);
    let hint = status(&view, &reports).hint;
    assert_eq!(hint.as_deref(), Some("n2: start it with `--zone z2`"));
}

#[test]
fn full_disks_put_writes_at_risk_and_then_stop_them() {
    let view = six();
    let summarize = |full: &[u128]| {
        let mut reports = reports(&view, &[]);
        for node in full {
            reports.get_mut(&NodeId::from_u128(*node)).unwrap().disk_ok = false;
        }
        status(&view, &reports)
    };
    let one = summarize(&[4]);
    assert!(one.availability.is_full && one.availability.now == "all 64 partitions");
    let at_risk = &one.availability.at_risk;
    assert!(at_risk.contains("if n2, n3, n5 or n6 fails"), "{at_risk}");
    assert_eq!(one.hint.as_deref(), Some("free disk space on n4"));
    let two = summarize(&[2, 4]).availability;
    assert!(!two.is_full && two.partitions_read_only > 0, "{two:?}");
    let summary = format!(
        "writes to {} of 64 partitions: no disk space on n4 and n2",
        two.partitions_read_only
    );
    assert_eq!(two.now, summary);
}

#[test]
fn a_dead_node_whose_successor_waits_is_replaced_and_others_are_restarted() {
    let mut state = (*six().state).clone();
    let lost = NodeId::from_u128(2);
    let successor =
        Registration { id: NodeId::from_u128(22), ..state.nodes[&lost].registration.clone() };
    let down = ClusterCommand::SetHealth(vec![(lost, Health::Down)]);
    let spare =
        Registration { id: NodeId::from_u128(7), name: "n7".parse().unwrap(), ..successor.clone() };
    let spare_down = ClusterCommand::SetHealth(vec![(spare.id, Health::Down)]);
    let [successor, spare] = [successor, spare].map(ClusterCommand::Register);
    for (revision, command) in (2..).zip([down, successor, spare, spare_down]) {
        assert_eq!(apply(&mut state, Revision(revision), command), ClusterOutcome::Done);
    }
    let view = view_of(state);
    let summarize = |down: &[u128]| {
        let status = status(&view, &reports(&view, down));
        (status.availability.now, status.hint.unwrap())
    };
    assert!(summarize(&[2]).1.ends_with("`kvctl replace n2 --now`"));
    assert!(summarize(&[2, 7]).1.ends_with("`kvctl replace n2 --now`"), "a spare holds nothing");
    assert_eq!(summarize(&[2, 4]).1, "restart n4; if its disk is lost, `kvctl recover`");
    // The new node has just registered, so it does not count as down yet.
    assert_eq!(summarize(&[2, 22]).0, "all 64 partitions; n2 (z2) is down");
    let mut state = (*view.state).clone();
    let down = ClusterCommand::SetHealth(vec![(NodeId::from_u128(22), Health::Down)]);
    assert_eq!(apply(&mut state, Revision(9), down), ClusterOutcome::Done);
    let view = view_of(state);
    let now = status(&view, &reports(&view, &[2, 22])).availability.now;
    assert!(now.contains("n2 (z2)") && now.contains("n2 (new) (z2)"), "{now}");
}

#[test]
fn two_dead_members_with_one_name_are_named_once() {
    let mut state = (*six().state).clone();
    state.nodes.get_mut(&NodeId::from_u128(5)).unwrap().registration.name = "n2".parse().unwrap();
    let view = view_of(state);
    let hint = status(&view, &reports(&view, &[2, 5])).hint.unwrap();
    assert_eq!(hint, "restart n2");
}

#[test]
fn without_a_leader_of_the_cluster_state_membership_cannot_change() {
    // Two voters of group 0 are in one zone, whose loss stops no partition.
    let mut state = (*six().state).clone();
    for (member, node) in state.group0.iter_mut().zip([1, 4, 2]) {
        member.node = NodeId::from_u128(node);
    }
    let view = view_of(state);
    let status = status(&view, &reports(&view, &[1, 4]));
    assert!(!status.availability.can_change_membership && !status.availability.is_full);
    let now = &status.availability.now;
    assert!(now.starts_with("membership changes; all 64 partitions are served; n"), "{now}");
    assert_eq!(status.group0.leader, None);
}

#[test]
fn leaderless_partitions_with_a_majority_count_as_electing_once_each() {
    let view = six();
    let mut early = reports(&view, &[]);
    for report in early.values_mut() {
        report.replicas.iter_mut().for_each(|it| it.raft.leader = None);
    }
    let initial = status(&view, &early).availability;
    assert_eq!(initial.now, "64 of 64 partitions are electing a leader");
    assert_eq!(initial.at_risk, "unknown until leaders are elected");
    let mut reports = reports(&view, &[]);
    let of = |reports: &Reports| status(&view, reports).availability;
    for report in reports.values_mut() {
        report.replicas.retain(|it| it.partition.get() != 63);
        let leaderless = report.replicas.iter_mut().filter(|it| it.partition.get() < 2);
        leaderless.for_each(|it| it.raft.leader = None);
    }
    let summary = of(&reports);
    assert_eq!((summary.partitions_without_leader, summary.partitions_electing), (2, 2));
    assert_eq!(summary.now, "2 of 64 partitions are electing a leader");
    // Two replicas that both claim to lead a partition count as one leader.
    for report in reports.values_mut() {
        let own = report.replicas.iter_mut();
        own.for_each(|it| it.raft.leader = it.raft.voters.last().copied());
    }
    assert_eq!(of(&reports).partitions_without_leader, 0);
}

#[test]
fn no_hint_restarts_a_dead_node_that_is_being_evicted() {
    let view = six();
    let mut state = (*view.state).clone();
    let dead = NodeId::from_u128(4);
    state.draft = vec![placement::Change::Remove(dead)];
    state.nodes.get_mut(&dead).unwrap().health = Health::Down;
    let view = view_of(state.clone());
    let hint = status(&view, &reports(&view, &[4])).hint;
    assert!(hint.as_deref().is_some_and(|it| it.contains("kvctl plan apply")), "{hint:?}");

    state.nodes.get_mut(&dead).unwrap().health = Health::Up;
    let view = view_of(state);
    let hint = status(&view, &reports(&view, &[])).hint;
    assert!(hint.as_deref().is_some_and(|it| it.contains("kvctl plan clear")), "{hint:?}");
}

#[test]
fn broken_links_to_a_live_node_are_one_alarm() {
    let view = six();
    let mut reports = reports(&view, &[]);
    for node in [1, 2] {
        let report = reports.get_mut(&NodeId::from_u128(node)).unwrap();
        report.unreachable.insert(NodeId::from_u128(3), "refused".to_owned());
    }
    let alarms = status(&view, &reports).alarms;
    let summary: Vec<_> = alarms.iter().map(|alarm| alarm.detail.as_str()).collect();
    assert_eq!(summary, ["n3 cannot be reached by n1 and n2: refused"]);
}

#[test]
fn no_hint_restarts_a_node_that_came_back_with_an_empty_directory() {
    let view = six();
    let mut reports = reports(&view, &[4]);
    let reason = format!("it is {}", kvcore::report::OTHER_NODE);
    reports
        .values_mut()
        .for_each(|it| it.unreachable = [(NodeId::from_u128(4), reason.clone())].into());
    let next = "the node at n4's address has a new data directory: if it is n4's replacement, run `kvctl replace n4 --now`";
    assert_eq!(status(&view, &reports).hint.as_deref(), Some(next));
}
