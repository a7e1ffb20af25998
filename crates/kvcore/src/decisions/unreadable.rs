//! Finds the partitions with keys that no running replica can read.

use std::collections::BTreeMap;

use placement::{NodeId, PartitionId};

use crate::report::{RaftReport, Reports};

/// Returns the partitions that no rebuild can complete, each with its most advanced replica. The other
/// replicas cannot use that replica's rows, so their ranges may be too wide.
#[must_use]
pub fn stuck_partitions(reports: &Reports) -> BTreeMap<PartitionId, (NodeId, &RaftReport)> {
    let rank = |raft: &RaftReport| (raft.applied, !raft.is_damaged, !raft.unreadable.is_empty());

    let mut furthest: BTreeMap<PartitionId, (NodeId, &RaftReport)> = BTreeMap::new();
    for (node, report) in reports {
        for replica in report.replicas.iter().filter(|replica| !replica.raft.is_set_aside) {
            let known = furthest.entry(replica.partition).or_insert((*node, &replica.raft));
            if rank(&replica.raft) > rank(known.1) {
                *known = (*node, &replica.raft);
            }
        }
    }

    furthest.retain(|_, (_, raft)| !raft.unreadable.is_empty());
    furthest
}
