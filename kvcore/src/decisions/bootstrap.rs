//! Whether started nodes may form a cluster, and with which first state.
//!
//! Each initial node durably accepts one cluster ID, for ever; nothing is decided before. An interrupted bootstrap is
//! resumed by running it again with the same nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use placement::{
    Epoch, NodeId, NodeName, PartitionBits, Redundancy, ReplicationFactor, Ring, TokenPolicy, Zone,
};
use thiserror::Error;

use crate::cluster::{
    ClusterState, FOUNDING_REVISION, Founding, FoundingError, Registration, found,
};
use crate::ids::ClusterId;
use crate::level::Level;

/// What a cluster is founded with, beside its nodes.
#[derive(Clone, Debug)]
pub struct FoundingOptions {
    /// Number of partitions, as a power of two; fixed for the cluster's life.
    pub partition_bits: PartitionBits,
    /// Copies of each partition.
    pub replication_factor: ReplicationFactor,
    /// Tokens per unit of weight, under the `random` policy.
    pub vnodes_per_node: u32,
    /// How tokens are placed.
    pub policy: TokenPolicy,
    /// The election timeout in milliseconds; none for the default.
    pub election_timeout_ms: Option<u64>,
}

/// A node as it responded at an address.
#[derive(Clone, Debug)]
pub struct Candidate {
    /// Its peer address.
    pub address: String,
    /// What it says of itself.
    pub registration: Registration,
    /// The newest feature level that it supports.
    pub level: Level,
    /// The cluster that it has accepted, if any.
    pub member: Option<Membership>,
}

/// What a node knows of the cluster that it has accepted.
#[derive(Clone, Debug)]
pub struct Membership {
    /// The cluster.
    pub cluster: ClusterId,
    /// Its current epoch there.
    pub epoch: Epoch,
    /// Its first state; none on a node that joined later.
    pub first_state: Option<ClusterState>,
}

/// A cluster that was founded.
#[derive(Clone, Debug)]
pub struct Founded {
    /// Its id.
    pub cluster: ClusterId,
    /// Its epoch.
    pub epoch: Epoch,
    /// Its founders, in order of their names.
    pub founders: Vec<Registration>,
    /// Founders per zone. Nodes of one zone may fail together.
    pub zones: BTreeMap<Zone, usize>,
    /// What the owners' zones protect from.
    pub redundancy: Redundancy,
    /// Number of partitions, as a power of two.
    pub partition_bits: PartitionBits,
    /// How the founding began.
    pub start: FoundingStart,
}

/// How a founding began.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FoundingStart {
    /// No founder had accepted a cluster.
    Fresh,
    /// Some founders had accepted this founding before; it was completed.
    Resumed,
    /// All founders had accepted this founding before; nothing was left to do.
    Complete,
}

impl Founded {
    /// Describes the cluster that these nodes have accepted.
    #[must_use]
    pub fn of(state: &ClusterState, candidates: Vec<Candidate>, start: FoundingStart) -> Self {
        let mut founders: Vec<_> = candidates.into_iter().map(|it| it.registration).collect();
        founders.sort_by(|one, other| one.name.cmp(&other.name));
        let mut zones = BTreeMap::new();
        for founder in &founders {
            *zones.entry(founder.zone.clone()).or_insert(0) += 1;
        }
        let redundancy = Ring::new(Arc::new(state.ring.clone())).redundancy();
        let (cluster, epoch) = (state.cluster, state.epoch());
        let partition_bits = state.ring.partition_bits();
        Self { cluster, epoch, founders, zones, redundancy, partition_bits, start }
    }
}

/// A seed that belongs to a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("the seed {address} belongs to cluster {cluster}")]
pub struct SeedInCluster {
    /// Its peer address.
    pub address: String,
    /// Its cluster.
    pub cluster: ClusterId,
}

/// Why no cluster was founded.
#[derive(Debug, Error)]
pub enum InitError {
    /// A founder does not answer; nothing was changed.
    #[error("{address} is not responding: {reason}; nothing was changed")]
    Unreachable {
        /// Its peer address.
        address: String,
        /// What happened.
        reason: String,
    },
    /// Two addresses lead to the same node; nothing was changed.
    #[error("{first} and {second} are the same node; nothing was changed")]
    SameNode {
        /// One address.
        first: String,
        /// The other address.
        second: String,
    },
    /// Two founders have the same name; nothing was changed.
    #[error("{first} and {second} are both named {name}; nothing was changed")]
    NameTaken {
        /// The name.
        name: NodeName,
        /// Address of one.
        first: String,
        /// Address of the other.
        second: String,
    },
    /// A founder belongs to another cluster than another founder does, or than this founding makes.
    #[error("{address} belongs to cluster {theirs}, not to {ours}")]
    OtherCluster {
        /// Its peer address.
        address: String,
        /// Its cluster.
        theirs: ClusterId,
        /// The cluster that another founder belongs to.
        ours: ClusterId,
    },
    /// A founder is no founder of the cluster that others accepted: it has to join instead.
    #[error(
        "cluster {cluster} was bootstrapped without {node} at {address}: add the node with `kvctl \
         join`"
    )]
    NotAFounder {
        /// Its peer address.
        address: String,
        /// The node.
        node: NodeName,
        /// The cluster.
        cluster: ClusterId,
    },
    /// All of the nodes have joined an existing cluster; nothing was changed.
    #[error("cluster {cluster} is already initialised")]
    AllJoined {
        /// The cluster.
        cluster: ClusterId,
    },
    /// The cluster that some founders accepted has changed since: the rest have to join.
    #[error(
        "cluster {cluster} is already at epoch {epoch}, so {address} can no longer be an initial \
         node: add it with `kvctl join`"
    )]
    TooLate {
        /// The cluster.
        cluster: ClusterId,
        /// Its epoch.
        epoch: Epoch,
        /// Peer address of the node that has not accepted it.
        address: String,
    },
    /// The node asked belongs to a cluster that does not know the address: nobody there is called.
    #[error(
        "this node belongs to cluster {cluster}, which has no node at {address}: add that node \
         with `kvctl join`"
    )]
    Stranger {
        /// The address.
        address: String,
        /// The cluster.
        cluster: ClusterId,
    },
    /// A new cluster would take the addresses of an existing one; nothing was changed.
    #[error(
        "{0}; nothing was changed. To create a separate cluster, restart the nodes without this seed"
    )]
    Seed(SeedInCluster),
    /// A founder refused what the others accepted.
    #[error("{address} rejected cluster {cluster}: {reason}")]
    Refused {
        /// Its peer address.
        address: String,
        /// The cluster.
        cluster: ClusterId,
        /// Why.
        reason: String,
    },
    /// These nodes allow no ring; nothing was changed.
    #[error("cannot bootstrap a cluster from these nodes; nothing was changed")]
    Impossible(#[from] FoundingError),
    /// A founder stopped answering half-way; run it again with the same nodes.
    #[error(
        "{accepted} of {founders} initial nodes have accepted cluster {cluster}, but {address} is \
         not responding: {reason}; run `kvctl init` again with the same nodes"
    )]
    Interrupted {
        /// The cluster.
        cluster: ClusterId,
        /// How many have accepted.
        accepted: usize,
        /// How many there are.
        founders: usize,
        /// The one that does not answer.
        address: String,
        /// What happened.
        reason: String,
    },
}

/// Checks that a node which belongs to a cluster is asked to call only that cluster's nodes.
///
/// # Errors
/// [`InitError::Stranger`].
pub fn check_addresses(state: &ClusterState, addresses: &[String]) -> Result<(), InitError> {
    let known = || state.nodes.values().map(|node| &node.registration.peer_address);
    match addresses.iter().find(|address| known().all(|it| it != *address)) {
        Some(address) => {
            Err(InitError::Stranger { address: address.clone(), cluster: state.cluster })
        }
        None => Ok(()),
    }
}

/// Sorts the candidates into the order in which they are asked to accept, and returns the first state that some of
/// them have accepted already. The order is the same everywhere, so that of two concurrent bootstraps one stops at its
/// first step.
///
/// # Errors
/// [`InitError`] if these nodes cannot all share one first state.
pub fn resume(candidates: &mut [Candidate]) -> Result<Option<ClusterState>, InitError> {
    check_distinct(candidates)?;
    candidates.sort_by_key(|candidate| candidate.registration.id);
    let members = || candidates.iter().filter_map(|it| Some((&it.address, it.member.as_ref()?)));
    let Some((_, any)) = members().next() else { return Ok(None) };
    let first = members().find_map(|(_, member)| member.first_state.as_ref());
    let cluster = first.map_or(any.cluster, |first| first.cluster);
    if let Some((address, other)) = members().find(|(_, member)| member.cluster != cluster) {
        return Err(InitError::OtherCluster {
            address: address.clone(),
            theirs: other.cluster,
            ours: cluster,
        });
    }
    let epoch = members().map(|(_, member)| member.epoch).max().unwrap_or_default();
    for empty in candidates.iter().filter(|it| it.member.is_none()) {
        let address = empty.address.clone();
        let Some(first) = first.filter(|it| it.nodes.contains_key(&empty.registration.id)) else {
            let node = empty.registration.name.clone();
            return Err(InitError::NotAFounder { address, node, cluster });
        };
        // Who is an initial node follows from the first ring only.
        if epoch > first.epoch() {
            return Err(InitError::TooLate { cluster, epoch, address });
        }
    }
    first.cloned().map(Some).ok_or(InitError::AllJoined { cluster })
}

/// The first state of a new cluster of empty nodes. `seed` is one of their seeds that belongs to a cluster.
///
/// # Errors
/// [`InitError`] if there is such a seed, or the nodes allow no ring.
pub fn first_state(
    candidates: &[Candidate],
    options: &FoundingOptions,
    seed: Option<SeedInCluster>,
    (cluster, now_ms): (ClusterId, u64),
) -> Result<ClusterState, InitError> {
    if let Some(seed) = seed {
        return Err(InitError::Seed(seed));
    }
    let outdated = candidates.iter().find(|it| it.level < Level::CONFIGURABLE_ELECTION_TIMEOUT);
    if let Some(outdated) = outdated.filter(|_| options.election_timeout_ms.is_some()) {
        return Err(InitError::Refused {
            address: outdated.address.clone(),
            cluster,
            reason: "its version cannot set the election timeout: upgrade it".to_owned(),
        });
    }
    let mut state = found(&Founding {
        cluster,
        founders: candidates.iter().map(|it| it.registration.clone()).collect(),
        partition_bits: options.partition_bits,
        replication_factor: options.replication_factor,
        vnodes_per_node: options.vnodes_per_node,
        policy: options.policy,
        now_ms,
        level: candidates.iter().map(|it| it.level).min().unwrap_or_default(),
    })?;
    state.settings.election_timeout_ms = options.election_timeout_ms;
    state.settings.redis_databases = state.level >= Level::REDIS_DATABASES;
    Ok(state)
}

/// Checks that a node may accept a first state. The node that runs the bootstrap knows only its own seeds, so each
/// checks whether one of its own belongs to another cluster.
///
/// # Errors
/// The reason why it may not.
pub fn check_offer(
    node: NodeId,
    state: &ClusterState,
    seed: Option<&SeedInCluster>,
) -> Result<(), String> {
    if !state.nodes.contains_key(&node) {
        return Err("this node is not one of the initial nodes".to_owned());
    }
    if state.revision != FOUNDING_REVISION {
        return Err("invalid initial cluster state".to_owned());
    }
    seed.filter(|seed| seed.cluster != state.cluster).map_or(Ok(()), |seed| Err(seed.to_string()))
}

fn check_distinct(candidates: &[Candidate]) -> Result<(), InitError> {
    for (place, one) in candidates.iter().enumerate() {
        for other in &candidates[..place] {
            let (first, second) = (other.address.clone(), one.address.clone());
            let (a, b) = (&other.registration, &one.registration);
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
