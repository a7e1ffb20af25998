use std::assert_matches;
use std::collections::BTreeMap;
use std::time::Duration;

use placement::{Change, Epoch, NodeId, PartitionId};

use super::bootstrap::{self, Candidate, InitError, Membership, SeedInCluster};
use super::eviction::{Eviction, EvictionTimers};
use super::links;
use super::maintenance::{self, StillNeeded};
use super::readiness::{self, LocalGroup};
use super::recovery;
use super::survey::Survey;
use crate::cluster::tests::{bootstrapped, registration};
use crate::cluster::{ClusterCommand, ClusterOutcome, ClusterState, Health, apply};
use crate::health::{Sickness, Stall};
use crate::ids::{ClusterId, GroupId, Revision};
use crate::level::Level;
use crate::report::{NodeReport, RaftReport, RaftRole, ReplicaReport, Reports};
use crate::time::Time;

fn node(number: u128) -> NodeId {
    NodeId::from_u128(number)
}

fn three_nodes() -> ClusterState {
    bootstrapped(&["a", "b", "c"])
}

fn set_health(state: &mut ClusterState, number: u128, health: Health) {
    state.nodes.get_mut(&node(number)).unwrap().health = health;
}

/// Returns the reports of the `live` nodes, none of which knows a leader.
fn reports(state: &ClusterState, live: &[u128]) -> Reports {
    let report = |this_node: NodeId| {
        let raft = |group: GroupId| {
            let members = state.members(group);
            let replica = members.iter().find(|it| it.node == this_node)?.replica.get();
            let voters = members.iter().map(|it| it.node).collect();
            Some(RaftReport { voters, replica, applied: 1, ..RaftReport::default() })
        };
        let replicas = state.ring.partition_bits().partitions().filter_map(|partition| {
            let raft = raft(GroupId::of_partition(partition))?;
            Some(ReplicaReport {
                partition,
                raft,
                keys: 0,
                bytes: 0,
                millireads: 0,
                milliwrites: 0,
            })
        });
        let (replicas, cluster_group) = (replicas.collect(), raft(GroupId::CLUSTER));
        NodeReport { replicas, cluster_group, epoch: state.epoch(), ..NodeReport::default() }
    };
    live.iter().map(|it| (node(*it), report(node(*it)))).collect()
}

/// Observes n2 at each (minute, health, view age in seconds), and returns the decision after the
/// last observation.
fn eviction(observations: &[(u64, Health, u64)]) -> Eviction {
    let (mut state, mut timers, mut now) = (three_nodes(), EvictionTimers::default(), Time::ZERO);
    for &(minute, health, age) in observations {
        now = Time::ZERO + Duration::from_secs(60 * minute);
        set_health(&mut state, 2, health);
        timers.observe(&state, Duration::from_secs(age), now);
    }
    let decided = timers.decide(&state, now);
    if decided != Eviction::None {
        assert_eq!(timers.decide(&state, now), Eviction::RetryLater);
    }
    decided
}

#[test]
fn downtime_counts_from_the_latest_failure() {
    let due = Eviction::Due(vec![super::eviction::Attempt::Evict(vec![Change::Remove(node(2))])]);
    let mut observations =
        vec![(0, Health::Down, 0), (1, Health::Up, 0), (2, Health::Down, 0), (11, Health::Down, 0)];
    assert_eq!(eviction(&observations), Eviction::None);
    observations.push((12, Health::Down, 0));
    assert_eq!(eviction(&observations), due);
}

#[test]
fn a_stale_view_resets_the_eviction_timers() {
    let observations = |age| [(0, Health::Down, 0), (5, Health::Down, age), (10, Health::Down, 0)];
    assert_ne!(eviction(&observations(29)), Eviction::None);
    assert_eq!(eviction(&observations(30)), Eviction::None);
}

#[test]
fn a_recovered_partition_is_not_reported_again_before_its_survivor_restarts() {
    let mut state = three_nodes();
    let reports = reports(&state, &[1]);
    let findings = recovery::findings(&state, &reports);
    let survivors: Vec<_> =
        findings.partitions.iter().map(|(it, survivor)| (*it, survivor.unwrap().replica)).collect();
    assert_eq!(survivors.len(), 16);
    let down = findings.lost_nodes.iter().map(|node| (*node, Health::Down)).collect();
    let recover = ClusterCommand::Recover { lost_nodes: findings.lost_nodes, survivors, at_ms: 0 };
    for (revision, command) in (2..).zip([ClusterCommand::SetHealth(down), recover]) {
        assert_eq!(apply(&mut state, Revision(revision), command), ClusterOutcome::Done);
    }
    assert_eq!(recovery::findings(&state, &reports).partitions, BTreeMap::new());
}

#[test]
fn a_node_at_the_address_of_a_dead_one_has_witnesses_and_the_dead_one_has_none() {
    let mut state = three_nodes();
    let address = state.nodes[&node(3)].registration.peer_address.clone();
    let record = state.nodes.get_mut(&node(2)).unwrap();
    (record.health, record.registration.peer_address) = (Health::Down, address);
    let reports = reports(&state, &[1]);
    assert_eq!(recovery::witness(&state, &reports, node(3)), Some(node(1)));
    assert_eq!(recovery::witness(&state, &reports, node(2)), None);
}

#[test]
fn a_log_of_a_later_term_is_newer_than_a_longer_one() {
    let state = three_nodes();
    let mut reports = reports(&state, &[1, 2, 3]);
    for (report, (term, last)) in reports.values_mut().zip([(3, 11), (3, 10), (2, 99)]) {
        let raft = &mut report.replicas[0].raft;
        (raft.last, raft.last_term) = (last, term);
        // The three nodes are a minority of a larger group.
        raft.voters.extend([4, 5, 6].map(node));
    }
    let findings = recovery::findings(&state, &reports);
    assert_eq!(findings.partitions[&PartitionId::new(0)].unwrap().node, node(1));
}

#[test]
fn maintenance_waits_until_the_other_replicas_are_up() {
    let mut state = three_nodes();
    let all = reports(&state, &[1, 2, 3]);
    assert_eq!(maintenance::check(&state, node(1), &all, &all), Ok(()));
    let silent = reports(&state, &[1, 3]);
    let no_response = maintenance::check(&state, node(1), &silent, &silent);
    set_health(&mut state, 2, Health::Suspect);
    let needed = maintenance::check(&state, node(1), &all, &all).unwrap_err();
    assert_eq!(no_response.as_ref(), Err(&needed));
    assert_eq!((needed.partitions, needed.missing), (16, vec![registration(2, "b").name]));
    assert_eq!(maintenance::check(&state, node(2), &all, &all), Ok(()));
}

/// Returns reports in which n1 leads partition 0 with a log of 1 MiB entries, and n2 has applied
/// only part of it.
fn with_n2_at(applied: u64, commit: u64, state: &ClusterState) -> Reports {
    let mut reports = reports(state, &[1, 2, 3]);
    for (report, at) in reports.values_mut().zip([commit, applied, commit]) {
        report.replicas.iter_mut().for_each(|it| it.raft.first = 1);
        let raft = &mut report.replicas[0].raft;
        (raft.applied, raft.commit, raft.last, raft.leader) = (at, at, at, Some(node(1)));
        report.log_bytes = at << 20;
    }
    reports.get_mut(&node(1)).unwrap().replicas[0].raft.role = RaftRole::Leader;
    reports
}

#[test]
fn maintenance_waits_for_a_replica_that_is_behind_but_not_for_later_writes() {
    let state = three_nodes();
    let first = with_n2_at(10, 34, &state);
    let needed = maintenance::check(&state, node(1), &first, &with_n2_at(33, 40, &state));
    let behind = vec![registration(2, "b").name];
    assert_eq!(
        needed,
        Err(StillNeeded { partitions: 1, missing: Vec::new(), behind, cut: Vec::new() })
    );
    assert_eq!(maintenance::check(&state, node(1), &first, &with_n2_at(34, 40, &state)), Ok(()));
    assert_eq!(maintenance::check(&state, node(2), &first, &first), Ok(()));
    let mut restarted = with_n2_at(34, 34, &state);
    restarted.get_mut(&node(2)).unwrap().replicas[0].raft.leader = None;
    assert!(maintenance::check(&state, node(1), &first, &restarted).is_err());
}

#[test]
fn a_voter_that_lacks_a_few_large_entries_is_behind() {
    let state = three_nodes();
    let behind = |applied| {
        let reports = with_n2_at(applied, 34, &state);
        Survey { state: &state, reports: &reports, is_live: |_| true }.partitions().behind_by_node
    };
    assert_eq!(behind(10), BTreeMap::from([(node(2), 1)]));
    assert_eq!(behind(30), BTreeMap::new());
}

#[test]
fn a_voter_is_behind_a_truncation_only_if_it_lacks_the_entries() {
    let state = three_nodes();
    let is_behind = |last| {
        let mut reports = with_n2_at(32, 34, &state);
        reports.get_mut(&node(2)).unwrap().replicas[0].raft.last = last;
        reports.get_mut(&node(1)).unwrap().replicas[0].raft.first = 34;
        reports.values_mut().for_each(|report| report.log_bytes = 0);
        let survey = Survey { state: &state, reports: &reports, is_live: |_| true };
        !survey.partitions().behind_by_node.is_empty()
    };
    assert!(is_behind(32));
    assert!(!is_behind(33));
}

#[test]
fn a_node_is_ready_if_it_reaches_a_majority_and_its_groups_have_leaders() {
    let state = three_nodes();
    let first_reason = |seconds: [u64; 2], local| {
        let failing = [2, 3].map(node).into_iter().zip(seconds.map(Duration::from_secs)).collect();
        readiness::check(&state, node(1), &failing, |_| false, |_| local)
            .err()
            .map(|it| it[0].clone())
    };
    assert_eq!(first_reason([0, 9], LocalGroup::Led), None);
    assert_eq!(first_reason([2, 2], LocalGroup::Led), None);
    assert_eq!(first_reason([3, 3], LocalGroup::Led).unwrap(), "no other member can be reached");
    let leaderless = first_reason([0, 9], LocalGroup::Leaderless);
    assert_eq!(leaderless.unwrap(), "the membership service has no known leader");
}

#[test]
fn groups_with_a_silent_majority_make_only_an_isolated_node_unready() {
    let state = bootstrapped(&["a", "b", "c", "a", "b"]);
    let is_ready = |silent: &[u128]| {
        let is_silent = |peer| silent.iter().any(|number| node(*number) == peer);
        let local = |group| {
            let members = state.members(group);
            match members.iter().filter(|member| is_silent(member.node)).count() {
                0 | 1 => LocalGroup::Led,
                _ => LocalGroup::Leaderless,
            }
        };
        readiness::check(&state, node(3), &BTreeMap::new(), is_silent, local).is_ok()
    };

    assert!(is_ready(&[1, 2]));
    assert!(!is_ready(&[1, 2, 4, 5]));
}

#[test]
fn a_bootstrap_is_resumed_only_with_its_own_nodes_and_in_its_first_epoch() {
    let state = three_nodes();
    let candidate = |number, member: Option<(u128, u64)>| Candidate {
        address: format!("a{number}"),
        registration: registration(number, "a"),
        level: Level::NEWEST,
        member: member.map(|(cluster, epoch)| Membership {
            cluster: ClusterId(cluster),
            epoch: Epoch::new(epoch),
            initial_state: Some(ClusterState { cluster: ClusterId(cluster), ..state.clone() }),
        }),
    };
    let resume = |first, (number, second)| {
        bootstrap::resume(&mut [candidate(number, second), candidate(1, first)])
    };
    assert_eq!(resume(None, (2, None)).unwrap(), None);
    assert_eq!(resume(Some((77, 1)), (2, None)).unwrap().as_ref(), Some(&state));
    assert_matches!(resume(None, (1, None)), Err(InitError::SameNode { .. }));
    assert_matches!(resume(Some((77, 1)), (4, None)), Err(InitError::NotAnInitialNode { .. }));
    assert_matches!(resume(Some((77, 2)), (2, None)), Err(InitError::TooLate { .. }));
    let mixed = resume(Some((77, 1)), (2, Some((78, 1))));
    assert_matches!(mixed, Err(InitError::OtherCluster { expected: ClusterId(77), .. }));
}

#[test]
fn a_node_accepts_only_an_initial_state_that_includes_it_and_displaces_no_cluster() {
    let state = three_nodes();
    let seed = |cluster| SeedInCluster { address: "s".to_owned(), cluster: ClusterId(cluster) };
    assert_eq!(bootstrap::check_offer(node(1), &state, Some(&seed(77))), Ok(()));
    assert_eq!(bootstrap::check_offer(node(1), &state, Some(&seed(78))), Err(seed(78).to_string()));
    let old = crate::cluster::ClusterState { level: Level::INITIAL, ..state.clone() };
    assert!(bootstrap::check_offer(node(1), &old, None).unwrap_err().contains("too old"));
    let error = bootstrap::check_offer(node(4), &state, None).unwrap_err();
    assert_eq!(error, "this node is not one of the initial nodes");
    let later = ClusterState { revision: Revision(2), ..state };
    let error = bootstrap::check_offer(node(1), &later, None).unwrap_err();
    assert_eq!(error, "invalid initial cluster state");
}

/// Returns reports of three nodes, in which n1 and n2 reach each other only through n3.
fn with_a_cut(state: &ClusterState) -> Reports {
    let mut reports = reports(state, &[1, 2, 3]);
    for (one, other) in [(1, 2), (2, 1)] {
        reports.get_mut(&node(one)).unwrap().relayed.insert(node(other), node(3));
    }
    reports
}

#[test]
fn the_only_relay_between_two_nodes_is_needed() {
    let state = three_nodes();
    let reports = with_a_cut(&state);
    let needed = maintenance::check(&state, node(3), &reports, &reports).unwrap_err();
    let cut = vec![registration(1, "a").name, registration(2, "b").name];
    assert_eq!((needed.partitions, needed.cut), (16, cut));
    assert_eq!(maintenance::check(&state, node(1), &reports, &reports), Ok(()));
    let at_risk = Survey { state: &state, reports: &reports, is_live: |_| true }.partitions();
    assert_eq!(at_risk.stopped_by_node, BTreeMap::from([(node(3), 16)]));
}

#[test]
fn a_node_whose_heartbeats_reach_another_node_has_a_witness() {
    let mut reports = reports(&three_nodes(), &[1, 3]);
    assert_eq!(links::witness(&reports, node(2)), None);
    reports.get_mut(&node(3)).unwrap().stats.down_but_reachable.insert(node(2));
    assert_eq!(links::witness(&reports, node(2)), Some(node(3)));
}

/// Returns the reports of three nodes that follow n1, of which some are stalled.
fn with_stalled(state: &ClusterState, stalled: &[u128]) -> Reports {
    let mut reports = reports(state, &[1, 2, 3]);
    for (id, report) in &mut reports {
        let rafts =
            report.replicas.iter_mut().map(|it| &mut it.raft).chain(&mut report.cluster_group);
        rafts.for_each(|raft| raft.leader = Some(node(1)));
        report.disk_ok = true;
        report.sickness =
            stalled.iter().any(|it| node(*it) == *id).then_some(Sickness::Stalled(Stall::Syncs));
    }
    reports
}

#[test]
fn a_stalled_node_is_no_redundancy_but_is_not_lost() {
    let state = three_nodes();
    let reports = with_stalled(&state, &[3]);
    let at_risk = Survey { state: &state, reports: &reports, is_live: |_| true }.partitions();
    assert_eq!(Vec::from_iter(at_risk.stopped_by_node.into_keys()), [node(1), node(2)]);
    let may_stop =
        |number| super::maintenance::check(&state, node(number), &reports, &reports).is_ok();
    assert_eq!([1, 2, 3].map(may_stop), [false, false, true]);
    assert!(
        super::recovery::findings(&state, &with_stalled(&state, &[2, 3])).partitions.is_empty()
    );
}

#[test]
fn a_stalled_node_exits_only_if_a_working_majority_follows_another_leader() {
    let state = three_nodes();
    let may_exit = |stalled: &[u128]| {
        super::stalled_exit::peers_serve_without(
            &state,
            node(stalled[0]),
            &with_stalled(&state, stalled),
        )
    };
    assert!(may_exit(&[3]));
    assert!(!may_exit(&[1]) && !may_exit(&[3, 2]) && !may_exit(&[3, 2, 1]));
}
