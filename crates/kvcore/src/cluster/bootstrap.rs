//! Builds a new cluster's initial state from its initial nodes.

use std::collections::{BTreeMap, BTreeSet};

use migration::PlanId;
use placement::{
    NodeId, NodeSpec, NodeState, PartitionBits, PlacementError, ReplicationFactor, Ring,
    RingSnapshot, SnapshotError, SnapshotParts, TokenPolicy, Topology, Zone,
};
use thiserror::Error;

use super::access_edits::CopiedAccess;
use super::access_tokens::AccessTokens;
use super::idempotent::RecentOutcomes;
use super::settings::ClusterSettings;
use super::state::{ClusterState, EpochRecord, Health, NodeRecord, Registration};
use super::voters::group0_nodes;
use crate::configuration::Member;
use crate::ids::{ClusterId, ReplicaId, Revision};
use crate::level::Level;

/// The revision of the initial state, which is the index at which group 0's log begins.
pub const BOOTSTRAP_REVISION: Revision = Revision(1);

/// A node that takes part in the bootstrap.
pub type InitialNode = Registration;

/// The parameters of a new cluster.
#[derive(Clone, Debug)]
pub struct BootstrapSpec {
    pub cluster: ClusterId,
    pub initial_nodes: Vec<InitialNode>,
    /// The number of partitions, as a power of two.
    pub partition_bits: PartitionBits,
    pub replication_factor: ReplicationFactor,
    /// Tokens per unit of weight.
    pub vnodes_per_node: u32,
    pub policy: TokenPolicy,
    /// The current time, in Unix milliseconds.
    pub now_ms: u64,
    /// The highest feature level that all initial nodes support.
    pub level: Level,
}

/// The reason why a cluster cannot be bootstrapped.
#[derive(Debug, Error)]
pub enum BootstrapError {
    #[error("a cluster needs at least one node")]
    NoInitialNodes,
    #[error("cannot build a ring from these nodes")]
    Placement(#[from] PlacementError),
    #[error("the first ring cannot be published")]
    Snapshot(#[from] SnapshotError),
}

/// Builds the initial state of a cluster. The result is deterministic.
///
/// # Errors
/// Returns [`BootstrapError`] if no valid ring can be built from the initial nodes.
pub fn bootstrap_state(bootstrap: &BootstrapSpec) -> Result<ClusterState, BootstrapError> {
    if bootstrap.initial_nodes.is_empty() {
        return Err(BootstrapError::NoInitialNodes);
    }
    let specs = bootstrap.initial_nodes.iter().map(|node| NodeSpec {
        id: node.id,
        name: node.name.clone(),
        zone: node.zone.clone(),
        weight: node.weight,
        state: NodeState::Active,
    });
    let topology = Topology::new(specs.collect())?;
    let tokens = placement::allocate(
        &topology,
        bootstrap.partition_bits,
        bootstrap.replication_factor,
        bootstrap.vnodes_per_node,
        None,
        bootstrap.policy,
    )?;
    let parts = SnapshotParts {
        partition_bits: bootstrap.partition_bits,
        replication_factor: bootstrap.replication_factor,
        topology,
        tokens,
        activated_at_ms: bootstrap.now_ms,
    };
    let ring = RingSnapshot::publish(parts, None)?;

    let mut settings = ClusterSettings::new(bootstrap.policy, bootstrap.vnodes_per_node);
    settings.transfer = super::TransferLimits::PACED;
    let mut next_replica = 1;
    let mut member = |node| {
        let replica = ReplicaId(next_replica);
        next_replica += 1;
        Member { replica, node }
    };
    let group0 = group0_nodes(
        &nodes_and_zones(&bootstrap.initial_nodes),
        &[],
        &[].into(),
        settings.group0_voters(),
    )
    .into_iter()
    .map(&mut member)
    .collect();
    let table = Ring::new(std::sync::Arc::new(ring.clone()));
    let replicas = bootstrap
        .partition_bits
        .partitions()
        .map(|partition| table.owner_ids(partition).map(&mut member).collect())
        .collect();
    let nodes: BTreeMap<_, _> = bootstrap
        .initial_nodes
        .iter()
        .map(|node| {
            let record = NodeRecord { registration: node.clone(), health: Health::Up };
            (node.id, record)
        })
        .collect();
    Ok(ClusterState {
        cluster: bootstrap.cluster,
        revision: BOOTSTRAP_REVISION,
        epochs: vec![EpochRecord {
            epoch: ring.epoch(),
            checksum: ring.checksum(),
            activated_at_ms: ring.activated_at_ms(),
        }],
        ring,
        nodes,
        directory_revision: 1,
        replicas,
        group0,
        group0_former: Vec::new(),
        next_replica: ReplicaId(next_replica),
        settings,
        draft: Vec::new(),
        plans: Vec::new(),
        next_plan: PlanId(1),
        departed: BTreeMap::new(),
        level: bootstrap.level,
        maintenance: BTreeSet::new(),
        recoveries: Vec::new(),
        scrub_requested_ms: 0,
        overtaken_at: Revision(0),
        rate_limits: BTreeMap::new(),
        access_tokens: AccessTokens::default(),
        copied_access: CopiedAccess::default(),
        recent_outcomes: RecentOutcomes::default(),
        last_backup_ms: None,
        last_point_ms: None,
        restrictions: placement::Restrictions::default(),
        vacancies: BTreeMap::new(),
        direct_plan: None,
        quotas: BTreeMap::new(),
        weighting: placement::Weighting::default(),
    })
}

fn nodes_and_zones(initial_nodes: &[InitialNode]) -> Vec<(NodeId, Zone)> {
    initial_nodes.iter().map(|node| (node.id, node.zone.clone())).collect()
}
