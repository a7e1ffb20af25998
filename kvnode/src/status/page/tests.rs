//! Tests of the cluster description for the web UI.

use std::time::Duration;

use kvadmin::status;
use kvadmin::test_cluster::{first_view, name, reports};

use super::*;

/// Describes a three-node cluster in which the nodes `down` are down.
fn seen(down: &[u128], traffic: &RecentTraffic) -> Cluster {
    seen_with(down, traffic, |_| ())
}

fn seen_with(down: &[u128], traffic: &RecentTraffic, change: fn(&mut ClusterStatus)) -> Cluster {
    let view = first_view();
    let reports = reports(&view, down);
    let mut status = status::status(&view, Duration::ZERO, &reports, false);
    change(&mut status);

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
fn a_drained_node_shows_the_replicas_that_it_keeps() {
    let cluster = seen_with(&[], &RecentTraffic::default(), |status| {
        status.nodes[0].state = placement::NodeState::Draining;
        status.nodes[0].replicas = 0;
    });

    assert_eq!(cluster.nodes[0].replicas, 16);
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
