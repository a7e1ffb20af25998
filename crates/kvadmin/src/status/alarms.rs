//! Collects the alarms of one node, and of the whole cluster.

use std::collections::{BTreeMap, BTreeSet};

use kvapi::alarms::{ActiveAlarm, AlarmKind};
use kvapi::{Alarm, NodeStatus};
use kvcore::decisions::links;
use kvcore::report::{AlarmReport, NodeReport, Reports};
use placement::NodeId;

use super::health_summary::is_down;
use super::plans::{name_of, with_names};
use super::words::all_of;
use crate::view::View;

/// Returns a node's own alarms, and the alarms for its links to peers.
pub(super) fn of_node(report: &NodeReport, view: Option<&View>) -> Vec<Alarm> {
    let mut alarms: Vec<_> = report.alarms.iter().map(|alarm| named(alarm, view)).collect();
    let Some(view) = view else { return alarms };

    for (peer, reason) in broken_links(view, report) {
        // A node that has left has no name.
        if let Some(name) = view.name_of(peer) {
            alarms.push(alarm(AlarmKind::PeerUnreachable, format!("{name}: {reason}")));
        }
    }
    alarms
}

/// Returns the cluster's alarms. A down node is one alarm, however many peers cannot reach it.
#[must_use]
pub fn of_cluster(view: &View, nodes: &[NodeStatus], reports: &Reports) -> Vec<ActiveAlarm> {
    let down = nodes.iter().filter(is_down);
    let mut alarms: Vec<_> = down.map(|node| node_down(view, node, reports)).collect();

    for node in nodes {
        let reported = reports.get(&node.id).into_iter().flat_map(|report| &report.alarms);
        alarms.extend(reported.map(|alarm| raised_by(node, named(alarm, Some(view)))));
    }
    alarms.extend(unreachable_nodes(view, nodes, reports));

    let mut seen = BTreeSet::new();
    alarms.retain(|alarm| seen.insert((alarm.code.clone(), alarm.detail.clone())));
    alarms
}

fn node_down(view: &View, node: &NodeStatus, reports: &Reports) -> ActiveAlarm {
    let reason = reports.values().find_map(|report| report.unreachable.get(&node.id));
    let reason = reason.map_or("not responding", String::as_str);

    let mut detail = format!("{} ({}): {reason}", node.name, node.zone);
    if let Some(witness) = links::witness(reports, node.id) {
        detail += &format!("; {} still receives its heartbeats", name_of(view, witness));
    }
    ActiveAlarm::new(alarm(AlarmKind::NodeDown, detail), Some(node))
}

fn raised_by(node: &NodeStatus, alarm: Alarm) -> ActiveAlarm {
    let is_about_others = matches!(
        AlarmKind::of(&alarm.code),
        Some(
            AlarmKind::NotRepaired
                | AlarmKind::MoveStalled
                | AlarmKind::ReplicaOutpaced
                | AlarmKind::LeaderChurn
                | AlarmKind::TtlsExtended
                | AlarmKind::EvictedNodeReturns
        )
    );
    if is_about_others {
        return ActiveAlarm::new(alarm, None);
    }

    let detail = format!("{}: {}", node.name, alarm.detail);
    ActiveAlarm::new(Alarm { detail, ..alarm }, Some(node))
}

/// Returns an alarm for each node that responds to this node, but that others cannot reach directly.
fn unreachable_nodes(view: &View, nodes: &[NodeStatus], reports: &Reports) -> Vec<ActiveAlarm> {
    let mut unreachable_from: BTreeMap<NodeId, (Vec<&str>, String)> = BTreeMap::new();
    for node in nodes {
        let Some(report) = reports.get(&node.id) else { continue };
        for (peer, reason) in
            broken_links(view, report).filter(|(peer, _)| reports.contains_key(peer))
        {
            let (names, _) = unreachable_from.entry(peer).or_insert((Vec::new(), reason));
            names.push(node.name.as_str());
        }
    }

    let alarms = nodes.iter().filter_map(|node| {
        let (names, reason) = unreachable_from.get(&node.id)?;
        let detail = format!("{} cannot be reached by {}: {reason}", node.name, all_of(names));
        Some(ActiveAlarm::new(alarm(AlarmKind::PeerUnreachable, detail), Some(node)))
    });
    alarms.collect()
}

/// Returns the peers to which a node has no direct connection, with the reasons.
fn broken_links(view: &View, report: &NodeReport) -> impl Iterator<Item = (NodeId, String)> {
    let unreachable = report.unreachable.iter().map(|(peer, reason)| (*peer, reason.clone()));
    let relayed = report.relayed.iter().map(|(peer, relay)| {
        let relay = name_of(view, *relay);
        (*peer, format!("no direct connection; traffic is relayed through {relay}"))
    });
    unreachable.chain(relayed)
}

/// Replaces the IDs of nodes with their names.
fn named(alarm: &AlarmReport, view: Option<&View>) -> Alarm {
    let detail = match view {
        Some(view) => with_names(&alarm.detail, view),
        None => alarm.detail.clone(),
    };
    Alarm { code: alarm.code.clone(), detail }
}

fn alarm(kind: AlarmKind, detail: String) -> Alarm {
    Alarm { code: kind.code().to_owned(), detail }
}
