//! The cluster's health in three sentences: what is unavailable, what the next failure would stop, and what to do.
//!
//! The first two count live replicas, never configured replicas.

use std::collections::{BTreeMap, BTreeSet};

use kvapi::admin::{AvailabilityStatus, NodeStage, NodeStatus};
use kvcore::cluster::{Health, returned};
use migration::{Phase, Plan, PlanKind, Stage};
use placement::{Availability, Change, NodeId, NodeState, Redundancy, Zone};

use super::in_maintenance;
use super::plans::{can_roll_back, grace_ends_at, name_of};
use super::words::{all_of, any_of, count, sorted};
use crate::observability::alarms::{Notice, Standing};
use crate::view::View;

/// More nodes than this are counted in the sentence about risks, so that it stays on one line.
const NAMED_MAX: usize = 4;

/// What can be served, in numbers and in words. The nodes stand by zone and name.
pub fn availability(
    view: &View,
    nodes: &[NodeStatus],
    partitions: &Availability,
    cluster_group: &Availability,
) -> AvailabilityStatus {
    let down: Vec<&NodeStatus> = nodes.iter().filter(is_down).collect();
    // An election passes by itself.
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

/// Whether a node is missed. Nobody misses one that was given up, and one that has just registered may not
/// have been reached yet.
pub fn is_down(node: &&NodeStatus) -> bool {
    let is_new = node.stage != NodeStage::Member && node.health == kvapi::Health::Up;
    node.info.is_none() && node.state != NodeState::Removed && !is_new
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
        lost => {
            let verb = if lost == 1 { "has" } else { "have" };
            (format!("{lost} of {all} partitions {verb} no leader"), ": ")
        }
    };
    are_down.map_or_else(|| text.clone(), |are_down| format!("{text}{cause}{are_down}"))
}

/// How much would stop, and the losses that would do it.
fn at_risk(
    view: &View,
    nodes: &[NodeStatus],
    partitions: &Availability,
    cluster_group: &Availability,
) -> String {
    let live = nodes.iter().filter(|node| node.info.is_some() && node.stage == NodeStage::Member);
    let zones: BTreeSet<&Zone> = live.clone().map(|node| &node.zone).collect();
    let (by_node, by_zone) = (&partitions.stopped_by_node, &partitions.stopped_by_zone);
    let of_a_node = by_node.values().max().copied().unwrap_or(0);
    let of_a_zone = by_zone.values().max().copied().unwrap_or(0);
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
    let stopped = |most| format!("up to {}", count(most, "partition"));
    match (of_a_node, of_a_zone) {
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
            format!("membership changes if {} fails", names(&cluster_group.stopped_by_node))
        }
        (0, 0) if partitions.read_only > 0 => {
            "nothing more; reads continue even if any one node or zone fails".to_owned()
        }
        (0, 0) => "nothing, even if any one node or zone fails".to_owned(),
        (0, _) => format!("{} if {zone} fails", stopped(of_a_zone)),
        (_, _) if of_a_zone > of_a_node => {
            format!("{} if {node} fails; {of_a_zone} if {zone}", stopped(of_a_node))
        }
        (_, _) => format!("{} if {node} fails", stopped(of_a_node)),
    }
}

/// What an operator would do next; none if there is nothing to do.
pub fn next_step(
    view: &View,
    nodes: &[NodeStatus],
    availability: &AvailabilityStatus,
) -> Option<String> {
    let plan = view.state.plans.iter().rev().find(|plan| !plan.is_over());
    let elect = || "wait a few seconds: partitions are electing a leader".to_owned();
    let is_lost = |partition: &placement::PartitionId| {
        let survivor = view.state.survivor(*partition).map(|(survivor, _)| survivor.member);
        let mut replicas = view.state.voters(*partition).into_iter().chain(survivor);
        replicas.all(|replica| view.state.is_barred(replica.node))
    };
    let lost = || {
        "partitions have no replica left: `kvctl recover --restart-empty` restarts them without keys".to_owned()
    };
    let left_out = || {
        let mut alarms =
            nodes.iter().filter_map(|node| node.info.as_ref()).flat_map(|it| &it.alarms);
        Some(alarms.find(|it| it.code == Notice::DataLeftOut.code())?.detail.clone())
    };
    let has_evicted_owners = !view.state.barred_members().is_empty();
    let refill = || "start more nodes, then `kvctl join`: the owners were evicted".to_owned();
    left_out()
        .or_else(|| restart(view, nodes, availability))
        .or_else(|| availability.without_majority.iter().any(is_lost).then(lost))
        .or_else(|| (availability.partitions_electing > 0).then(elect))
        .or_else(|| free_space(nodes))
        .or_else(|| correct(nodes))
        .or_else(|| plan.and_then(|plan| plan_step(view, plan)))
        .or_else(|| staged(view))
        .or_else(|| end_maintenance(view))
        .or_else(|| grow(nodes, &view.ring.redundancy()))
        .or_else(|| has_evicted_owners.then(refill))
        .or_else(|| plan.and_then(|plan| grace(view, plan)))
}

/// Nodes that are down come first, unless they are being given up: they are why the rest does not go on.
fn restart(view: &View, nodes: &[NodeStatus], availability: &AvailabilityStatus) -> Option<String> {
    let open = view.state.plans.iter().filter(|plan| !plan.is_over());
    let changes = open.flat_map(|plan| &plan.changes).chain(&view.state.draft);
    let needed = view.state.waited_for();
    let given_up = changes.filter_map(given_up).filter(|node| !needed.contains(node));
    let given_up: Vec<NodeId> = given_up.collect();
    let is_missed = |node: &&NodeStatus| {
        is_down(node) && node.stage != NodeStage::Replacement && !given_up.contains(&node.id)
    };
    let is_up = |node: NodeId| view.node(node).is_some_and(|it| it.health == Health::Up);
    let is_succeeded = |node: &NodeStatus| view.state.successor(node.id).is_some_and(is_up);
    let (succeeded, down): (Vec<&NodeStatus>, Vec<_>) =
        nodes.iter().filter(is_missed).partition(|node| is_succeeded(node));
    // Spares hold nothing, and can wait.
    let can_wait = down.iter().all(|node| node.state == NodeState::Spare);
    if let Some(NodeStatus { name, .. }) = succeeded.first().filter(|_| can_wait) {
        return Some(format!(
            "a new {name} is ready to replace the dead one: `kvctl replace {name} --now`"
        ));
    }
    let first = down.first()?;
    let start = format!("restart {}", all_of(down.iter().map(|node| &node.name)));
    let name = &first.name;
    if down.len() > 1 && down.len() + 1 == nodes.len() {
        let here = nodes.iter().find(|node| node.info.is_some()).map(|node| &node.name)?;
        return Some(format!("{here} cannot reach any other node: query another node, or {start}"));
    }
    Some(match first.stage {
        // A majority has to be back before anything else helps.
        _ if availability.partitions_without_leader > availability.partitions_electing
            || !availability.can_change_membership =>
        {
            let disks = if down.len() == 1 { "its disk is" } else { "their disks are" };
            format!("{start}; if {disks} lost, `kvctl recover`")
        }
        _ if !availability.is_full || down.len() > 1 => start,
        NodeStage::Member => format!(
            "{start}; if its disk is lost, start it with a new, empty data directory, then \
             `kvctl replace {name} --now`"
        ),
        // Cancelled, a repair would only begin again.
        _ if view.state.plans.iter().any(|it| it.is_moving() && it.kind != PlanKind::Repair) => {
            format!("{start}, or `kvctl migrate cancel`")
        }
        _ if first.state != NodeState::Spare => start,
        _ => format!("{start}, or remove it: `kvctl remove {name}`"),
    })
}

fn has_full_disk(node: &&NodeStatus) -> bool {
    node.stage == NodeStage::Member && node.info.as_ref().is_some_and(|info| !info.disk_ok)
}

/// Full disks: writes stop when there are more of them.
fn free_space(nodes: &[NodeStatus]) -> Option<String> {
    let full: Vec<_> = nodes.iter().filter(has_full_disk).map(|node| &node.name).collect();
    (!full.is_empty()).then(|| format!("free disk space on {}", all_of(full)))
}

fn given_up(change: &Change) -> Option<NodeId> {
    match change {
        Change::Remove(node)
        | Change::Replace { old: node, new: _ }
        | Change::ReplaceLost { old: node, new: _ } => Some(*node),
        Change::Join(_) | Change::Drain(_) | Change::Reweight { .. } => None,
    }
}

/// What to do about a plan that has not ended.
fn plan_step(view: &View, plan: &Plan) -> Option<String> {
    let blocked = plan.moves.iter().any(|moved| matches!(moved.stage, Stage::Blocked { .. }));
    let id = plan.id;
    match plan.phase {
        _ if blocked => Some(format!("moves of plan {id} are blocked: `kvctl migrate why`")),
        Phase::Moving | Phase::Published { .. } if plan.paused => {
            Some(format!("plan {id} is paused: `kvctl migrate resume`"))
        }
        Phase::Moving if view.state.settings.copy_rate(&plan.changes) == 0 => Some(format!(
            "transfers of plan {id} are paused: `kvctl migrate throttle --bytes-per-second 64MiB`"
        )),
        Phase::Moving => Some(format!("plan {id} is in progress: `kvctl migrate watch`")),
        Phase::Published { .. } if is_in_grace(view, plan) => None,
        Phase::Published { .. } => {
            Some(format!("plan {id} is finishing: `kvctl migrate watch --wait`"))
        }
        Phase::Finished { .. } | Phase::Aborted { .. } => None,
    }
}

fn is_in_grace(view: &View, plan: &Plan) -> bool {
    plan.is_serving() && grace_ends_at(view, plan).is_some()
}

/// Nothing has to be done while old copies are kept; what can be done are opposite things.
fn grace(view: &View, plan: &Plan) -> Option<String> {
    let until = grace_ends_at(view, plan).filter(|_| plan.is_serving()).map(kvapi::moment::utc)?;
    let back = match can_roll_back(view, plan) {
        true => ", `kvctl migrate rollback` undoes the last plan",
        false => "",
    };
    Some(format!(
        "none; old replicas are kept until {until} (`kvctl migrate end-grace` deletes them{back})"
    ))
}

fn staged(view: &View) -> Option<String> {
    if let Some(node) = returned(&view.state, &view.state.draft) {
        let name = name_of(view, node);
        return Some(format!("{name} is back, and its removal is staged: `kvctl plan clear`"));
    }
    let is_staged = !view.state.draft.is_empty();
    is_staged.then(|| "changes are staged: `kvctl plan show`, then `kvctl plan apply`".to_owned())
}

/// A member that was started with settings that it cannot have, or with data of another history.
fn correct(nodes: &[NodeStatus]) -> Option<String> {
    nodes.iter().find_map(|node| {
        let alarms = &node.info.as_ref()?.alarms;
        let codes = [Standing::RegistrationRefused.code(), "history-differs"];
        let refused = alarms.iter().find(|it| codes.contains(&it.code.as_str()))?;
        Some(format!("{}: {}", node.name, refused.detail))
    })
}

fn end_maintenance(view: &View) -> Option<String> {
    let name = in_maintenance(view).into_iter().next()?;
    Some(format!("{name} is in maintenance: `kvctl node maintenance off {name}` when you are done"))
}

/// Spares to use, and nodes that are missing.
fn grow(nodes: &[NodeStatus], redundancy: &Redundancy) -> Option<String> {
    let is_spare =
        |node: &&NodeStatus| node.stage == NodeStage::Spare && node.state == NodeState::Spare;
    let spares: Vec<_> = nodes.iter().filter(is_spare).collect();
    match spares.as_slice() {
        [] if redundancy.under_replicated => Some(format!(
            "start more nodes, then `kvctl join`: the replication factor is {}",
            redundancy.replication_factor
        )),
        [] if redundancy.fewer_zones_than_replicas => Some(
            "start nodes in another zone: a zone holds several replicas of the same partition"
                .to_owned(),
        ),
        [] => None,
        [node] => {
            Some(format!("{} holds no data yet: `kvctl join {} --now`", node.name, node.name))
        }
        spares => Some(format!(
            "{} nodes hold no data yet: `kvctl join --all-spares --now`",
            spares.len()
        )),
    }
}

#[cfg(test)]
mod tests;
