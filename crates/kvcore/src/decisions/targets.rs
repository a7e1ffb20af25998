//! Decides which nodes can receive replicas.

use placement::{Amounts, Change, Hindrance, Restrictions, RingPlan};

use super::eviction::RepairObstacle;
use crate::cluster::ClusterState;
use crate::report::Reports;

/// Returns the restrictions for a plan with these changes, given the partitions' measured `sizes`.
#[must_use]
pub fn restrictions(
    state: &ClusterState,
    reports: &Reports,
    changes: &[Change],
    sizes: Amounts,
) -> Restrictions {
    let mut restrictions = state.known_restrictions(changes);
    let all_bytes: u64 = sizes.known().sum();
    // Half of a swap would leave the ring less even than before.
    let is_rebalance = changes.iter().any(|change| change.rebalance().is_some());

    for (node, report) in reports {
        let Some(free_bytes) = report.free_bytes() else { continue };

        if free_bytes == 0 {
            let is_full = report.disk_available < report.disk_reserve / 2;
            let hindrance = if is_full { Hindrance::Full } else { Hindrance::NoSpace };
            let known = restrictions.avoided.entry(*node).or_insert(hindrance);
            *known = hindrance.max(*known);
        } else if free_bytes < all_bytes && !is_rebalance {
            restrictions.free_bytes.insert(*node, free_bytes);
        }
    }

    if !restrictions.free_bytes.is_empty() {
        restrictions.sizes = sizes;
    }
    restrictions
}

/// Checks that a new plan for a blocked repair would not be blocked too.
///
/// # Errors
/// Names a node that the zone rules leave no alternative to.
pub fn check_detour(
    state: &ClusterState,
    plan: &RingPlan,
    restrictions: &Restrictions,
) -> Result<(), RepairObstacle> {
    let without_majority = state.without_majority();

    for change in &plan.diff.partitions {
        let has_moves = !change.gained.is_empty() || !change.lost.is_empty();
        if !has_moves || without_majority.contains_key(&change.partition) {
            continue;
        }

        for node in plan.target.owner_ids(change.partition) {
            let Some(&hindrance) = restrictions.avoided.get(&node) else { continue };
            let needs_space = change.gained.contains(&node)
                && !restrictions.transferred.contains(&(change.partition, node));
            if hindrance.stops_replicas() || (hindrance == Hindrance::NoSpace && needs_space) {
                return Err(RepairObstacle::NoAlternative(node, hindrance));
            }
        }
    }
    Ok(())
}
