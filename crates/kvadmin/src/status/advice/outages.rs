//! Advice for nodes that are down, and for replicas that are damaged or may have lost writes.

use kvapi::admin::{AvailabilityStatus, NodeStage, NodeStatus};
use kvcore::cluster::Health;
use kvcore::decisions::survey::Survey;
use kvcore::decisions::unreadable::{absent_holders, stuck_partitions};
use kvcore::report::{RaftReport, Reports};
use placement::{Change, NodeId, NodeName, NodeState};

use super::{IGNORE_DISK_SPACE, disk_space_advice, evicted};
use crate::status::health_summary::{is_displaced, is_down};
use crate::status::plans::name_of;
use crate::status::preconditions::{can_cancel, can_remove, can_undo_join, removal_shortage};
use crate::status::sizes::Shortage;
use crate::status::words::all_of;
use crate::view::View;

/// Says what a replacement does to the unpublished plan.
fn cancellation(view: &View, plan: &migration::Plan) -> String {
    if plan.lost().next().is_some() {
        format!(", which supersedes plan {} and evicts its dead nodes too", plan.id)
    } else if view.state.direct_plan == Some(plan.id) {
        format!(", which cancels plan {}", plan.id)
    } else {
        format!(", which cancels plan {} and stages its changes again", plan.id)
    }
}

/// Advice for nodes that are down, unless they are being evicted. It has high priority because such
/// nodes block other steps.
pub(super) fn restart(
    view: &View,
    nodes: &[NodeStatus],
    availability: &AvailabilityStatus,
    reports: &Reports,
) -> Option<String> {
    let open = view.state.plans.iter().filter(|plan| !plan.is_over());
    let changes = open.flat_map(|plan| &plan.changes).chain(&view.state.draft);
    let needed = view.state.awaited_nodes();
    let evicted = changes.filter_map(evicted).filter(|node| !needed.contains(node));
    let evicted: Vec<NodeId> = evicted.collect();

    let is_missing = |node: &&NodeStatus| {
        is_down(node)
            && node.stage != NodeStage::Replacement
            && !evicted.contains(&node.id)
            && view.state.restarted_empty(node.id).is_none()
            && (!view.state.is_idle_spare(node.id) || is_displaced(reports, node.id))
    };

    let is_up = |node: NodeId| view.node(node).is_some_and(|it| it.health == Health::Up);
    let has_successor = |node: &NodeStatus| view.state.successor(node.id).is_some_and(is_up);

    // A volume that is not mounted looks like a lost disk, but a replacement restores no majority.
    let is_awaited = |node: &&NodeStatus| {
        let is_voter = view.state.group0.iter().any(|voter| voter.node == node.id);
        let is_awaited_voter = is_voter && !availability.can_change_membership;
        is_down(node) && (needed.contains(&node.id) || is_awaited_voter)
    };
    let awaited: Vec<&NodeStatus> = nodes.iter().filter(is_awaited).collect();
    let lacks_directory =
        |node: &&NodeStatus| is_displaced(reports, node.id) || has_successor(node);
    if !awaited.is_empty() && awaited.iter().all(lacks_directory) {
        return Some(restore_directories(&awaited));
    }

    let (with_successor, down): (Vec<&NodeStatus>, Vec<_>) =
        nodes.iter().filter(is_missing).partition(|node| has_successor(node));

    let clear = if view.state.draft.is_empty() { "" } else { "`kvctl plan clear` and " };
    let moving = view.state.plans.iter().find(|plan| plan.is_moving());
    let cancels = moving.map(|plan| cancellation(view, plan)).unwrap_or_default();
    let replace = |name| format!("{clear}`kvctl replace {name} --now`{cancels}");
    // A replacement would cancel the drain and keep a node that the operator wants to remove.
    let is_draining =
        |node: NodeId| moving.is_some_and(|it| it.changes.contains(&Change::Drain(node)));
    let remove = |node, name| match removal_shortage(view, reports, node) {
        None => format!("{clear}`kvctl remove {name} --now`"),
        Some(shortage) => {
            let advice = disk_space_advice(view, shortage);
            format!("{advice} {clear}`kvctl remove {name} --now {IGNORE_DISK_SPACE}`")
        }
    };

    // Spares hold no data, so they can wait.
    let can_wait = down.iter().all(|node| node.state == NodeState::Spare);
    if let Some(NodeStatus { id, name, .. }) = with_successor.first().filter(|_| can_wait) {
        if is_draining(*id) {
            return Some(format!("{name} lost its data while draining: {}", remove(*id, name)));
        }
        let mut shortages = Shortage::of_replacing(view, reports, *id).into_iter();
        if let Some(shortage) = shortages.find(|it| Some(it.node) == view.state.successor(*id)) {
            let advice = disk_space_advice(view, shortage);
            return Some(format!(
                "{advice} {clear}`kvctl replace {name} --now {IGNORE_DISK_SPACE}`"
            ));
        }
        return Some(format!("a new {name} is ready to replace the dead one: {}", replace(name)));
    }

    let first = down.first()?;
    // A dead node and its replacement share a name.
    let names = down
        .iter()
        .enumerate()
        .filter(|(index, node)| down[..*index].iter().all(|it| it.name != node.name));
    let start = format!("restart {}", all_of(names.map(|(_, node)| &node.name)));
    let name = &first.name;
    if down.len() > 1 && nodes.iter().filter(|node| !is_down(node)).count() == 1 {
        let here = nodes.iter().find(|node| node.info.is_some()).map(|node| &node.name)?;
        return Some(format!("{here} cannot reach any other node: query another node, or {start}"));
    }

    let is_displaced = is_displaced(reports, first.id);
    Some(match first.stage {
        // Nothing else helps until a majority is back.
        _ if availability.partitions_without_leader
            > availability.partitions_electing + unreadable_partitions(view, reports)
            || !availability.can_change_membership =>
        {
            let disks = if down.len() == 1 { "its disk is" } else { "their disks are" };
            format!("{start}; if {disks} lost, `kvctl recover`")
        }
        _ if unreadable_partitions(view, reports) > 0 => {
            format!("{start}: the running replicas of some partitions are damaged")
        }
        _ if down.len() == 1 && view.state.maintenance.contains(&first.id) => format!(
            "{name} is in maintenance: when you are done, start it and run `kvctl node \
             maintenance off {name}`"
        ),
        _ if down.iter().all(|node| can_undo_join(view, node.id)) => {
            format!(
                "{start}, or return to the previous ring without losing writes: `kvctl migrate rollback`"
            )
        }
        _ if !availability.is_full || down.len() > 1 => start,
        NodeStage::Member if is_draining(first.id) => {
            format!(
                "{start}, so that its drain can finish; if its disk is lost, {}",
                remove(first.id, name)
            )
        }
        NodeStage::Member if is_displaced && has_evicted_namesake(view, name) => format!(
            "the node at {name}'s address has another data directory: if it is new, run `kvctl \
             replace {name} --now`{cancels}; if it is that of an evicted {name}, restart the node \
             with the right directory or an empty one"
        ),
        NodeStage::Member if is_displaced => {
            format!(
                "the node at {name}'s address has a new data directory: if it is {name}'s replacement, run `kvctl replace {name} --now`{cancels}"
            )
        }
        NodeStage::Member => format!(
            "{start}; if its disk is lost, start it with a new, empty data directory, then {}",
            replace(name)
        ),
        _ if view.state.plans.iter().any(can_cancel) => {
            format!("{start}, or `kvctl migrate cancel`")
        }
        _ if is_displaced && can_remove(view, first.id) => format!(
            "{name} was restarted without its data: `kvctl remove {name}` lets it register as a new node"
        ),
        _ if can_remove(view, first.id) => format!("{start}, or remove it: `kvctl remove {name}`"),
        _ => start,
    })
}

/// Advice for nodes that run with other data directories than those that a majority needs.
fn restore_directories(nodes: &[&NodeStatus]) -> String {
    let (directories, disks) = match nodes {
        [_] => ("its previous data directory", "that disk is"),
        _ => ("their previous data directories", "those disks are"),
    };
    format!(
        "check the mounts, and restart {} with {directories}; only if {disks} lost, `kvctl recover`",
        all_of(nodes.iter().map(|node| &node.name))
    )
}

/// Returns the number of partitions that have a majority, but no intact and current replica.
fn unreadable_partitions(view: &View, reports: &Reports) -> u32 {
    if !reports.values().flat_map(|report| &report.replicas).any(|it| it.raft.is_damaged) {
        return 0;
    }
    let is_live = |node| reports.contains_key(&node);
    Survey { state: &view.state, reports, is_live }.partitions().unreadable
}

/// Advice if no running replica of a partition can read some of its keys. `kept_store` is the alarm of a
/// node that still has its corrupt store.
pub(super) fn discard_unreadable(
    view: &View,
    reports: &Reports,
    kept_store: Option<String>,
) -> Option<String> {
    let (partition, (_, raft)) = stuck_partitions(reports).pop_first()?;
    let awaited = absent_holders(&view.state, reports, (partition, raft)).awaited;
    if !awaited.is_empty() {
        let names = all_of(awaited.iter().map(|node| name_of(view, *node)));
        return Some(format!(
            "restart {names}: no running replica can read some keys of partition {partition}"
        ));
    }

    let command = format!("`kvctl scrub --discard-unreadable {partition}`");
    Some(match kept_store {
        Some(alarm) => format!("{alarm}. Then run {command}, and `kvctl undo` with that backup"),
        None => format!(
            "no replica can read some keys of partition {partition}: copy the data directories, run \
             {command}, then restore the lost keys with `kvctl undo`"
        ),
    })
}

/// Advice if a node cannot vote, because its log may be incomplete and other voters are down.
pub(super) fn confirm_logs(
    view: &View,
    nodes: &[NodeStatus],
    availability: &AvailabilityStatus,
    reports: &Reports,
) -> Option<String> {
    let is_waiting = |raft: &RaftReport| raft.is_log_in_doubt && raft.leader.is_none();
    let (waiting, _) = reports.iter().find(|(_, report)| {
        report.replicas.iter().map(|it| &it.raft).chain(&report.cluster_group).any(is_waiting)
    })?;

    let down: Vec<_> = nodes.iter().filter(is_down).map(|node| &node.name).collect();
    let name = name_of(view, *waiting);
    (!availability.is_full && !down.is_empty()).then(|| {
        format!(
            "restart {}, because {name} may have lost writes and cannot vote; if that is impossible, \
             stop {name} and run `kvctl recover`",
            all_of(down)
        )
    })
}

fn has_evicted_namesake(view: &View, name: &NodeName) -> bool {
    view.state.departed.values().any(|departure| departure.is_evicted && departure.name == *name)
}
