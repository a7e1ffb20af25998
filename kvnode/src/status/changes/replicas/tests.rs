//! Tests of the log lines for replica changes.

use kvcore::configuration::{Configuration, Member};
use kvcore::partition::PartitionState;
use kvcore::storage::Comparison;
use kvcore::{ReplicaId, Term};
use placement::PartitionId;

use super::*;

const HERE: u128 = 1;

fn id(number: u128) -> NodeId {
    NodeId::from_u128(number)
}

fn name(node: NodeId) -> String {
    format!("n{}", node.as_u128())
}

/// Returns the local replica of a partition that has voters on these nodes.
fn replica(partition: u32, leader: Option<u128>, voters: &[u128]) -> GroupSummary {
    let members = voters.iter().map(|number| Member {
        replica: ReplicaId(u64::try_from(*number).unwrap()),
        node: id(*number),
    });
    let role = if leader == Some(HERE) { Role::Leader } else { Role::Follower };
    GroupSummary {
        last_term: Term(1),
        group: GroupId::of_partition(PartitionId::new(partition)),
        replica: ReplicaId(1),
        role,
        leader: leader.map(id),
        term: Term(2),
        commit: LogIndex(1),
        applied: LogIndex(1),
        first: LogIndex(1),
        last: LogIndex(1),
        log_bytes: 0,
        generation: Generation(1),
        configuration: Configuration::of_voters(&members.collect::<Vec<_>>()),
        state: PartitionState::default(),
        compared: Comparison::default(),
        difference: None,
        is_set_aside: false,
        is_damaged: false,
        unreadable: Vec::new(),
        is_log_in_doubt: false,
        needs_snapshot: None,
        is_disputed: false,
        stalled_on: None,
        outpaced: Vec::new(),
        expiry_lag: Default::default(),
    }
}

fn led_by(leader: Option<u128>) -> Vec<GroupSummary> {
    (0..85).map(|partition| replica(partition, leader, &[1, 2, 3])).collect()
}

/// Simulates one poll per second.
struct Poller {
    replicas: Replicas,
    at: Instant,
}

impl Poller {
    fn new(initial: Vec<GroupSummary>) -> Self {
        Self { replicas: Replicas::new(initial), at: Instant::now() }
    }

    fn poll(&mut self, now: &[GroupSummary]) -> Vec<String> {
        self.at += Duration::from_secs(1);
        let lines = self.replicas.poll(Arc::new(now.to_vec()), self.at, name);
        lines.iter().map(ToString::to_string).collect()
    }
}

const NOTHING: [&str; 0] = [];

#[test]
fn leaderships_won_from_a_dead_node_are_logged_in_one_line() {
    let mut poller = Poller::new(led_by(Some(3)));
    assert_eq!(poller.poll(&led_by(None)), NOTHING);
    let mut half = led_by(None);
    half[..40].clone_from_slice(&led_by(Some(HERE))[..40]);
    assert_eq!(poller.poll(&half), NOTHING, "more may follow");
    assert_eq!(poller.poll(&led_by(Some(HERE))), NOTHING);
    assert_eq!(poller.poll(&led_by(Some(HERE))), ["INFO won 85 leaderships from n3"]);
    for _ in 0..100 {
        assert_eq!(poller.poll(&led_by(Some(HERE))), NOTHING);
    }
    assert_eq!(poller.poll(&led_by(Some(3))), NOTHING);
    assert_eq!(poller.poll(&led_by(Some(3))), ["INFO lost 85 leaderships to n3"]);
}

#[test]
fn a_single_leadership_is_logged_with_its_partition() {
    let mut poller = Poller::new(vec![replica(17, Some(2), &[1, 2, 3])]);
    let won = [replica(17, Some(HERE), &[1, 2, 3])];
    poller.poll(&won);
    assert_eq!(poller.poll(&won), ["INFO won the leadership from n2 partition=17"]);
}

#[test]
fn continuous_changes_are_still_logged() {
    let mut poller = Poller::new(led_by(Some(2)));
    let mut now = led_by(Some(2));
    let lines = (0..20).flat_map(|partition| {
        now[partition] = replica(u32::try_from(partition).unwrap(), Some(HERE), &[1, 2, 3]);
        poller.poll(&now)
    });
    assert_eq!(lines.collect::<Vec<_>>().len(), 3);
}

#[test]
fn the_leader_logs_new_voters() {
    let mut poller =
        Poller::new(vec![replica(4, Some(HERE), &[1, 2, 3]), replica(5, Some(2), &[1, 2, 3])]);
    let now = [replica(4, Some(HERE), &[1, 2, 4]), replica(5, Some(2), &[1, 2, 4])];
    poller.poll(&now);
    assert_eq!(poller.poll(&now), ["INFO configuration changed: voters n1, n2, n4 partition=4"]);
}

#[test]
fn snapshots_are_counted_once_installed() {
    let mut poller = Poller::new(Vec::new());
    let waiting = GroupSummary { applied: LogIndex(0), ..replica(4, Some(2), &[1, 2, 3]) };
    let installed = GroupSummary { generation: Generation(2), ..replica(5, Some(2), &[1, 2, 3]) };
    let now = [waiting, installed.clone()];
    poller.poll(&now);
    assert_eq!(poller.poll(&now), ["INFO installed 1 snapshot partition=5"]);
    let both = [GroupSummary { group: now[0].group, ..installed }, now[1].clone()];
    poller.poll(&both);
    assert_eq!(poller.poll(&both), ["INFO installed 1 snapshot partition=4"]);
}

#[test]
fn leaderless_partitions_are_logged_when_elections_do_not_succeed() {
    let mut poller = Poller::new(led_by(Some(2)));
    for _ in 0..5 {
        assert_eq!(poller.poll(&led_by(None)), NOTHING);
    }
    assert_eq!(
        poller.poll(&led_by(None)),
        ["WARN 85 partitions with a voter on this node have no leader: a majority of the \
            replicas is required"]
    );
    for _ in 0..100 {
        assert_eq!(poller.poll(&led_by(None)), NOTHING);
    }
    assert_eq!(
        poller.poll(&led_by(Some(2))),
        ["INFO all partitions on this node have a leader again"]
    );
}
