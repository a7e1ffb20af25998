//! Sizing guidance: the number of nodes and the amount of data that a partition count supports.

use kvapi::words::{bytes, count};
use placement::PartitionBits;

/// A new cluster gets this many partitions per node, which keeps the busiest node about 3 % above the mean.
const PARTITIONS_PER_NODE: u32 = 30;
/// Recommended size limit, because a replica is moved and repaired as a whole.
const PARTITION_BYTES_MAX: u64 = 10 << 30;
/// Up to this many nodes, any partition count suits, as long as each node can lead a partition.
const SMALL_CLUSTER: u32 = 8;
/// Even a single partition uses this many nodes.
const REPLICAS: u32 = 3;
/// A node with more than this many times the mean load is worth a warning.
pub const SKEW_MAX: f64 = 1.25;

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

/// Returns whether a new cluster with this many nodes should have more partitions.
pub fn is_crowded(partitions: u32, nodes: usize) -> bool {
    let (nodes_max, _) = limits(partitions);
    nodes > nodes_max as usize
}

/// Returns a warning if a running cluster suffers from its partition count. Only a move to another
/// cluster helps, so this tolerates far more nodes than [`choose`] plans for. `data_bytes` is the
/// size before replication.
pub fn outgrown(partitions: u32, nodes: usize, data_bytes: u64) -> Option<String> {
    let mut symptoms = Vec::new();

    let skew = skew_min(partitions, nodes);
    if is_crowded(partitions, nodes) && skew > SKEW_MAX {
        symptoms.push(format!("the busiest of {nodes} nodes leads {skew:.2} times its share"));
    }

    let (_, bytes_max) = limits(partitions);
    if data_bytes > bytes_max {
        symptoms.push(format!(
            "a partition holds {} on average, more than the recommended {} GiB",
            bytes(data_bytes / u64::from(partitions.max(1))),
            PARTITION_BYTES_MAX >> 30
        ));
    }

    (!symptoms.is_empty()).then(|| {
        format!(
            "with only {}, {}: move to a cluster with more partitions with `kvctl mirror`, and size \
             that cluster with {PLANNING_FLAGS}",
            count(partitions, "partition"),
            symptoms.join(", and ")
        )
    })
}

/// Returns the busiest node's primaries over the mean, in the best ring of equal nodes. Replicas are
/// more numerous, so they spread at least as evenly.
fn skew_min(partitions: u32, nodes: usize) -> f64 {
    let mean = f64::from(partitions) / nodes.max(1) as f64;
    mean.ceil() / mean
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_choice_follows_the_table_in_the_sizing_guide() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/sizing.md");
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
    fn a_new_cluster_is_planned_generously() {
        assert_eq!(
            describe(4096),
            "a partition count of 4096 suits up to 136 nodes and 40.00 TiB of data"
        );
        assert!(!is_crowded(256, 8) && is_crowded(256, 9));
    }

    #[test]
    fn a_running_cluster_with_a_good_balance_has_not_outgrown_its_partitions() {
        for nodes in 0..=80 {
            assert_eq!(outgrown(256, nodes, 2560 << 30), None, "{nodes} nodes");
        }
        for (partitions, nodes) in [(1, 3), (4, 3), (16, 6), (16, 9), (1024, 300)] {
            assert_eq!(outgrown(partitions, nodes, 0), None, "{partitions} on {nodes} nodes");
        }
    }

    #[test]
    fn a_cluster_outgrows_its_partitions_by_its_balance_or_by_their_size() {
        for (partitions, nodes, data, symptom) in [
            (256, 81, 0, "the busiest of 81 nodes leads 1.27 times its share"),
            (16, 12, 0, "the busiest of 12 nodes leads 1.50 times its share"),
            (2, 6, 0, "the busiest of 6 nodes leads 3.00 times its share"),
            (256, 9, 3072 << 30, "a partition holds 12.00 GiB on average"),
        ] {
            let warning = outgrown(partitions, nodes, data).expect(symptom);
            let expected = format!("with only {partitions} partitions, {symptom}");
            assert!(warning.starts_with(&expected), "{warning}");
            assert!(warning.contains("`kvctl mirror`"), "{warning}");
        }
    }
}
