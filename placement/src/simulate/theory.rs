//! Closed forms for expected values and deviations over all draws of random tokens. A single ring
//! varies around these values; they are not bounds.
//!
//! S is the number of nodes, T the number of tokens per node, and Q the number of partitions.

use crate::topology::{NodeSpec, ReplicationFactor};

/// Returns the relative standard deviation of a node's share on a ring of `nodes` x `tokens` random
/// tokens without partitions. The share is distributed as Beta(T, (S - 1) T), so its variance
/// divided by its squared mean is (S - 1) / (S T + 1).
pub fn share_variation(nodes: u32, tokens: u32) -> f64 {
    let s = f64::from(nodes);
    let t = f64::from(tokens);
    ((s - 1.0) / (s * t + 1.0)).sqrt()
}

/// Returns the relative standard deviation of a node's share when tokens are rounded to the ends of
/// `partitions` equal slices.
///
/// Two partitions at distance d have the same owning token if none of the N = S T tokens falls
/// between them, which has probability (1 - d/Q)^N. Summing over all pairs gives the expected sum
/// of squared arcs, A = (1 + 2 sum of (j/Q)^N for 0 < j < Q) / Q. All tokens are identically
/// distributed, so A alone determines the variance of a share divided by its squared mean: S A + S
/// (T - 1) (1 - A) / (N - 1) - 1.
///
/// As Q tends to infinity, A tends to 2 / (N + 1), which gives [`share_variation`]. As N tends to
/// infinity, each partition has an independent owner, which leaves sqrt((S - 1) / Q). No number of
/// tokens gets below that.
pub fn share_variation_partitioned(nodes: u32, tokens: u32, partitions: u32) -> f64 {
    let s = f64::from(nodes);
    let t = f64::from(tokens);
    let q = f64::from(partitions);
    let n = s * t;
    if n <= 1.0 {
        return 0.0;
    }
    let same_arc: f64 = (1..partitions).map(|j| (f64::from(j) / q).powf(n)).sum();
    let a = (1.0 + 2.0 * same_arc) / q;
    (s * a + s * (t - 1.0) * (1.0 - a) / (n - 1.0) - 1.0).max(0.0).sqrt()
}

/// Returns the limit of [`share_variation_partitioned`] for infinitely many tokens: sqrt((S - 1) /
/// Q).
pub fn share_variation_floor(nodes: u32, partitions: u32) -> f64 {
    ((f64::from(nodes) - 1.0) / f64::from(partitions)).sqrt()
}

/// Returns the mean and standard deviation of the share that a node takes when it joins `nodes`
/// others, all with `tokens` random tokens: 1/(S + 1), and sqrt(S / ((S + 1) T + 1)) / (S + 1).
pub fn new_node_share(nodes: u32, tokens: u32) -> (f64, f64) {
    let s = f64::from(nodes);
    let t = f64::from(tokens);
    (1.0 / (s + 1.0), (s / ((s + 1.0) * t + 1.0)).sqrt() / (s + 1.0))
}

/// Returns the fraction of keys that modulo hashing moves from `old` to `new` buckets, which differ
/// by one. In each residue cycle of N (N + 1) hashes, exactly N stay.
pub fn modulo_moved(old: u32, new: u32) -> f64 {
    let least = f64::from(old.min(new));
    let most = f64::from(old.max(new));
    if old == new { 0.0 } else { 1.0 - least / (least * most) }
}

/// Returns the fraction of all keys that `node` should replicate, among the nodes that may own
/// data.
///
/// With as many zones as replicas, each zone holds every key once, and the share is the node's
/// fraction of its zone's weight. Otherwise, it is the node's fraction of the total weight, times
/// the number of replicas. The share is capped at 1, where the node holds every key.
pub fn fair_share(nodes: &[NodeSpec], replicas: ReplicationFactor, node: &NodeSpec) -> f64 {
    if !node.state.receives_tokens() {
        return 0.0;
    }
    let members = || nodes.iter().filter(|other| other.state.receives_tokens());
    let mut zones: Vec<_> = members().map(|other| &other.zone).collect();
    zones.sort_unstable();
    zones.dedup();
    let one_replica_per_zone = zones.len() == replicas.as_usize();
    let weight: f64 = members()
        .filter(|other| !one_replica_per_zone || other.zone == node.zone)
        .map(|other| f64::from(other.weight.get()))
        .sum();
    let replicas = if one_replica_per_zone { 1.0 } else { f64::from(replicas.get()) };
    (replicas * f64::from(node.weight.get()) / weight).min(1.0)
}

/// Returns the replica moves per key when every node goes from its old fair share to its new one:
/// the sum of all share increases.
pub fn fair_movement(before: &[NodeSpec], after: &[NodeSpec], replicas: ReplicationFactor) -> f64 {
    let share_before = |node: &NodeSpec| {
        let old = before.iter().find(|old| old.id == node.id);
        old.map_or(0.0, |old| fair_share(before, replicas, old))
    };
    after.iter().map(|node| (fair_share(after, replicas, node) - share_before(node)).max(0.0)).sum()
}
