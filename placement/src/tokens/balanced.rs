//! The balanced policy: computes an even assignment of partitions to nodes, and encodes it as
//! tokens.
//!
//! With one token per owner at each partition's end, ordered by rank, the ring rule finds exactly
//! these owners and never walks past the partition. Any assignment can therefore be written as a
//! ring, and finding a good ring means finding a good assignment:
//!
//! 1. Derive each node's replica quota from the weights, the zones and the number of partitions
//!    ([`layout`]).
//! 2. Start from the current replicas. Keep those that the layout allows, add the missing ones, and
//!    then reassign single replicas until every node meets its quota ([`replicas`]).
//! 3. Do the same for primaries, among the owners of each partition ([`primaries`]).
//!
//! Reassignment searches for the shortest chain of nodes from a node above its quota to a node
//! below it ([`rebalance`]), and then for cycles of nodes that save moves ([`min_cost`]). Ties are
//! broken by a hash of partition and node, so each node shares partitions with many others, which
//! split its load when it fails.
//!
//! After a rebalance, partitions are weighted by their bytes in step 2, or by their requests in step 3 ([`measured`]).
//! Units of different sizes ([`packing`]) cannot meet quotas exactly, so a local [`search`] reassigns them.
//!
//! If some nodes cannot receive replicas, a last step gives their share to other nodes ([`redirect`]).

mod layout;
mod measured;
mod min_cost;
mod packing;
mod primaries;
mod rebalance;
mod redirect;
mod replicas;
mod search;

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

use xxhash_rust::xxh3::xxh3_64;

use super::Token;
use crate::hash::PartitionBits;
use crate::ids::NodeId;
use crate::restrictions::Restrictions;
use crate::ring::{NodeIndex, partition_table};
use crate::snapshot::RingSnapshot;
use crate::topology::{NodeSpec, ReplicationFactor};
use crate::weighting::{BalanceBy, Rebalance, Weighting};
use layout::Layout;
use measured::Measured;
pub(crate) use redirect::Detour;
use redirect::Redirect;

/// An index into the nodes that receive tokens.
type Node = usize;
/// The owners of each partition.
type Rows = Vec<Vec<Node>>;

/// What a plan evens out, and within which limits.
#[derive(Clone, Copy)]
pub(crate) struct Goal<'a> {
    pub weighting: &'a Weighting,
    /// Has no measures unless a rebalance is staged.
    pub rebalance: Rebalance,
    pub restrictions: &'a Restrictions,
}

impl Goal<'_> {
    /// Returns the measures that the next ring is balanced by.
    pub fn measures(self) -> BalanceBy {
        self.weighting.balanced_by.union(self.rebalance.by)
    }
}

/// Returns the tokens of an assignment that is as even as possible, and as close to the previous
/// assignment as possible.
pub(super) fn allocate(
    nodes: &[&NodeSpec],
    partition_bits: PartitionBits,
    replication_factor: ReplicationFactor,
    previous: Option<&RingSnapshot>,
) -> Vec<Token> {
    let partitions = partition_bits.count() as usize;
    let before = match previous {
        Some(previous) => owners_before(nodes, previous),
        None => vec![Vec::new(); partitions],
    };
    let layout = Layout::new(nodes, partitions, replication_factor, &before);
    let rows = replicas::assign(&layout, &before);
    let primaries = primaries::assign(&layout, &rows, &before);
    tokens(nodes, partition_bits, &layout, rows, &primaries)
}

/// Like [`allocate`], with partitions weighted by the measures that the ring is or will be balanced by.
pub(crate) fn allocate_measured(
    nodes: &[&NodeSpec],
    replication_factor: ReplicationFactor,
    previous: &RingSnapshot,
    goal: Goal<'_>,
) -> Vec<Token> {
    let Goal { weighting, rebalance, .. } = goal;
    let before = owners_before(nodes, previous);
    let layout = Layout::new(nodes, before.len(), replication_factor, &before);
    let measured = Measured::new(nodes, &layout, &before, goal).growing_from(nodes, previous);

    let have_members_changed = replication_factor != previous.replication_factor()
        || !nodes.iter().copied().eq(previous.nodes());
    let mut rows = if goal.measures().bytes {
        measured.replicas(have_members_changed)
    } else if have_members_changed {
        replicas::assign(&layout, &before)
    } else {
        before.clone()
    };

    let has_gain =
        |(new, old): (&Vec<Node>, &Vec<Node>)| new.iter().any(|node| !old.contains(node));
    let have_owners_changed = have_members_changed || rows.iter().zip(&before).any(has_gain);
    let mut primaries = measured.primaries(&rows, have_owners_changed);

    // Replicas and primaries constrain each other, so a second pass can find a gain that would otherwise take another plan.
    if rebalance == (Rebalance { by: BalanceBy::BOTH, bytes_max: None }) {
        let first = ordered(&layout, rows.clone(), &primaries);
        if first != before {
            let weighting = &Weighting { balanced_by: BalanceBy::BOTH, ..weighting.clone() };
            let second = Measured::new(nodes, &layout, &first, Goal { weighting, ..goal });
            rows = second.replicas(false);
            primaries = second.primaries(&rows, rows != first);
        }
    }

    tokens(nodes, previous.partition_bits(), &layout, rows, &primaries)
}

/// Returns the tokens of a ring like `even` that follows the restrictions, and the nodes that it bypasses.
/// Returns `None` if `even` follows them.
pub(crate) fn redirect(
    nodes: &[&NodeSpec],
    base: &RingSnapshot,
    even: &RingSnapshot,
    goal: Goal<'_>,
    detour: &Detour<'_>,
) -> Option<(Vec<Token>, Vec<NodeId>)> {
    let before = owners_before(nodes, base);
    let layout = Layout::new(nodes, before.len(), even.replication_factor(), &before);

    let works = |owner: &&NodeIndex| {
        let id = base.nodes()[owner.as_usize()].id;
        let hindrance = detour.restrictions.avoided.get(&id);
        !detour.lost.contains(&id) && !hindrance.is_some_and(|hindrance| hindrance.stops_replicas())
    };
    let (table, owners) = partition_table(base);
    let has_majority = table
        .chunks_exact(owners)
        .map(|row| row.iter().filter(works).count() > owners / 2)
        .collect();

    let loads = if goal.measures().bytes {
        measured::sizes(&goal.weighting.measurements.bytes, layout.partitions)
    } else {
        vec![1; layout.partitions]
    };

    let even_rows = owners_before(nodes, even);
    let redirect =
        Redirect { nodes, layout: &layout, detour, before: &before, has_majority, loads };
    let rows = redirect.apply(even_rows.clone());
    if rows == even_rows {
        return None;
    }

    let primaries = Measured::new(nodes, &layout, &even_rows, goal).primaries(&rows, true);
    let bypassed = redirect.bypassed(&even_rows, &rows);
    Some((tokens(nodes, base.partition_bits(), &layout, rows, &primaries), bypassed))
}

fn tokens(
    nodes: &[&NodeSpec],
    partition_bits: PartitionBits,
    layout: &Layout,
    rows: Rows,
    primaries: &[Node],
) -> Vec<Token> {
    let mut tokens = Vec::with_capacity(layout.partitions * layout.owners_per_partition);
    for (partition, row) in partition_bits.partitions().zip(ordered(layout, rows, primaries)) {
        for (rank, node) in row.into_iter().enumerate() {
            tokens.push(Token {
                position: partition_bits.last_hash(partition),
                rank: u16::try_from(rank).expect("bounded by the replication factor"),
                node: nodes[node].id,
                // A node has at most one token per partition, so the partition number is a unique
                // and stable index.
                index: partition.get(),
            });
        }
    }
    tokens
}

/// Puts each primary first. The other owners are ordered differently for each partition, so that a failed primary's load
/// spreads over many nodes. Their order does not change when other nodes join or leave.
fn ordered(layout: &Layout, mut rows: Rows, primaries: &[Node]) -> Rows {
    for (partition, (row, primary)) in rows.iter_mut().zip(primaries).enumerate() {
        row.sort_unstable_by_key(|node| (node != primary, layout.tie_break(*node, partition)));
    }
    rows
}

/// Returns each partition's previous owners that still receive tokens, primary first.
fn owners_before(nodes: &[&NodeSpec], previous: &RingSnapshot) -> Rows {
    let new_index: Vec<Option<Node>> = previous
        .nodes()
        .iter()
        .map(|old| nodes.binary_search_by_key(&old.id, |node| node.id).ok())
        .collect();
    let (table, row) = partition_table(previous);
    table
        .chunks_exact(row)
        .map(|owners| owners.iter().filter_map(|index| new_index[index.as_usize()]).collect())
        .collect()
}

/// Returns a per-node seed that does not depend on the other nodes.
fn node_seed(node: &NodeSpec) -> u64 {
    xxh3_64(&node.id.as_u128().to_be_bytes())
}

/// Returns a pseudo-random sort key for a (node, partition) pair, using the SplitMix64 finalizer.
fn tie_break(seed: u64, partition: usize) -> u64 {
    let mut x = seed ^ (partition as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    x = (x ^ (x >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    x ^ (x >> 31)
}
