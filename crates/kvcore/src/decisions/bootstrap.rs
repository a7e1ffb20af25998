//! Decides whether a set of started nodes may form a cluster, and with which initial state.
//!
//! Each initial node durably accepts one cluster ID, and never changes it. Nothing is decided
//! before that. To resume an interrupted bootstrap, run it again with the same nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use placement::{
    Epoch, NodeId, NodeName, PartitionBits, Redundancy, ReplicationFactor, Ring, TokenPolicy, Zone,
};
use thiserror::Error;

use crate::cluster::{
    BOOTSTRAP_REVISION, BootstrapError, BootstrapSpec, ClusterState, Registration, bootstrap_state,
};
use crate::ids::ClusterId;
use crate::level::Level;

/// The parameters of a new cluster, other than its nodes.
#[derive(Clone, Debug)]
pub struct BootstrapOptions {
    /// The number of partitions, as a power of two. It is fixed for the life of the cluster.
    pub partition_bits: PartitionBits,
    pub replication_factor: ReplicationFactor,
    /// Tokens per unit of weight, under the `random` policy.
    pub vnodes_per_node: u32,
    pub policy: TokenPolicy,
    /// `None` means the default.
    pub election_timeout_ms: Option<u64>,
    /// Whether the cluster rejects clients until it is reopened.
    pub is_filling: bool,
}

/// A prospective initial node, as it described itself when queried.
#[derive(Clone, Debug)]
pub struct Candidate {
    /// The node's peer address.
    pub address: String,
    pub registration: Registration,
    /// The newest feature level that the node supports.
    pub level: Level,
    /// The cluster that the node has accepted, if any.
    pub member: Option<Membership>,
}

/// A node's record of the cluster that it has accepted.
#[derive(Clone, Debug)]
pub struct Membership {
    pub cluster: ClusterId,
    /// The epoch of the node's current view.
    pub epoch: Epoch,
    /// The cluster's initial state, or `None` on a node that joined later.
    pub initial_state: Option<ClusterState>,
}

/// The description of a bootstrapped cluster.
#[derive(Clone, Debug)]
pub struct BootstrapSummary {
    pub cluster: ClusterId,
    pub epoch: Epoch,
    /// Sorted by name.
    pub initial_nodes: Vec<Registration>,
    /// The number of initial nodes per zone. Nodes in one zone may fail together.
    pub zones: BTreeMap<Zone, usize>,
    /// The failures that the placement across zones tolerates.
    pub redundancy: Redundancy,
    /// The number of partitions, as a power of two.
    pub partition_bits: PartitionBits,
    pub start: BootstrapStart,
}

/// The state in which a bootstrap found its nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BootstrapStart {
    /// No initial node had accepted a cluster.
    Fresh,
    /// Some initial nodes had already accepted this cluster, and the bootstrap was completed.
    Resumed,
    /// All initial nodes had already accepted this cluster, so there was nothing to do.
    Complete,
}

impl BootstrapSummary {
    /// Describes the cluster that these nodes have accepted.
    #[must_use]
    pub fn of(state: &ClusterState, candidates: Vec<Candidate>, start: BootstrapStart) -> Self {
        let mut initial_nodes: Vec<_> = candidates.into_iter().map(|it| it.registration).collect();
        initial_nodes.sort_by(|one, other| one.name.cmp(&other.name));
        let mut zones = BTreeMap::new();
        for node in &initial_nodes {
            *zones.entry(node.zone.clone()).or_insert(0) += 1;
        }
        let redundancy = Ring::new(Arc::new(state.ring.clone())).redundancy();
        let cluster = state.cluster;
        let epoch = state.epoch();
        let partition_bits = state.ring.partition_bits();
        Self { cluster, epoch, initial_nodes, zones, redundancy, partition_bits, start }
    }
}

/// A seed that already belongs to a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("the seed {address} belongs to cluster {cluster}")]
pub struct SeedInCluster {
    /// The seed's peer address.
    pub address: String,
    pub cluster: ClusterId,
}

/// The reason why a bootstrap failed. All addresses are peer addresses.
#[derive(Debug, Error)]
pub enum InitError {
    #[error("{address} is not responding: {reason}; nothing was changed")]
    Unreachable { address: String, reason: String },
    #[error("{first} and {second} are the same node; nothing was changed")]
    SameNode { first: String, second: String },
    #[error("{first} and {second} are both named {name}; nothing was changed")]
    NameTaken {
        name: NodeName,
        /// The address of the first node.
        first: String,
        /// The address of the second node.
        second: String,
    },
    /// An initial node belongs to a different cluster than another initial node, or than the
    /// cluster being bootstrapped.
    #[error("{address} belongs to cluster {actual}, not to {expected}")]
    OtherCluster {
        address: String,
        /// The cluster of the node at `address`.
        actual: ClusterId,
        /// The cluster that another initial node belongs to.
        expected: ClusterId,
    },
    /// A node is not an initial node of the cluster that the others accepted, so it has to join
    /// instead.
    #[error(
        "cluster {cluster} was bootstrapped without {node} at {address}: add the node with `kvctl \
         join`"
    )]
    NotAnInitialNode { address: String, node: NodeName, cluster: ClusterId },
    /// All of the nodes have joined an existing cluster. Nothing was changed.
    #[error("cluster {cluster} is already initialised")]
    AllJoined { cluster: ClusterId },
    /// The cluster that some initial nodes accepted has changed its ring since, so the remaining
    /// nodes have to join.
    #[error(
        "cluster {cluster} is already at epoch {epoch}, so {address} can no longer be an initial \
         node: add it with `kvctl join`"
    )]
    TooLate {
        cluster: ClusterId,
        epoch: Epoch,
        /// The address of the node that has not accepted the cluster.
        address: String,
    },
    /// The node that runs the bootstrap belongs to a cluster that has no node at this address. The
    /// address is not contacted.
    #[error(
        "this node belongs to cluster {cluster}, which has no node at {address}: add that node \
         with `kvctl join`"
    )]
    UnknownAddress { address: String, cluster: ClusterId },
    /// The new cluster would take over the addresses of an existing cluster.
    #[error(
        "{0}; nothing was changed. To create a separate cluster, restart the nodes without this seed"
    )]
    Seed(SeedInCluster),
    /// An initial node rejected the cluster.
    #[error("{address} rejected cluster {cluster}: {reason}")]
    Rejected { address: String, cluster: ClusterId, reason: String },
    /// No valid ring can be built from these nodes.
    #[error("cannot bootstrap a cluster from these nodes; nothing was changed")]
    InvalidRing(#[from] BootstrapError),
    /// An initial node stopped responding during the bootstrap.
    #[error(
        "{accepted} of {initial_nodes} initial nodes have accepted cluster {cluster}, but {address} is \
         not responding: {reason}; run `kvctl init` again with the same nodes"
    )]
    Interrupted {
        cluster: ClusterId,
        /// The number of nodes that have accepted the cluster.
        accepted: usize,
        /// The total number of initial nodes.
        initial_nodes: usize,
        /// The address of the node that is not responding.
        address: String,
        reason: String,
    },
}

/// Checks that all `addresses` belong to the node's own cluster, so that a member never contacts
/// unknown hosts for a bootstrap.
///
/// # Errors
/// Returns [`InitError::UnknownAddress`] otherwise.
pub fn check_addresses(state: &ClusterState, addresses: &[String]) -> Result<(), InitError> {
    let known = || state.nodes.values().map(|node| &node.registration.peer_address);
    match addresses.iter().find(|address| known().all(|it| it != *address)) {
        Some(address) => {
            Err(InitError::UnknownAddress { address: address.clone(), cluster: state.cluster })
        }
        None => Ok(()),
    }
}

/// Sorts the candidates into the order in which they are offered the cluster, and returns the
/// initial state if some of them have already accepted one. Every node uses the same order, so one
/// of two concurrent bootstraps fails at its first step.
///
/// # Errors
/// Returns [`InitError`] if these nodes cannot all share one initial state.
pub fn resume(candidates: &mut [Candidate]) -> Result<Option<ClusterState>, InitError> {
    check_distinct(candidates)?;
    candidates.sort_by_key(|candidate| candidate.registration.id);
    let members = || candidates.iter().filter_map(|it| Some((&it.address, it.member.as_ref()?)));
    let Some((_, any)) = members().next() else { return Ok(None) };
    let first = members().find_map(|(_, member)| member.initial_state.as_ref());
    let cluster = first.map_or(any.cluster, |first| first.cluster);
    if let Some((address, other)) = members().find(|(_, member)| member.cluster != cluster) {
        return Err(InitError::OtherCluster {
            address: address.clone(),
            actual: other.cluster,
            expected: cluster,
        });
    }
    let epoch = members().map(|(_, member)| member.epoch).max().unwrap_or_default();
    for empty in candidates.iter().filter(|it| it.member.is_none()) {
        let address = empty.address.clone();
        let Some(first) = first.filter(|it| it.nodes.contains_key(&empty.registration.id)) else {
            let node = empty.registration.name.clone();
            return Err(InitError::NotAnInitialNode { address, node, cluster });
        };
        // Only the first ring determines the initial nodes.
        if epoch > first.epoch() {
            return Err(InitError::TooLate { cluster, epoch, address });
        }
    }
    first.cloned().map(Some).ok_or(InitError::AllJoined { cluster })
}

/// Builds the initial state of a new cluster of empty nodes. `seed` is one of their seeds that
/// already belongs to a cluster, if any does.
///
/// # Errors
/// Returns [`InitError`] if there is such a seed, if a node is too old for the options, or if no
/// valid ring can be built.
pub fn initial_state(
    candidates: &[Candidate],
    options: &BootstrapOptions,
    seed: Option<SeedInCluster>,
    (cluster, now_ms): (ClusterId, u64),
) -> Result<ClusterState, InitError> {
    if let Some(seed) = seed {
        return Err(InitError::Seed(seed));
    }

    let outdated = candidates.iter().find(|it| it.level < Level::CLOSURES);
    if let Some(outdated) = outdated.filter(|_| options.is_filling) {
        return Err(InitError::Rejected {
            address: outdated.address.clone(),
            cluster,
            reason: "its version cannot create a filling cluster: upgrade it".to_owned(),
        });
    }

    let mut state = bootstrap_state(&BootstrapSpec {
        cluster,
        initial_nodes: candidates.iter().map(|it| it.registration.clone()).collect(),
        partition_bits: options.partition_bits,
        replication_factor: options.replication_factor,
        vnodes_per_node: options.vnodes_per_node,
        policy: options.policy,
        now_ms,
        level: candidates.iter().map(|it| it.level).min().unwrap_or(Level::FLOOR),
    })?;
    state.settings.election_timeout_ms = options.election_timeout_ms;
    state.settings.starts_filling = options.is_filling;
    state.settings.redis_databases = true;
    Ok(state)
}

/// Checks that a node may accept an initial state. The node that runs the bootstrap knows only its
/// own seeds, so each node checks whether one of its own seeds belongs to another cluster.
pub fn check_offer(
    node: NodeId,
    state: &ClusterState,
    seed: Option<&SeedInCluster>,
) -> Result<(), String> {
    if !state.nodes.contains_key(&node) {
        return Err("this node is not one of the initial nodes".to_owned());
    }
    if state.revision != BOOTSTRAP_REVISION {
        return Err("invalid initial cluster state".to_owned());
    }
    if state.level < Level::FLOOR {
        return Err(format!("feature level {} is too old: upgrade all initial nodes", state.level));
    }
    seed.filter(|seed| seed.cluster != state.cluster).map_or(Ok(()), |seed| Err(seed.to_string()))
}

fn check_distinct(candidates: &[Candidate]) -> Result<(), InitError> {
    for (index, one) in candidates.iter().enumerate() {
        for other in &candidates[..index] {
            let first = other.address.clone();
            let second = one.address.clone();
            let a = &other.registration;
            let b = &one.registration;
            if a.id == b.id {
                return Err(InitError::SameNode { first, second });
            }
            if a.name == b.name {
                return Err(InitError::NameTaken { name: a.name.clone(), first, second });
            }
        }
    }
    Ok(())
}
