//! Measures balance by number of vnodes, and finds the point of diminishing returns.

use super::{Load, Measure, PartitionLoads, RingRules, SimulateError, Spread, loads_of};
use crate::ring::Ring;
use crate::tokens::TokenPolicy;
use crate::topology::Topology;

/// The balance of one ring configuration, averaged over several draws of node IDs.
#[derive(Debug, Clone, PartialEq)]
pub struct SweepPoint {
    /// The token allocation policy.
    pub policy: TokenPolicy,
    /// Tokens per unit of weight, or zero if the policy ignores this setting.
    pub vnodes: u32,
    /// The spread of the nodes' loads as primaries, by keys, bytes and requests.
    pub primaries: [Spread; 3],
    /// The spread of the nodes' loads from all replicas, in the same order.
    pub replicas: [Spread; 3],
    /// The worst `max_over_mean` of primary keys in any draw. A single ring can be much worse than
    /// the average.
    pub primaries_worst: f64,
    /// Size of the published document, in bytes.
    pub snapshot_bytes: usize,
    /// Memory used by the snapshot and the partition table, in bytes.
    pub memory_bytes: usize,
}

/// Builds one ring with these rules for each topology in `draws`, and averages their balance.
pub fn measure(
    rules: RingRules,
    draws: &[Topology],
    loads: &PartitionLoads,
) -> Result<SweepPoint, SimulateError> {
    let mut primaries: [Vec<Spread>; 3] = Default::default();
    let mut replicas: [Vec<Spread>; 3] = Default::default();
    let mut snapshot_bytes = 0;
    let mut memory_bytes = 0;
    for nodes in draws {
        let ring = rules.ring(nodes.clone(), None)?;
        let sums = loads_of(&ring, loads);
        for (index, measure) in Measure::ALL.into_iter().enumerate() {
            let spread = |ring: &Ring, sums: &[Load]| Spread::of(ring.nodes(), sums, measure);
            primaries[index].push(spread(&ring, &sums.primaries));
            replicas[index].push(spread(&ring, &sums.replicas));
        }
        snapshot_bytes = ring.snapshot().canonical_bytes().len();
        memory_bytes = ring.memory_bytes();
    }

    let worst = primaries[0].iter().map(|spread| spread.max_over_mean).fold(0.0, f64::max);
    Ok(SweepPoint {
        policy: rules.policy,
        vnodes: match rules.policy {
            TokenPolicy::Random => rules.vnodes_per_node,
            TokenPolicy::Balanced => 0,
        },
        primaries: primaries.map(|spreads| Spread::mean(&spreads)),
        replicas: replicas.map(|spreads| Spread::mean(&spreads)),
        primaries_worst: worst,
        snapshot_bytes,
        memory_bytes,
    })
}

/// Returns the number of vnodes after which no step of the sweep lowers the overload (max over
/// mean, minus one) by at least the fraction `gain`. Returns `None` if the last step still does,
/// because the point is then beyond the sweep. `points` are (vnodes, max over mean) pairs, ordered
/// by vnodes.
pub fn diminishing_from(points: &[(u32, f64)], gain: f64) -> Option<u32> {
    let improves = |pair: &[(u32, f64)]| {
        let before = pair[0].1 - 1.0;
        let after = pair[1].1 - 1.0;
        before > 0.0 && (before - after) / before >= gain
    };
    let last_improvement = points.windows(2).rposition(improves);
    let first_beyond = last_improvement.map_or(0, |step| step + 1);
    let (vnodes, _) = points.get(first_beyond)?;
    (first_beyond + 1 < points.len()).then_some(*vnodes)
}
