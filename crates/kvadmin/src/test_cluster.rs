//! A small healthy cluster, for unit tests.

use std::collections::BTreeMap;
use std::sync::Arc;

use kvcore::cluster::{BootstrapSpec, ClusterState, InitialNode, bootstrap_state};
use kvcore::report::{NodeReport, RaftReport, RaftRole, ReplicaReport};
use kvcore::{ClusterId, GroupId, Level};
use placement::{NodeId, NodeName, PartitionBits, ReplicationFactor, TokenPolicy, Weight, Zone};

use crate::view::View;

const BOOTSTRAP_MS: u64 = 1_700_000_000_000;
const DAY_MS: u64 = 86_400_000;

/// Returns the view of a state, a day after the bootstrap.
#[must_use]
pub fn view_of(state: ClusterState) -> View {
    View::at(Arc::new(state), BOOTSTRAP_MS + DAY_MS)
}

/// Returns the reports of the nodes that are not `down`. Each group with a majority is led by its
/// first live voter.
#[must_use]
pub fn reports(view: &View, down: &[u128]) -> BTreeMap<NodeId, NodeReport> {
    let is_live = |node: &NodeId| !down.contains(&node.as_u128());
    let raft = |group: GroupId, local: NodeId| {
        let voters: Vec<NodeId> = view.state.members(group).iter().map(|it| it.node).collect();
        let live: Vec<NodeId> = voters.iter().copied().filter(is_live).collect();
        let has_majority = live.len() > voters.len() / 2;
        let leader = live.first().copied().filter(|_| has_majority);
        let role = if leader == Some(local) { RaftRole::Leader } else { RaftRole::Follower };
        let own = view.state.members(group).iter().find(|member| member.node == local)?;
        let replica = own.replica.get();
        Some(RaftReport { role, leader, voters, replica, applied: 1, ..RaftReport::default() })
    };
    let report = |node: NodeId| {
        let partitions = view.ring.partition_bits().partitions();
        let replicas = partitions.filter_map(|partition| {
            let raft = raft(GroupId::of_partition(partition), node)?;
            Some(ReplicaReport {
                partition,
                raft,
                keys: 0,
                bytes: 0,
                millireads: 0,
                milliwrites: 0,
            })
        });
        let unreachable = down.iter().map(|it| (NodeId::from_u128(*it), "refused".to_owned()));
        NodeReport {
            replicas: replicas.collect(),
            cluster_group: raft(GroupId::CLUSTER, node),
            disk_ok: true,
            unreachable: unreachable.collect(),
            ..NodeReport::default()
        }
    };
    view.state.nodes.keys().filter(|it| is_live(it)).map(|it| (*it, report(*it))).collect()
}

/// Parses a node name.
#[must_use]
pub fn name(text: &str) -> NodeName {
    NodeName::parse(text).expect("tests use valid names")
}

/// Returns the view of a cluster with three nodes in three zones, at epoch 1.
#[must_use]
pub fn first_view() -> View {
    let initial_node = |number: u16| InitialNode {
        id: NodeId::from_u128(u128::from(number)),
        name: name(&format!("n{number}")),
        zone: Zone::parse(&format!("z{number}")).expect("the constant is valid"),
        weight: Weight::ONE,
        client_address: format!("127.0.0.1:{}", 7390 + 10 * number),
        peer_address: format!("127.0.0.1:{}", 7391 + 10 * number),
    };
    let bootstrap = BootstrapSpec {
        cluster: ClusterId(0xc1),
        initial_nodes: (1..=3).map(initial_node).collect(),
        partition_bits: PartitionBits::new(4).expect("the constant is valid"),
        replication_factor: ReplicationFactor::DEFAULT,
        vnodes_per_node: 16,
        policy: TokenPolicy::Balanced,
        now_ms: BOOTSTRAP_MS,
        level: Level::NEWEST,
    };
    view_of(bootstrap_state(&bootstrap).expect("three nodes form a cluster"))
}
