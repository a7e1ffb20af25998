//! The options that studies share, and the scenario built from them: nodes, ring and load.

use std::collections::BTreeSet;
use std::path::PathBuf;

use placement::simulate::{FleetSpec, PartitionLoads, RingRules};
use placement::{
    BalanceBy, PartitionBits, PartitionId, PlacementError, ReplicationFactor, Ring, TokenPolicy,
    Topology, Zone,
};
use serde_json::{Value, json};

use super::replay::{Replay, Source};
use super::workload::{Keys, Sizes, Synthetic};
use crate::{Error, Observer, invalid};

/// The nodes and the key space.
#[derive(Clone, Debug)]
pub struct Fleet {
    /// Number of nodes.
    pub nodes: u32,
    /// Number of zones; nodes are assigned round-robin.
    pub zones: u32,
    /// Node weights, assigned round-robin within each zone.
    pub weights: Vec<u32>,
    /// Number of partitions, a power of two.
    pub partitions: u32,
    /// Number of replicas per partition.
    pub replication_factor: u8,
}

/// How tokens are assigned.
#[derive(Clone, Copy, Debug)]
pub struct Policy {
    /// Balanced or random tokens.
    pub tokens: TokenPolicy,
    /// Vnodes per unit of weight; used only with random tokens.
    pub vnodes: u32,
}

/// The keys and their requests.
#[derive(Clone, Debug)]
pub struct Workload {
    /// Number of keys to generate.
    pub keys: u64,
    /// Random seed for keys, sizes, requests and node IDs.
    pub seed: u64,
    /// Key and request distribution.
    pub distribution: Keys,
    /// Value sizes.
    pub sizes: Sizes,
    /// A CSV file of `key,bytes,qps` that replaces the generated keys.
    pub input: Option<PathBuf>,
    /// Number of threads; one per core by default.
    pub threads: Option<u16>,
}

/// The state of a running cluster.
#[derive(Clone, Debug)]
pub struct LiveCluster {
    /// The published ring.
    pub ring: Ring,
    /// The load of every partition.
    pub loads: PartitionLoads,
    /// The partitions whose load is unknown.
    pub unreported: BTreeSet<PartitionId>,
    /// The measures that the cluster's plans keep even.
    pub balanced_by: BalanceBy,
    /// Describes the statistics that are missing.
    pub notes: Vec<String>,
}

/// The cluster and the load that a study of the ring starts from.
#[derive(Clone, Debug)]
pub struct Setup {
    /// The simulated nodes.
    pub fleet: Fleet,
    /// The simulated load.
    pub workload: Workload,
    /// If set, replaces the simulated nodes and the load of their partitions.
    pub cluster: Option<LiveCluster>,
}

impl Policy {
    pub(crate) const BALANCED: Self = Self { tokens: TokenPolicy::Balanced, vnodes: 1 };
}

impl Fleet {
    /// Returns the spec that generates the nodes with this seed.
    pub(crate) fn spec(&self, seed: u64) -> FleetSpec {
        let Self { nodes, zones, weights, .. } = self;
        FleetSpec { nodes: *nodes, zones: *zones, weights: weights.clone(), seed }
    }

    /// Builds the ring rules from the partition count and the replication factor.
    fn rules(&self, policy: TokenPolicy, vnodes: u32) -> Result<RingRules, Error> {
        let rules = || -> Result<RingRules, PlacementError> {
            Ok(RingRules {
                partition_bits: PartitionBits::from_count(self.partitions)?,
                replication_factor: ReplicationFactor::new(self.replication_factor)?,
                policy,
                vnodes_per_node: vnodes,
            })
        };
        rules().map_err(invalid)
    }

    /// Returns the settings to record in the study's output.
    fn to_settings(&self) -> Value {
        let Self { nodes, zones, weights, partitions, replication_factor } = self;
        json!({
            "nodes": nodes, "zones": zones, "weights": weights,
            "partitions": partitions, "replication_factor": replication_factor,
        })
    }
}

impl Workload {
    /// Checks the parameters of the distributions. Every study does this too.
    pub fn validate(&self) -> Result<(), Error> {
        self.replay().map(drop)
    }

    /// Builds the key source and picks the number of threads.
    pub(crate) fn replay(&self) -> Result<Replay, Error> {
        let source = match &self.input {
            Some(path) => Source::File(path.clone()),
            None => Source::Synthetic(Synthetic::new(
                self.seed,
                self.keys,
                self.distribution,
                self.sizes.clone(),
            )?),
        };
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Ok(Replay { source, threads: self.threads.map_or(cores, usize::from) })
    }

    /// Returns the settings to record in the study's output.
    pub(crate) fn to_settings(&self) -> Value {
        match &self.input {
            Some(path) => json!({ "input": path.display().to_string(), "seed": self.seed }),
            None => json!({
                "keys": self.keys, "seed": self.seed,
                "dist": match self.distribution {
                    Keys::Uniform => "uniform",
                    Keys::Sequential => "sequential",
                    Keys::Zipf(_) => "zipf",
                },
                "zipf_exponent": match self.distribution {
                    Keys::Zipf(exponent) => Some(exponent),
                    Keys::Uniform | Keys::Sequential => None,
                },
                "sizes": match &self.sizes {
                    Sizes::Constant(bytes) => bytes.to_string(),
                    Sizes::LogNormal(median, sigma) => format!("lognormal:{median}:{sigma}"),
                    Sizes::Listed(list) => format!("{} sizes of a file", list.len()),
                },
            }),
        }
    }
}

/// The nodes, key space and load that a ring simulation starts from.
#[derive(Clone, Debug)]
pub struct Scenario {
    pub nodes: Topology,
    /// The current ring of a live cluster.
    pub ring: Option<Ring>,
    pub rules: RingRules,
    /// The load of every partition.
    pub loads: PartitionLoads,
    /// The key source, for checking individual keys.
    pub replay: Replay,
    /// The settings to record in the study's output.
    pub settings: Value,
    /// Caveats about the load.
    pub notes: Vec<String>,
}

impl Scenario {
    /// Replays the keys over the simulated nodes, unless there is a live cluster.
    pub fn new(setup: &Setup, policy: Policy, observer: &dyn Observer) -> Result<Self, Error> {
        let Setup { fleet, workload, cluster } = setup;
        let replay = workload.replay()?;
        let Policy { tokens: kind, vnodes } = policy;
        if let Some(live) = cluster.clone() {
            let snapshot = live.ring.snapshot();
            let rules = RingRules {
                partition_bits: snapshot.partition_bits(),
                replication_factor: snapshot.replication_factor(),
                policy: kind,
                vnodes_per_node: vnodes,
            };
            return Ok(Self {
                nodes: snapshot.topology().clone(),
                rules,
                loads: live.loads,
                replay,
                settings: json!({ "cluster": { "epoch": live.ring.epoch() } }),
                notes: live.notes,
                ring: Some(live.ring),
            });
        }
        let rules = fleet.rules(kind, vnodes)?;
        let nodes = fleet.spec(workload.seed).topology().map_err(invalid)?;
        let loads = replay.run("replayed", &PartitionLoads::new(rules.partition_bits), observer)?;
        let settings = json!({ "fleet": fleet.to_settings(), "workload": workload.to_settings() });
        Ok(Self { nodes, ring: None, rules, loads, replay, settings, notes: Vec::new() })
    }

    /// Returns the live cluster's current ring, or builds the first ring of the simulated nodes.
    pub fn first_ring(&self) -> Result<Ring, Error> {
        match &self.ring {
            Some(ring) => Ok(ring.clone()),
            None => self.rules.ring(self.nodes.clone(), None).map_err(invalid),
        }
    }

    /// Returns the zone with the lowest total weight, where a new node helps most.
    pub fn lightest_zone(&self) -> Option<Zone> {
        let mut weights = std::collections::BTreeMap::<&Zone, u64>::new();
        for node in self.nodes.nodes().iter().filter(|node| node.state.receives_tokens()) {
            *weights.entry(&node.zone).or_default() += u64::from(node.weight.get());
        }
        weights.into_iter().min_by_key(|(_, weight)| *weight).map(|(zone, _)| zone.clone())
    }
}
