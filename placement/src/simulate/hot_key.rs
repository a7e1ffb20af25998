//! Models a hot key. In any ring, the key has one partition, and the partition has one leader.

use super::PartitionLoads;
use crate::ring::Ring;

/// The busiest node's share of all requests.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Busiest {
    /// The share when every request goes to the primary.
    pub at_primaries: f64,
    /// The share when requests go to all owners round-robin.
    pub at_all_owners: f64,
    /// The share under a perfectly even load: 1 divided by the number of nodes with tokens.
    pub even: f64,
}

/// Returns the busiest node's share when one key receives `hot_share` of all requests, and the rest
/// is distributed as in `loads`. A `hot_share` of 0 gives the load without a hot key.
pub fn busiest(ring: &Ring, loads: &PartitionLoads, hot_hash: u64, hot_share: f64) -> Busiest {
    let total = loads.total().millirequests as f64;
    let hot_partition = ring.partition_bits().partition_of(hot_hash);
    let mut at_primaries = vec![0.0; ring.nodes().len()];
    let mut at_all_owners = at_primaries.clone();
    let mut has_tokens = vec![false; ring.nodes().len()];
    for token in ring.snapshot().packed_tokens() {
        has_tokens[token.node.as_usize()] = true;
    }
    for partition in ring.partition_bits().partitions() {
        let background = loads.get(partition).millirequests as f64;
        let background = if total > 0.0 { background / total * (1.0 - hot_share) } else { 0.0 };
        let requests = background + if partition == hot_partition { hot_share } else { 0.0 };
        let owners = ring.owners(partition);
        for (rank, owner) in owners.iter().enumerate() {
            at_all_owners[owner.as_usize()] += requests / owners.len() as f64;
            if rank == 0 {
                at_primaries[owner.as_usize()] += requests;
            }
        }
    }
    let nodes = has_tokens.iter().filter(|has| **has).count();
    let max_of = |parts: &[f64]| parts.iter().copied().fold(0.0, f64::max);
    Busiest {
        at_primaries: max_of(&at_primaries),
        at_all_owners: max_of(&at_all_owners),
        even: 1.0 / nodes as f64,
    }
}
