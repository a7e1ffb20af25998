//! Compares the ring with other schemes at one replica per key: each key's owner before and after a
//! change.

use std::num::NonZeroU32;

use super::{Load, RingRules, Sample, SimulateError, Tally};
use crate::alternatives::{FixedTable, jump, modulo, rendezvous, weighted_rendezvous};
use crate::ids::NodeId;
use crate::ring::Ring;
use crate::tokens::TokenPolicy;
use crate::topology::{NodeSpec, ReplicationFactor, Topology, Weight};

/// A key placement strategy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Strategy {
    /// Hash modulo the number of nodes.
    Modulo,
    /// The ring with pseudo-random tokens.
    RingRandom,
    /// The ring with balanced tokens.
    RingBalanced,
    /// The node with the highest hash of key and node.
    Rendezvous,
    /// Rendezvous hashing with the score -w / ln(u).
    WeightedRendezvous,
    /// Jump consistent hash.
    Jump,
    /// A fixed number of partitions and a table of their owners.
    FixedTable,
}

impl Strategy {
    /// All strategies.
    pub const ALL: [Self; 7] = [
        Self::Modulo,
        Self::RingRandom,
        Self::RingBalanced,
        Self::Rendezvous,
        Self::WeightedRendezvous,
        Self::Jump,
        Self::FixedTable,
    ];

    /// Returns the strategy's name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Modulo => "modulo",
            Self::RingRandom => "ring random",
            Self::RingBalanced => "ring balanced",
            Self::Rendezvous => "rendezvous",
            Self::WeightedRendezvous => "weighted rendezvous",
            Self::Jump => "jump",
            Self::FixedTable => "fixed table",
        }
    }

    /// Returns the reason why the strategy does not support weights, or `None` if it does.
    pub const fn weights_unsupported(self) -> Option<&'static str> {
        match self {
            Self::Modulo => Some("modulo hashing does not support weights"),
            Self::Rendezvous => Some("plain rendezvous hashing does not support weights"),
            Self::Jump => Some("jump hashing does not support weights"),
            Self::RingRandom | Self::RingBalanced | Self::WeightedRendezvous | Self::FixedTable => {
                None
            }
        }
    }

    /// Returns the reason why the strategy can remove only the last node of the list, or `None` if
    /// it can remove any node.
    pub const fn removal_unsupported(self) -> Option<&'static str> {
        match self {
            Self::Jump => Some("jump hashing can remove only the last bucket"),
            Self::Modulo
            | Self::RingRandom
            | Self::RingBalanced
            | Self::Rendezvous
            | Self::WeightedRendezvous
            | Self::FixedTable => None,
        }
    }
}

/// A strategy over a list of nodes, ready to place keys.
#[derive(Debug, Clone)]
pub struct Placer {
    members: Vec<NodeId>,
    scheme: Scheme,
}

#[derive(Debug, Clone)]
enum Scheme {
    Modulo(NonZeroU32),
    Ring(Box<SingleReplicaRing>),
    Rendezvous,
    WeightedRendezvous(Vec<(NodeId, Weight)>),
    Jump(NonZeroU32),
    FixedTable(FixedTable),
}

/// A ring with one replica per partition.
#[derive(Debug, Clone)]
struct SingleReplicaRing {
    ring: Ring,
    policy: TokenPolicy,
    /// For each of the ring's nodes, its index in the placer's members.
    member_index: Vec<u16>,
}

impl Placer {
    /// Creates a placer for these nodes. Ring strategies use `rules`, but with one replica and
    /// their own token policy.
    pub fn new(
        strategy: Strategy,
        nodes: &[NodeSpec],
        rules: &RingRules,
    ) -> Result<Self, SimulateError> {
        let members: Vec<NodeId> = nodes.iter().map(|node| node.id).collect();
        let scheme = match strategy {
            Strategy::Modulo => Scheme::Modulo(count(&members)?),
            Strategy::Jump => Scheme::Jump(count(&members)?),
            Strategy::Rendezvous => Scheme::Rendezvous,
            Strategy::WeightedRendezvous => Scheme::WeightedRendezvous(weighted(nodes)),
            Strategy::RingRandom => {
                single_replica_ring(nodes, &members, rules, TokenPolicy::Random, None)?
            }
            Strategy::RingBalanced => {
                single_replica_ring(nodes, &members, rules, TokenPolicy::Balanced, None)?
            }
            Strategy::FixedTable => {
                count(&members)?;
                Scheme::FixedTable(FixedTable::weighted(rules.partition_bits, &weights(nodes)))
            }
        };
        Ok(Self { members, scheme })
    }

    /// Returns the placer after a node was appended to the list.
    pub fn grown(&self, nodes: &[NodeSpec], rules: &RingRules) -> Result<Self, SimulateError> {
        self.with_nodes(nodes, rules, |table| table.rebalanced(&weights(nodes)))
    }

    /// Returns the placer after the node at `index` was removed. `nodes` are the remaining nodes,
    /// in order.
    pub fn shrunk(
        &self,
        nodes: &[NodeSpec],
        index: u32,
        rules: &RingRules,
    ) -> Result<Self, SimulateError> {
        self.with_nodes(nodes, rules, |table| table.without(index, &weights(nodes)))
    }

    fn with_nodes(
        &self,
        nodes: &[NodeSpec],
        rules: &RingRules,
        table_after: impl Fn(&FixedTable) -> FixedTable,
    ) -> Result<Self, SimulateError> {
        let members: Vec<NodeId> = nodes.iter().map(|node| node.id).collect();
        let buckets = count(&members)?;
        let scheme = match &self.scheme {
            Scheme::Modulo(_) => Scheme::Modulo(buckets),
            Scheme::Jump(_) => Scheme::Jump(buckets),
            Scheme::Rendezvous => Scheme::Rendezvous,
            Scheme::WeightedRendezvous(_) => Scheme::WeightedRendezvous(weighted(nodes)),
            Scheme::FixedTable(before) => Scheme::FixedTable(table_after(before)),
            Scheme::Ring(single) => {
                single_replica_ring(nodes, &members, rules, single.policy, Some(&single.ring))?
            }
        };
        Ok(Self { members, scheme })
    }

    /// Returns the index in [`Placer::members`] of the node that owns a hash.
    #[inline]
    pub fn owner_index(&self, hash: u64) -> usize {
        const NODES: &str = "a placer has at least one node";
        match &self.scheme {
            Scheme::Modulo(buckets) => modulo(hash, *buckets) as usize,
            Scheme::Jump(buckets) => jump(hash, *buckets) as usize,
            Scheme::Rendezvous => rendezvous(hash, &self.members).expect(NODES),
            Scheme::WeightedRendezvous(nodes) => weighted_rendezvous(hash, nodes).expect(NODES),
            Scheme::FixedTable(table) => table.bucket(hash) as usize,
            Scheme::Ring(single) => {
                let partition = single.ring.partition_bits().partition_of(hash);
                usize::from(single.member_index[single.ring.owners(partition)[0].as_usize()])
            }
        }
    }

    /// Returns the node that owns a hash.
    pub fn owner(&self, hash: u64) -> NodeId {
        self.members[self.owner_index(hash)]
    }

    /// Returns the nodes in list order.
    pub fn members(&self) -> &[NodeId] {
        &self.members
    }

    /// Returns the size in bytes of the state that a lookup reads. The member list counts only for
    /// rendezvous hashing, which scans it.
    pub fn memory_bytes(&self) -> usize {
        match &self.scheme {
            Scheme::Modulo(buckets) | Scheme::Jump(buckets) => size_of_val(buckets),
            Scheme::Rendezvous => size_of_val(&*self.members),
            Scheme::WeightedRendezvous(nodes) => size_of_val(&**nodes),
            Scheme::FixedTable(table) => size_of_val(table.buckets()),
            Scheme::Ring(single) => single.ring.memory_bytes(),
        }
    }
}

fn count(members: &[NodeId]) -> Result<NonZeroU32, SimulateError> {
    let count = u32::try_from(members.len()).ok().and_then(NonZeroU32::new);
    count.ok_or(SimulateError::Placement(crate::PlacementError::NoNodes))
}

fn weights(nodes: &[NodeSpec]) -> Vec<Weight> {
    nodes.iter().map(|node| node.weight).collect()
}

fn weighted(nodes: &[NodeSpec]) -> Vec<(NodeId, Weight)> {
    nodes.iter().map(|node| (node.id, node.weight)).collect()
}

fn single_replica_ring(
    nodes: &[NodeSpec],
    members: &[NodeId],
    rules: &RingRules,
    policy: TokenPolicy,
    previous: Option<&Ring>,
) -> Result<Scheme, SimulateError> {
    let one = ReplicationFactor::new(1)?;
    let rules = RingRules { replication_factor: one, policy, ..*rules };
    let ring = rules.ring(Topology::new(nodes.to_vec())?, previous)?;
    let index = |node: &NodeSpec| {
        let index = members.iter().position(|member| *member == node.id);
        u16::try_from(index.expect("the ring has the members and no others"))
            .expect("a topology holds at most NODES_MAX nodes")
    };
    let member_index = ring.nodes().iter().map(index).collect();
    Ok(Scheme::Ring(Box::new(SingleReplicaRing { ring, policy, member_index })))
}

/// A tally of one strategy's key placement before and after a change.
#[derive(Debug, Clone)]
pub struct Comparison<'a> {
    before: &'a Placer,
    after: &'a Placer,
    /// The node that joins or leaves.
    changed: NodeId,
    /// Each member's load before the change, by member index.
    pub loads: Vec<Load>,
    /// The load whose owner changes.
    pub moved: Load,
    /// The part of `moved` that moves between two nodes that are members both before and after. No
    /// membership change requires such moves.
    pub moved_between_others: Load,
}

impl<'a> Comparison<'a> {
    /// Creates an empty tally. `changed` is the node that is in only one of the two placers.
    pub fn new(before: &'a Placer, after: &'a Placer, changed: NodeId) -> Self {
        Self {
            before,
            after,
            changed,
            loads: vec![Load::default(); before.members.len()],
            moved: Load::default(),
            moved_between_others: Load::default(),
        }
    }
}

impl Tally for Comparison<'_> {
    fn add(&mut self, sample: &Sample) {
        let index = self.before.owner_index(sample.hash);
        self.loads[index] += sample.load;
        let from = self.before.members[index];
        let to = self.after.owner(sample.hash);
        if from != to {
            self.moved += sample.load;
            if from != self.changed && to != self.changed {
                self.moved_between_others += sample.load;
            }
        }
    }

    fn merge(&mut self, other: Self) {
        for (load, more) in self.loads.iter_mut().zip(other.loads) {
            *load += more;
        }
        self.moved += other.moved;
        self.moved_between_others += other.moved_between_others;
    }
}

/// A tally of the load that a strategy assigns to each member.
#[derive(Debug, Clone)]
pub struct Shares<'a> {
    placer: &'a Placer,
    /// Each member's load, by member index.
    pub loads: Vec<Load>,
}

impl<'a> Shares<'a> {
    /// Creates an empty tally.
    pub fn new(placer: &'a Placer) -> Self {
        Self { placer, loads: vec![Load::default(); placer.members.len()] }
    }
}

impl Tally for Shares<'_> {
    fn add(&mut self, sample: &Sample) {
        self.loads[self.placer.owner_index(sample.hash)] += sample.load;
    }

    fn merge(&mut self, other: Self) {
        for (load, more) in self.loads.iter_mut().zip(other.loads) {
            *load += more;
        }
    }
}
