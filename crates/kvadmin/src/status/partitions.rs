//! The size and request rate of partitions, for operators and for Prometheus.

use std::fmt::Write as _;

use kvapi::admin::{PartitionReport, PartitionStats, ReplicaRole, ReplicaStats};
use kvcore::report::{NodeReport, RaftRole, ReplicaReport, Reports};
use placement::NodeName;

use super::nodes::role;
use crate::view::View;

/// Maximum number of replicas with their own metric series; the busiest are chosen. A node of the
/// largest planned cluster holds about a hundred.
const SERIES_MAX: usize = 256;

/// The response to `GET /v1/admin/partitions`. Lists the leaders, or every replica if `all` is set.
/// With `everywhere`, it also names the nodes that did not report.
pub fn partitions(view: &View, reports: &Reports, all: bool, everywhere: bool) -> PartitionReport {
    let mut response = PartitionReport::default();
    for (node, record) in &view.state.nodes {
        let name = &record.registration.name;
        match reports.get(node) {
            Some(report) => response.partitions.extend(stats(report, name, all)),
            None if everywhere => response.missing.push(name.clone()),
            None => {}
        }
    }
    response.missing.sort();
    let leader_first = |it: &ReplicaStats| (it.stats.partition, it.role != ReplicaRole::Leader);
    response.partitions.sort_by_key(|it| (leader_first(it), it.node.clone()));
    response
}

fn stats<'a>(
    report: &'a NodeReport,
    node: &'a NodeName,
    all: bool,
) -> impl Iterator<Item = ReplicaStats> + 'a {
    let is_listed = move |replica: &&ReplicaReport| all || replica.raft.role == RaftRole::Leader;
    report.replicas.iter().filter(is_listed).map(|replica| ReplicaStats {
        stats: PartitionStats {
            partition: replica.partition,
            keys: replica.keys,
            bytes: replica.bytes,
            reads_per_second: replica.millireads as f64 / 1000.0,
            writes_per_second: replica.milliwrites as f64 / 1000.0,
        },
        node: node.clone(),
        role: role(replica.raft.role),
    })
}

/// Renders the statistics of the busiest replicas in the Prometheus text format.
pub fn series(report: &NodeReport) -> String {
    let mut busiest: Vec<&ReplicaReport> = report.replicas.iter().collect();
    busiest.sort_by_key(|replica| {
        let requests = replica.millireads.saturating_add(replica.milliwrites);
        (std::cmp::Reverse(requests), replica.partition)
    });
    busiest.truncate(SERIES_MAX);
    busiest.sort_by_key(|replica| replica.partition);

    type Measure = fn(&ReplicaReport) -> f64;
    let measures: [(&str, &str, Measure); 4] = [
        ("ringkv_partition_keys", "Estimated number of keys in the local replica.", |it| {
            it.keys as f64
        }),
        ("ringkv_partition_bytes", "Estimated size of the local replica in bytes.", |it| {
            it.bytes as f64
        }),
        (
            "ringkv_partition_reads_per_second",
            "Recent rate of reads served by the local replica.",
            |it| it.millireads as f64 / 1000.0,
        ),
        (
            "ringkv_partition_writes_per_second",
            "Recent rate of writes accepted by the local leader.",
            |it| it.milliwrites as f64 / 1000.0,
        ),
    ];

    let mut text = String::new();
    for (name, help, measure) in measures {
        // Writing to a string does not fail.
        let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} gauge");
        for replica in &busiest {
            let _ = writeln!(
                text,
                "{name}{{partition=\"{}\"}} {}",
                replica.partition,
                measure(replica)
            );
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use kvcore::report::RaftReport;
    use placement::PartitionId;

    use super::*;

    #[test]
    fn the_metrics_cover_only_the_busiest_replicas() {
        let replica = |number: u32| ReplicaReport {
            partition: PartitionId::new(number),
            raft: RaftReport::default(),
            keys: 10,
            bytes: 1000,
            millireads: if number >= 100 { 1500 } else { 0 },
            milliwrites: 0,
        };
        let report =
            NodeReport { replicas: (0..400).map(replica).collect(), ..NodeReport::default() };
        let text = series(&report);
        assert_eq!(text.lines().filter(|line| !line.starts_with('#')).count(), 4 * SERIES_MAX);
        assert!(text.contains("ringkv_partition_reads_per_second{partition=\"100\"} 1.5\n"));
        assert!(!text.contains("partition=\"99\""));
    }
}
