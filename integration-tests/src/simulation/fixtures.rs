//! Fixtures: node identities, the initial cluster state, and the keys that clients use.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kvcore::cluster::{ClusterSettings, ClusterState, Registration};
use kvcore::decisions::bootstrap::{self, BootstrapOptions, Candidate};
use kvcore::partition::Command;
use kvcore::routing::writes::{Encoding, WriteRequest};
use kvcore::{ClusterId, GroupId, Level, ReplicaId};
use placement::{
    NodeId, NodeName, PartitionBits, PartitionId, ReplicationFactor, TokenPolicy, Weight, Zone,
};

use super::node::EPOCH_MS;
use super::profile::Setup;
use super::wall_clocks::ring_age_ms;

/// Makes a key so long that its idempotency records are stored under its hash.
const LONG_SUFFIX: &str = "/a-suffix-that-is-longer-than-a-hash";

/// Encodes a client's write as a node does. The feature level matters only for an admin.
pub(super) fn encode(request: WriteRequest) -> Command {
    match request.encode(Level::NEWEST) {
        Encoding::Command(command) => command,
        Encoding::Transaction(transaction) => unreachable!("{transaction:?} is no command"),
    }
}

/// A key that clients use.
#[derive(Clone, Debug)]
pub struct Key {
    pub bytes: Bytes,
    pub partition: PartitionId,
    /// Whether it is the tag of a [journal](crate::checker::journal).
    pub is_journal: bool,
}

/// Returns a node's identity, which changes each time its disk is wiped.
pub fn node_id(number: usize, wipes: u64) -> NodeId {
    NodeId::from_u128(1 + number as u128 + (u128::from(wipes) << 64))
}

/// Returns the registration of a node with the given identity.
pub fn registration(number: usize, id: NodeId, setup: &Setup) -> Registration {
    let wipes = id.as_u128() >> 64;
    let keeps_name = wipes == 0 || setup.has_rejoins;
    let name = if keeps_name { format!("n{number}") } else { format!("n{number}-{wipes}") };
    let zone = number % setup.zones;
    Registration {
        id,
        name: NodeName::parse(&name).expect("a legal name"),
        zone: Zone::parse(&format!("z{zone}")).expect("a legal zone"),
        weight: Weight::new(1).expect("a legal weight"),
        client_address: format!("n{number}:7400"),
        peer_address: format!("n{number}:7401"),
    }
}

/// Returns the cluster state that the initial nodes bootstrap with.
pub fn bootstrap_cluster(setup: &Setup) -> Arc<ClusterState> {
    let candidate = |number| {
        let registration = registration(number, node_id(number, 0), setup);
        Candidate {
            address: registration.peer_address.clone(),
            registration,
            level: setup.level.or_floor(),
            member: None,
        }
    };
    let mut candidates: Vec<Candidate> = (0..setup.initial_nodes).map(candidate).collect();
    let accepted = bootstrap::resume(&mut candidates).expect("the nodes are distinct");
    // A run is rarely long enough to raise the factor and then lower it.
    let factor = if setup.has_policy_plans && setup.keys.is_multiple_of(2) { 5 } else { 3 };
    let options = BootstrapOptions {
        partition_bits: PartitionBits::new(setup.partition_bits).expect("few partitions"),
        replication_factor: ReplicationFactor::new(setup.factor.unwrap_or(factor))
            .expect("it is in range"),
        vnodes_per_node: 4,
        policy: TokenPolicy::Balanced,
        election_timeout_ms: None,
        is_filling: false,
    };
    let created_ms = EPOCH_MS - ring_age_ms(setup);
    let state = accepted.map_or_else(
        || bootstrap::initial_state(&candidates, &options, None, (ClusterId(7), created_ms)),
        Ok,
    );
    let mut state = state.expect("empty nodes can form a cluster");

    if setup.level < Level::FLOOR {
        // No running node bootstraps such a cluster. These settings are valid at every level.
        state.level = setup.level;
        state.settings = ClusterSettings::new(options.policy, options.vnodes_per_node);
    }
    state.settings.read_leases = setup.has_leases && state.level >= Level::CONFIRMED_READS;

    // A new cluster would wait a whole interval for its first scheduled scrub.
    state.epochs[0].activated_at_ms = 0;
    Arc::new(state)
}

/// Returns `count` keys and one journal tag, each in the partition that its hash selects.
pub fn keys(count: usize, bits: u8) -> Vec<Key> {
    let bits = PartitionBits::new(bits).expect("few partitions");
    let key = |name: String, is_journal| {
        let partition = bits.partition_of(placement::key_hash(name.as_bytes()));
        Key { bytes: Bytes::from(name), partition, is_journal }
    };
    let journal = key("{journal}".to_owned(), true);
    let names = (0..count).map(|number| key_name("key", number));
    names.map(|name| key(name, false)).chain([journal]).collect()
}

/// Every second name is long.
fn key_name(prefix: &str, number: usize) -> String {
    let suffix = if number.is_multiple_of(2) { "" } else { LONG_SUFFIX };
    format!("{prefix}-{number}{suffix}")
}

/// Returns the partition of a key.
pub fn partition_of(state: &ClusterState, key: &[u8]) -> PartitionId {
    state.ring.partition_bits().partition_of(placement::key_hash(key))
}

/// Returns the keys of the transactional workload: two in each of the first four partitions.
pub fn transaction_keys(state: &ClusterState) -> BTreeMap<Bytes, PartitionId> {
    let keys_of = |partition: PartitionId| {
        let names = (0..).map(|number| Bytes::from(key_name("txn", number)));
        let names = names.filter(move |name| partition_of(state, name) == partition);
        names.take(2).map(move |name| (name, partition))
    };
    state.ring.partition_bits().partitions().take(4).flat_map(keys_of).collect()
}

/// Returns all replicas that a cluster state refers to, in any role.
pub fn allocated_replicas(
    state: &ClusterState,
) -> impl Iterator<Item = (GroupId, ReplicaId, NodeId)> + '_ {
    let members = state
        .groups()
        .flat_map(|group| state.members(group).iter().map(move |it| (group, it.replica, it.node)));
    let moving = state.plans.iter().flat_map(|plan| &plan.moves).flat_map(|moved| {
        let group = GroupId::of_partition(moved.partition);
        let named = [moved.gain, moved.lose, moved.residue].into_iter().flatten();
        named.map(move |member| (group, member.replica, member.node))
    });
    let former = state.group0_former.iter();
    let former = former.map(|member| (GroupId::CLUSTER, member.replica, member.node));
    members.chain(moving).chain(former)
}
