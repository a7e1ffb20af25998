//! How large a cluster can grow with its number of partitions.

use crate::output::bytes;

/// With fewer partitions per node, data and leaders spread unevenly.
const PARTITIONS_PER_NODE: u32 = 30;
/// A replica is moved and repaired as a whole.
const PARTITION_BYTES_MAX: u64 = 10 << 30;
/// The balance of so few nodes is no reason to move to another cluster, as long as each can lead a partition.
const SMALL_CLUSTER: u32 = 8;
/// Even one partition uses so many nodes.
const REPLICAS: u32 = 3;

fn limits(partitions: u32) -> (u32, u64) {
    (
        (partitions / PARTITIONS_PER_NODE).max(partitions.clamp(REPLICAS, SMALL_CLUSTER)),
        u64::from(partitions) * PARTITION_BYTES_MAX,
    )
}

/// What so many partitions are enough for.
pub fn describe(partitions: u32) -> String {
    let (nodes, data) = limits(partitions);
    format!(
        "a partition count of {partitions} suits up to {nodes} nodes and {} of data",
        bytes(data)
    )
}

/// A warning if a cluster has more nodes or more data, not counting replicas, than its partitions suit.
pub fn outgrown(partitions: u32, nodes: usize, data_bytes: u64) -> Option<String> {
    let (nodes_max, bytes_max) = limits(partitions);
    (nodes > nodes_max as usize || data_bytes > bytes_max).then(|| {
        format!(
            "{}, but the cluster has {nodes} nodes and {}: move to a cluster with more partitions \
             with `kvctl mirror`",
            describe(partitions),
            bytes(data_bytes)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_outgrows_its_partitions_by_nodes_or_by_data() {
        assert_eq!(
            describe(4096),
            "a partition count of 4096 suits up to 136 nodes and 40.00 TiB of data"
        );
        assert_eq!(outgrown(256, 8, 2560 << 30), None);
        assert_eq!(outgrown(16, 6, 0), None);
        for (partitions, nodes, data) in [(256, 9, 0), (256, 3, 2561 << 30), (2, 6, 0)] {
            assert!(
                outgrown(partitions, nodes, data).is_some_and(|it| it.contains("`kvctl mirror`"))
            );
        }
    }
}
