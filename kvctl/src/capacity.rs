//! Sizing guidance: the number of nodes and the amount of data that a partition count supports.

use placement::PartitionBits;

use crate::output::{bytes, count};

/// With fewer partitions per node, data and leaders spread unevenly.
const PARTITIONS_PER_NODE: u32 = 30;
/// Recommended size limit, because a replica is moved and repaired as a whole.
const PARTITION_BYTES_MAX: u64 = 10 << 30;
/// Up to this many nodes, imbalance does not justify moving to another cluster, as long as each
/// node can lead a partition.
const SMALL_CLUSTER: u32 = 8;
/// Even a single partition uses this many nodes.
const REPLICAS: u32 = 3;

/// The default number of partitions, and the fewest that [`choose`] returns.
pub const PARTITIONS_DEFAULT: u32 = PartitionBits::DEFAULT.count();
/// The most partitions that a cluster can have.
pub const PARTITIONS_MAX: u32 = 1 << PartitionBits::MAX;
/// The flags with which `kvctl init` chooses the number of partitions.
pub const PLANNING_FLAGS: &str = "`kvctl init --planned-nodes` or `--planned-data-size`";

/// The most nodes and bytes of data, not counting replicas, that a number of partitions suits.
pub fn limits(partitions: u32) -> (u32, u64) {
    (
        (partitions / PARTITIONS_PER_NODE).max(partitions.clamp(REPLICAS, SMALL_CLUSTER)),
        u64::from(partitions) * PARTITION_BYTES_MAX,
    )
}

/// The number of partitions for a cluster of this size, as in the table in `docs/sizing.md`.
pub fn choose(nodes: u32, data_bytes: u64) -> u32 {
    let rows = (PartitionBits::DEFAULT.get()..PartitionBits::MAX).step_by(2);
    let mut counts = rows.map(|bits| 1_u32 << bits);
    let found = counts.find(|partitions| {
        let (nodes_max, bytes_max) = limits(*partitions);
        nodes <= nodes_max && data_bytes <= bytes_max
    });
    found.unwrap_or(PARTITIONS_MAX)
}

/// Says how many partitions [`choose`] returns, and why.
pub fn explain_choice(nodes: u32, data_bytes: Option<u64>) -> String {
    let partitions = choose(nodes, data_bytes.unwrap_or(0));
    let data = data_bytes.map(|it| format!(" and {} of data", bytes(it))).unwrap_or_default();
    let reason = match partitions {
        PARTITIONS_DEFAULT => "the minimum is enough".to_owned(),
        _ => format!(
            "that leaves at least {PARTITIONS_PER_NODE} partitions per node and at most {} GiB per \
             partition",
            PARTITION_BYTES_MAX >> 30
        ),
    };
    format!("Chose {partitions} partitions for {}{data}: {reason}.", count(nodes, "node"))
}

/// Describes the cluster size that `partitions` supports.
pub fn describe(partitions: u32) -> String {
    let (nodes, data) = limits(partitions);
    format!(
        "a partition count of {partitions} suits up to {nodes} nodes and {} of data",
        bytes(data)
    )
}

/// Returns a warning if a cluster has more nodes or data than its partition count supports.
/// `data_bytes` is the size before replication.
pub fn outgrown(partitions: u32, nodes: usize, data_bytes: u64) -> Option<String> {
    let (nodes_max, bytes_max) = limits(partitions);
    (nodes > nodes_max as usize || data_bytes > bytes_max).then(|| {
        format!(
            "{}, but the cluster has {nodes} nodes and {}: move to a cluster with more partitions \
             with `kvctl mirror`, and size that cluster with {PLANNING_FLAGS}",
            describe(partitions),
            bytes(data_bytes)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_choice_follows_the_table_in_the_sizing_guide() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/sizing.md");
        let page = std::fs::read_to_string(path).unwrap();
        let mut expected = PARTITIONS_DEFAULT;
        let mut nodes_min = 1;
        let mut bytes_min = 1;
        for row in page.lines().filter(|line| line.starts_with("| up to ")) {
            let numbers: Vec<f64> = row.split(' ').filter_map(|word| word.parse().ok()).collect();
            let [tebibytes, nodes, partitions] = numbers[..] else { panic!("{row}") };
            let (nodes_max, bytes_max) = (nodes as u32, ((tebibytes * 1024.0) as u64) << 30);
            assert_eq!(partitions as u32, expected, "{row}");
            assert_eq!(limits(expected), (nodes_max, bytes_max), "{row}");
            for (nodes, data) in [(nodes_min, 0), (1, bytes_min), (nodes_max, bytes_max)] {
                assert_eq!(choose(nodes, data), expected, "{nodes} nodes, {data} bytes");
            }
            (expected, nodes_min, bytes_min) = (expected * 4, nodes_max + 1, bytes_max + 1);
        }
        assert_eq!(expected, PARTITIONS_MAX * 4, "the table must end at the maximum");
        assert_eq!(choose(u32::MAX, u64::MAX), PARTITIONS_MAX);
    }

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
