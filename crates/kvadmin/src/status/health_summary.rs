//! The cluster's health in two sentences: what is unavailable, and what the next failure would
//! stop.
//!
//! Both count live replicas, never configured replicas.

use std::collections::{BTreeMap, BTreeSet};

use kvapi::admin::{AvailabilityStatus, NodeStage, NodeStatus};
use kvapi::alarms::AlarmKind;
use kvcore::Level;
use kvcore::report::{OTHER_NODE, RELEASE_TOO_OLD, RaftRole, Reports};
use placement::{Availability, NodeId, NodeState, Zone};

use super::plans::name_of;
use super::words::{all_of, any_of, count, sorted};
use crate::view::View;

/// Above this many nodes, the risk sentence gives a count instead of names, so that it fits on one
/// line.
const NAMED_MAX: usize = 4;

/// Returns the cluster's availability, as numbers and sentences. `nodes` must be sorted by zone and
/// name.
pub fn availability(
    view: &View,
    nodes: &[NodeStatus],
    partitions: &Availability,
    cluster_group: &Availability,
) -> AvailabilityStatus {
    let down: Vec<&NodeStatus> = nodes.iter().filter(is_down).collect();
    // An election ends without intervention.
    let can_change_membership = cluster_group.without_leader == cluster_group.electing;
    let named = |nodes: &BTreeMap<NodeId, u32>| {
        nodes
            .iter()
            .filter_map(|(node, count)| Some((view.name_of(*node)?.clone(), *count)))
            .collect()
    };

    AvailabilityStatus {
        now: now(view, partitions, can_change_membership, nodes),
        at_risk: at_risk(view, nodes, partitions, cluster_group),
        is_full: partitions.without_leader == 0
            && partitions.read_only == 0
            && can_change_membership,
        partitions_without_leader: partitions.without_leader,
        partitions_electing: partitions.electing,
        without_majority: Vec::new(),
        partitions_read_only: partitions.read_only,
        partitions_under_replicated: partitions.under_replicated,
        can_change_membership,
        nodes_down: down.iter().map(|node| node.name.clone()).collect(),
        nodes_behind: named(&partitions.behind_by_node),
        stopped_by_node: named(&partitions.stopped_by_node),
        stopped_by_zone: partitions.stopped_by_zone.clone(),
    }
}

/// Adds the partitions whose replicas differ. From [`Level::VERDICTS`], they reject requests for some keys.
pub fn add_disputes(availability: &mut AvailabilityStatus, reports: &Reports, level: Level) {
    let replicas = reports.values().flat_map(|report| &report.replicas);
    let leaders = replicas.filter(|replica| replica.raft.role == RaftRole::Leader);
    let differing = leaders.clone().filter(|leader| leader.raft.difference.is_some()).count();
    if level < Level::VERDICTS && differing > 0 {
        let partitions = count(u32::try_from(differing).unwrap_or(u32::MAX), "partition");
        availability.at_risk = format!("reads of {partitions}, whose replicas differ");
    }

    let disputed = leaders.filter(|leader| leader.raft.has_disputed_keys).count();
    if disputed == 0 {
        return;
    }

    let partitions = count(u32::try_from(disputed).unwrap_or(u32::MAX), "partition");
    let keys = format!("some keys of {partitions}, whose replicas differ");
    availability.now = match availability.is_full {
        true => keys,
        false => format!("{}; {keys}", availability.now),
    };
    availability.at_risk =
        format!("the data of {partitions}: a failure may destroy the only correct replica");
    availability.is_full = false;
}

/// Whether a node is reported as down. Evicted nodes are not, nor is a node that has just
/// registered and may not have been reached yet.
pub fn is_down(node: &&NodeStatus) -> bool {
    let is_new = node.stage != NodeStage::Member && node.health == kvapi::Health::Up;
    node.info.is_none() && node.state != NodeState::Removed && !is_new
}

/// Whether a node with another data directory listens at a node's address.
pub fn is_displaced(reports: &Reports, node: NodeId) -> bool {
    let mut reasons = reports.values().filter_map(|report| report.unreachable.get(&node));
    reasons.any(|reason| reason.contains(OTHER_NODE))
}

/// Whether the process at a node's address does not support the cluster's feature level.
pub fn runs_old_release(reports: &Reports, node: NodeId) -> bool {
    let mut reasons = reports.values().filter_map(|report| report.unreachable.get(&node));
    !reports.contains_key(&node) && reasons.any(|reason| reason.contains(RELEASE_TOO_OLD))
}

fn now(
    view: &View,
    partitions: &Availability,
    can_change_membership: bool,
    nodes: &[NodeStatus],
) -> String {
    let all = partitions.groups;

    let down: Vec<&NodeStatus> = nodes.iter().filter(is_down).collect();
    let are_down = (!down.is_empty()).then(|| {
        let name = |node: &&NodeStatus| format!("{} ({})", name_of(view, node.id), node.zone);
        let names = all_of(down.iter().map(name));
        format!("{names} {} down", if down.len() == 1 { "is" } else { "are" })
    });

    let (text, cause) = match partitions.without_leader {
        0 if !can_change_membership => {
            (format!("membership changes; all {all} partitions are served"), "; ")
        }
        0 if partitions.read_only > 0 => {
            let disks = all_of(nodes.iter().filter(has_full_disk).map(|node| &node.name));
            let read_only = partitions.read_only;
            (format!("writes to {read_only} of {all} partitions: no disk space on {disks}"), "; ")
        }
        0 => (format!("all {}", count(all, "partition")), "; "),
        lost if lost == partitions.electing => {
            let verb = if lost == 1 { "is" } else { "are" };
            (format!("{lost} of {all} partitions {verb} electing a leader"), "; ")
        }
        lost if lost == partitions.unreadable => {
            (format!("{lost} of {all} partitions: no running replica is intact and current"), "; ")
        }
        lost => {
            let verb = if lost == 1 { "has" } else { "have" };
            (format!("{lost} of {all} partitions {verb} no leader"), ": ")
        }
    };

    let has_stall = |node: &&NodeStatus| {
        node.info
            .iter()
            .flat_map(|it| &it.alarms)
            .any(|it| it.code == AlarmKind::NodeStalled.code())
    };
    let stalled: Vec<_> = nodes.iter().filter(has_stall).map(|node| &node.name).collect();
    let are_stalled = (!stalled.is_empty()).then(|| {
        format!("{} {} stalled", all_of(&stalled), if stalled.len() == 1 { "is" } else { "are" })
    });

    let damaged = partitions.damaged_by_node.iter().map(|(node, replicas)| {
        format!("{} has {}", name_of(view, *node), count(*replicas, "damaged replica"))
    });

    let causes: Vec<String> = are_down.into_iter().chain(are_stalled).chain(damaged).collect();
    if causes.is_empty() { text } else { format!("{text}{cause}{}", causes.join("; ")) }
}

/// Describes which further failures would make how many partitions unavailable.
fn at_risk(
    view: &View,
    nodes: &[NodeStatus],
    partitions: &Availability,
    cluster_group: &Availability,
) -> String {
    let live = nodes.iter().filter(|node| node.info.is_some() && node.stage == NodeStage::Member);
    let zones: BTreeSet<&Zone> = live.clone().map(|node| &node.zone).collect();
    let by_node = &partitions.stopped_by_node;
    let by_zone = &partitions.stopped_by_zone;
    let max_by_node = by_node.values().max().copied().unwrap_or(0);
    let max_by_zone = by_zone.values().max().copied().unwrap_or(0);

    let names = |nodes: &BTreeMap<NodeId, u32>| {
        any_of(sorted(nodes.keys().map(|node| name_of(view, *node))))
    };
    let node = match by_node.len() == live.count() && by_node.len() > 2 {
        true => "another node".to_owned(),
        false if by_node.len() > NAMED_MAX => format!("one of {} nodes", by_node.len()),
        false => names(by_node),
    };
    let zone = match by_zone.len() == zones.len() && by_zone.len() > 1 {
        true => "another zone".to_owned(),
        false => format!("zone {}", any_of(by_zone.keys())),
    };

    let stopped = |most| format!("up to {} would be unavailable", count(most, "partition"));
    match (max_by_node, max_by_zone) {
        (0, 0) if partitions.with_leader() == 0 && partitions.electing > 0 => {
            "unknown until leaders are elected".to_owned()
        }
        _ if partitions.without_leader > partitions.electing && partitions.with_leader() > 0 => {
            let lost = partitions.without_leader - partitions.electing;
            format!(
                "the data of {}: another failure may destroy the last replica",
                count(lost, "partition")
            )
        }
        (0, 0) if partitions.with_leader() == 0 => {
            "all partitions are already unavailable".to_owned()
        }
        (0, 0) if !cluster_group.stopped_by_node.is_empty() => {
            format!("the membership service, if {} fails", names(&cluster_group.stopped_by_node))
        }
        (0, 0) if partitions.read_only > 0 => {
            "nothing more; reads continue even if any one node or zone fails".to_owned()
        }
        (0, 0) => "nothing; all partitions stay available if any one node or zone fails".to_owned(),
        (0, _) => format!("{} if {zone} fails", stopped(max_by_zone)),
        (_, _) if max_by_zone > max_by_node => {
            format!("{} if {node} fails; {max_by_zone} if {zone}", stopped(max_by_node))
        }
        (_, _) => format!("{} if {node} fails", stopped(max_by_node)),
    }
}

pub(super) fn has_full_disk(node: &&NodeStatus) -> bool {
    node.stage == NodeStage::Member && node.info.as_ref().is_some_and(|info| !info.disk_ok)
}

#[cfg(test)]
mod tests;
