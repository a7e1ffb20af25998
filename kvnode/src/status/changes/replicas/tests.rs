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
        is_disputed: false,
    }
}

fn led_by(leader: Option<u128>) -> Vec<GroupSummary> {
    (0..85).map(|partition| replica(partition, leader, &[1, 2, 3])).collect()
}

/// Simulates one poll per second.
struct Looks {
    replicas: Replicas,
    at: Instant,
}

impl Looks {
    fn new(at_first: Vec<GroupSummary>) -> Self {
        Self { replicas: Replicas::new(at_first), at: Instant::now() }
    }

    fn look(&mut self, now: &[GroupSummary]) -> Vec<String> {
        self.at += Duration::from_secs(1);
        let lines = self.replicas.look(Arc::new(now.to_vec()), self.at, name);
        lines.iter().map(ToString::to_string).collect()
    }
}

const NOTHING: [&str; 0] = [];

#[test]
fn the_leaderships_of_a_dead_node_are_one_line_that_names_it() {
    let mut looks = Looks::new(led_by(Some(3)));
    assert_eq!(looks.look(&led_by(None)), NOTHING);
    let mut half = led_by(None);
    half[..40].clone_from_slice(&led_by(Some(HERE))[..40]);
    assert_eq!(looks.look(&half), NOTHING, "more may follow");
    assert_eq!(looks.look(&led_by(Some(HERE))), NOTHING);
    assert_eq!(looks.look(&led_by(Some(HERE))), ["INFO won 85 leaderships from n3"]);
    for _ in 0..100 {
        assert_eq!(looks.look(&led_by(Some(HERE))), NOTHING);
    }
    assert_eq!(looks.look(&led_by(Some(3))), NOTHING);
    assert_eq!(looks.look(&led_by(Some(3))), ["INFO lost 85 leaderships to n3"]);
}

#[test]
fn one_leadership_is_told_with_its_partition() {
    let mut looks = Looks::new(vec![replica(17, Some(2), &[1, 2, 3])]);
    let won = [replica(17, Some(HERE), &[1, 2, 3])];
    looks.look(&won);
    assert_eq!(looks.look(&won), ["INFO won the leadership from n2 partition=17"]);
}

#[test]
fn changes_that_do_not_end_are_told_all_the_same() {
    let mut looks = Looks::new(led_by(Some(2)));
    let mut now = led_by(Some(2));
    let told = (0..20).flat_map(|partition| {
        now[partition] = replica(u32::try_from(partition).unwrap(), Some(HERE), &[1, 2, 3]);
        looks.look(&now)
    });
    assert_eq!(told.collect::<Vec<_>>().len(), 3);
}

#[test]
fn the_leader_tells_of_new_voters() {
    let mut looks =
        Looks::new(vec![replica(4, Some(HERE), &[1, 2, 3]), replica(5, Some(2), &[1, 2, 3])]);
    let now = [replica(4, Some(HERE), &[1, 2, 4]), replica(5, Some(2), &[1, 2, 4])];
    looks.look(&now);
    assert_eq!(looks.look(&now), ["INFO configuration changed: voters n1, n2, n4 partition=4"]);
}

#[test]
fn copies_are_counted_when_their_data_is_there() {
    let mut looks = Looks::new(Vec::new());
    let waits = GroupSummary { applied: LogIndex(0), ..replica(4, Some(2), &[1, 2, 3]) };
    let copied = GroupSummary { generation: Generation(2), ..replica(5, Some(2), &[1, 2, 3]) };
    let now = [waits, copied.clone()];
    looks.look(&now);
    assert_eq!(looks.look(&now), ["INFO installed 1 snapshot partition=5"]);
    let both = [GroupSummary { group: now[0].group, ..copied }, now[1].clone()];
    looks.look(&both);
    assert_eq!(looks.look(&both), ["INFO installed 1 snapshot partition=4"]);
}

#[test]
fn partitions_without_a_leader_are_told_when_no_election_helps() {
    let mut looks = Looks::new(led_by(Some(2)));
    for _ in 0..5 {
        assert_eq!(looks.look(&led_by(None)), NOTHING);
    }
    assert_eq!(
        looks.look(&led_by(None)),
        ["WARN 85 partitions with a voter on this node have no leader: a majority of the \
            replicas is required"]
    );
    for _ in 0..100 {
        assert_eq!(looks.look(&led_by(None)), NOTHING);
    }
    assert_eq!(
        looks.look(&led_by(Some(2))),
        ["INFO all partitions on this node have a leader again"]
    );
}
