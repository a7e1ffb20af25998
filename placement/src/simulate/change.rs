//! Simulates a membership change: the next ring, the data that moves, and the load on the surviving
//! nodes in the meantime.

use std::collections::BTreeMap;

use super::{Load, PartitionLoads, RingRules, SimulateError, theory};
use crate::diff::RingDiff;
use crate::ids::{NodeId, NodeName, PartitionId, Zone};
use crate::restrictions::Restrictions;
use crate::ring::{NodeIndex, Ring};
use crate::snapshot::{RingSnapshot, SnapshotParts};
use crate::tokens::{Goal, TokenPolicy, allocate_measured};
use crate::topology::{NodeSpec, NodeState, Topology, Weight};
use crate::weighting::{BalanceBy, Rebalance, Weighting};

/// A simulated membership change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// A node joins.
    Join(NodeSpec),
    /// A node is drained. It keeps serving until all its replicas have moved.
    Drain(NodeName),
    /// A node fails, and its replicas are rebuilt from the other owners.
    Fail(NodeName),
    /// All nodes of a zone fail.
    LoseZone(Zone),
    /// A node's weight changes.
    Reweight(NodeName, Weight),
    /// The load is evened out.
    Rebalance(Rebalance),
}

impl Change {
    /// Returns the nodes after the change, and the IDs of the nodes that failed.
    fn apply(&self, nodes: &[NodeSpec]) -> Result<(Vec<NodeSpec>, Vec<NodeId>), SimulateError> {
        let mut after = nodes.to_vec();
        let find = |name: &NodeName| {
            let index = nodes.iter().position(|node| node.name == *name);
            index.ok_or_else(|| SimulateError::NoSuchNode { name: name.clone() })
        };
        let mut dead = Vec::new();
        match self {
            Self::Join(node) => after.push(node.clone()),
            Self::Drain(name) => after[find(name)?].state = NodeState::Draining,
            Self::Fail(name) => dead.push(after.remove(find(name)?).id),
            Self::LoseZone(zone) => {
                dead.extend(nodes.iter().filter(|node| node.zone == *zone).map(|node| node.id));
                if dead.is_empty() {
                    return Err(SimulateError::NoSuchZone { zone: zone.clone() });
                }
                after.retain(|node| node.zone != *zone);
            }
            Self::Reweight(name, weight) => after[find(name)?].weight = *weight,
            Self::Rebalance(_) => {}
        }
        if !after.iter().any(|node| node.state.receives_tokens()) {
            return Err(SimulateError::NothingLeft);
        }
        Ok((after, dead))
    }
}

/// The rings before and after a change.
#[derive(Debug, Clone)]
pub struct Transition {
    /// The ring before the change.
    pub before: Ring,
    /// The ring that the planner would publish.
    pub after: Ring,
    /// The difference between the two rings.
    pub diff: RingDiff,
    /// The nodes that failed.
    pub dead: Vec<NodeId>,
}

impl Transition {
    /// Builds the ring that follows `before` under these rules, in a cluster that was never rebalanced.
    pub fn new(before: Ring, rules: &RingRules, change: &Change) -> Result<Self, SimulateError> {
        Self::weighted(before, rules, change, &Weighting::default())
    }

    /// Builds the ring that follows `before` under these rules.
    pub fn weighted(
        before: Ring,
        rules: &RingRules,
        change: &Change,
        weighting: &Weighting,
    ) -> Result<Self, SimulateError> {
        let (nodes, dead) = change.apply(before.nodes())?;
        let topology = Topology::new(nodes)?;
        let rebalance = if let Change::Rebalance(it) = change { *it } else { Rebalance::default() };

        let after = match (weighting.balanced_by.union(rebalance.by), rules.policy) {
            (BalanceBy::COUNT, _) => rules.ring(topology, Some(&before))?,
            (_, TokenPolicy::Random) => return Err(SimulateError::RandomPolicy),
            (_, TokenPolicy::Balanced) => {
                let RingRules { partition_bits, replication_factor, .. } = *rules;
                let owners =
                    Vec::from_iter(topology.nodes().iter().filter(|it| it.state.receives_tokens()));
                let tokens = allocate_measured(
                    &owners,
                    replication_factor,
                    before.snapshot(),
                    Goal { weighting, rebalance, restrictions: &Restrictions::default() },
                );
                let parts = SnapshotParts {
                    partition_bits,
                    replication_factor,
                    topology,
                    tokens,
                    activated_at_ms: 0,
                };
                Ring::new(RingSnapshot::publish(parts, Some(before.snapshot()))?.into())
            }
        };

        let diff = RingDiff::between(&before, &after).expect("both rings have the rules' bits");
        Ok(Self { before, after, diff, dead })
    }

    /// Computes how much of a load moves.
    pub fn movement(&self, loads: &PartitionLoads) -> Movement {
        let mut movement = Movement {
            replicas: Load::default(),
            primaries: Load::default(),
            total: loads.total(),
            sources: BTreeMap::new(),
            targets: BTreeMap::new(),
            without_source: 0,
        };
        for change in &self.diff.partitions {
            let load = loads.get(change.partition);
            if change.changes_primary() {
                movement.primaries += load;
            }
            for (index, target) in change.gained.iter().enumerate() {
                movement.replicas += load;
                *movement.targets.entry(*target).or_default() += load;
                match self.source(change.partition, change.lost.get(index).copied()) {
                    Some(source) => *movement.sources.entry(source).or_default() += load,
                    None => movement.without_source += 1,
                }
            }
        }
        movement
    }

    /// Picks the source of a transfer: the outgoing owner if it is alive, otherwise the first live
    /// owner.
    fn source(&self, partition: PartitionId, outgoing: Option<NodeId>) -> Option<NodeId> {
        let is_alive = |id: &NodeId| !self.dead.contains(id);
        outgoing.filter(is_alive).or_else(|| self.before.owner_ids(partition).find(is_alive))
    }

    /// Returns the expected replica moves per key when every node goes from its old fair share to
    /// its new one.
    pub fn expected_moves_per_key(&self) -> f64 {
        let replicas = self.after.snapshot().replication_factor();
        theory::fair_movement(self.before.nodes(), self.after.nodes(), replicas)
    }

    /// Returns the state before the change, with every node alive.
    pub fn stage_before(&self, loads: &PartitionLoads) -> Stage {
        Stage::of(&self.before, loads, &[])
    }

    /// Returns the state right after the change: the failed nodes are down, and no data has moved
    /// yet.
    pub fn stage_before_repair(&self, loads: &PartitionLoads) -> Stage {
        Stage::of(&self.before, loads, &self.dead)
    }

    /// Returns the state after all replicas have moved to their new owners.
    pub fn stage_after(&self, loads: &PartitionLoads) -> Stage {
        Stage::of(&self.after, loads, &[])
    }
}

/// The load that a transition moves.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Movement {
    /// The load of the replicas that nodes receive.
    pub replicas: Load,
    /// The load of the partitions whose primary changes.
    pub primaries: Load,
    /// The total load, counting each partition once.
    pub total: Load,
    /// The load that each node sends.
    pub sources: BTreeMap<NodeId, Load>,
    /// The load that each node receives.
    pub targets: BTreeMap<NodeId, Load>,
    /// The number of replicas to rebuild whose partition has no live owner.
    pub without_source: u64,
}

/// The load and health of a ring in which some nodes may be down.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stage {
    /// Each live node's load from the partitions where it is the first live owner, and therefore
    /// the leader.
    pub primaries: BTreeMap<NodeId, Load>,
    /// Each live node's load from all its replicas.
    pub replicas: BTreeMap<NodeId, Load>,
    /// Entry z: the number of partitions with living owners in z zones.
    pub zone_cover: Vec<u32>,
    /// The number of partitions without a live majority of owners.
    pub without_majority: u32,
}

impl Stage {
    /// Computes the stage of a ring in which the nodes in `dead` are down.
    pub fn of(ring: &Ring, loads: &PartitionLoads, dead: &[NodeId]) -> Self {
        let is_alive = |index: &NodeIndex| !dead.contains(&ring.node(*index).id);
        let live_nodes = ring.nodes().iter().filter(|node| !dead.contains(&node.id));
        let zero_loads: BTreeMap<NodeId, Load> =
            live_nodes.map(|node| (node.id, Load::default())).collect();
        let owners_per_partition = ring.owners_per_partition();
        let mut stage = Self {
            primaries: zero_loads.clone(),
            replicas: zero_loads,
            zone_cover: vec![0; owners_per_partition + 1],
            without_majority: 0,
        };

        let mut zones = Vec::with_capacity(owners_per_partition);
        for partition in ring.partition_bits().partitions() {
            let load = loads.get(partition);
            zones.clear();
            let owners = ring.owners(partition).iter().filter(|index| is_alive(index));
            for (rank, owner) in owners.clone().map(|index| ring.node(*index)).enumerate() {
                *stage.replicas.entry(owner.id).or_default() += load;
                if rank == 0 {
                    *stage.primaries.entry(owner.id).or_default() += load;
                }
                zones.push(&owner.zone);
            }

            zones.sort_unstable();
            zones.dedup();
            stage.zone_cover[zones.len()] += 1;
            stage.without_majority += u32::from(owners.count() <= owners_per_partition / 2);
        }
        stage
    }
}
