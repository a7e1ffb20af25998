//! Tests of the cluster description for the web UI.

use std::time::Duration;

use super::*;
use crate::http::tests::fake::{first_view, name, reports};
use crate::status;

/// Describes a three-node cluster in which the nodes `down` are down.
fn seen(down: &[u128], traffic: &RecentTraffic) -> Cluster {
    let view = first_view();
    let reports = reports(&view, down);
    let status = status::status(&view, Duration::ZERO, &reports, false);
    let input = PageInput {
        here: &name("n1"),
        at_ms: 1_700_000_000_000,
        view: &view,
        reports: &reports,
        status: &status,
        draft: None,
        events: &[],
        hot_keys: &BTreeMap::new(),
        traffic,
    };
    input.cluster()
}

#[test]
fn values_that_a_dead_node_does_not_report_are_absent() {
    let healthy = seen(&[], &RecentTraffic::default());
    assert_eq!((healthy.condition, &*healthy.seen_at), (Condition::Good, "22:13:20 UTC"));
    assert!(healthy.partitions.iter().all(|it| it.owners.len() == 3 && it.leader.is_some()));

    let cluster =
        seen(&[2], &RecentTraffic { steps: Vec::new(), unresponsive: vec![NodeId::from_u128(2)] });
    assert_eq!(cluster.condition, Condition::Degraded);
    assert!(cluster.available.ends_with("n2 (z2) is down"), "{}", cluster.available);
    let node = &cluster.nodes[1];
    assert_eq!((node.health, node.leaders, node.replicas), (Health::Down, 0, 16));
    assert_eq!((node.data_bytes, node.disk, &*node.version), (None, None, ""));
    assert!(cluster.partitions.iter().all(|it| it.leader.is_some_and(|leader| leader != 1)));
    assert_eq!(cluster.traffic.unresponsive, ["n2"]);

    let cluster = seen(&[2, 3], &RecentTraffic::default());
    assert_eq!(cluster.condition, Condition::Unavailable);
    assert!(cluster.partitions.iter().all(|it| it.leader.is_none()));
}

#[test]
fn rates_are_per_second() {
    let totals = Totals { failed: 25, ..Totals::default() };
    let traffic = RecentTraffic { steps: vec![None, Some(totals)], unresponsive: Vec::new() };
    let described = seen(&[], &traffic).traffic;
    assert_eq!(described.steps[0], None);
    let step = described.steps[1].unwrap();
    assert_eq!((step.failed_per_second, step.reads), (2.5, RequestStats::default()));
}
