//! Suggests the operator's next step. The cluster must accept every suggested command in the state
//! for which it is suggested. The simulator checks this.

mod growth;
mod outages;

use kvapi::admin::{AvailabilityStatus, NodeStage, NodeStatus};
use kvapi::alarms::{ActiveAlarm, AlarmKind, Lifetime, Severity};
use kvapi::upkeep::TimingStatus;
use kvcore::cluster::returned_node;
use kvcore::decisions::links::{Links, witness};
use kvcore::health::Sickness;
use kvcore::partition::Closure;
use kvcore::report::Reports;
use migration::{Move, Obstacle, Phase, Plan, PlanKind, Stage};
use placement::{Change, NodeId};

use self::growth::grow;
use self::outages::{confirm_logs, discard_unreadable, restart};
use super::closure::{self, ClosedPartitions};
use super::health_summary::{has_full_disk, is_down};
use super::plans::{grace_ends_at, name_of, unfinished, with_names};
use super::preconditions::{can_remove, can_roll_back, must_join_again};
use super::sizes::Shortage;
use super::words::{all_of, sorted};
use super::{in_maintenance, read_only_partitions};
use crate::view::View;

/// The next step if changes are staged and no problem with them is known.
pub const APPLY_STAGED: &str = "changes are staged: `kvctl plan show`, then `kvctl plan apply`";

/// The flag that overrides the rule `disk-space`.
pub const IGNORE_DISK_SPACE: &str = "--ignore-disk-space";

/// Returns advice for a disk that is too small. The caller appends the command that overrides the
/// rule.
#[must_use]
pub fn disk_space_advice(view: &View, shortage: Shortage) -> String {
    let shortage = with_names(&shortage, view);
    format!("{shortage}: give it more disk space, or override this estimate with")
}

/// Returns the operator's next step, or `None` if there is nothing to do.
pub fn next_step(
    view: &View,
    nodes: &[NodeStatus],
    availability: &AvailabilityStatus,
    timing: &TimingStatus,
    reports: &Reports,
) -> Option<String> {
    let plan = unfinished(view);
    let alarms = super::alarms::of_cluster(view, nodes, reports);

    let elect = || "wait a few seconds: partitions are electing a leader".to_owned();
    let is_lost = |partition: &placement::PartitionId| {
        let survivor = view.state.survivor(*partition).map(|(survivor, _)| survivor.member);
        let mut replicas = view.state.voters(*partition).into_iter().chain(survivor);
        replicas.all(|replica| view.state.is_evicted(replica.node))
    };
    let lost = || {
        "partitions have no replica left: `kvctl recover --restart-empty` restarts them without keys".to_owned()
    };
    let alarm = |code: &str| {
        let mut alarms =
            nodes.iter().filter_map(|node| node.info.as_ref()).flat_map(|it| &it.alarms);
        Some(alarms.find(|it| it.code == code)?.detail.clone())
    };

    // If the operator has already begun to change the ring, the next step is to complete that.
    let is_changing = plan.is_some_and(|it| it.is_moving()) || !view.state.draft.is_empty();
    let sick =
        |condition: AlarmKind| alarm_advice(nodes, condition.code()).filter(|_| !is_changing);
    let has_outlier = reports
        .values()
        .any(|it| matches!(it.sickness, Some(Sickness::Slow { .. } | Sickness::Flaky { .. })));

    let evicted = view.state.evicted_members().len();
    let has_evicted_owners = evicted == view.state.ring.nodes().len();
    let is_evicting = evicted > 0 && !has_evicted_owners;
    let evict = || "wait a few seconds: evicted nodes are being removed from the ring".to_owned();
    let refill = || "start more nodes, then `kvctl join`: the owners were evicted".to_owned();
    let enable_writes =
        |_| "the cluster is read-only: `kvctl read-only off` enables writes".to_owned();

    let closure = ClosedPartitions::find(reports).map(|closed| closed.closure);
    let reopen = |state| (closure == Some(state)).then(|| closure::next_step(state).to_owned());

    let kept_store = alarm(AlarmKind::DamagedStoreKept.code());
    let outpaced = alarm(AlarmKind::ReplicaOutpaced.code());

    alarm(AlarmKind::DataLeftOut.code())
        .or_else(|| reconnect(view, nodes, reports))
        .or_else(|| super::warnings::old_releases(view, reports))
        .or_else(|| confirm_logs(view, nodes, availability, reports))
        .or_else(|| restart(view, nodes, availability, reports))
        .or_else(|| discard_unreadable(view, reports, kept_store))
        .or_else(|| availability.without_majority.iter().any(is_lost).then(lost))
        .or_else(|| nodes.iter().find_map(|node| join_again(view, node.id)))
        .or_else(|| fix_network(view, reports))
        .or_else(|| sick(AlarmKind::NodeStalled).filter(|_| timing.slow.len() < 2))
        .or_else(|| sick(AlarmKind::NodeDegraded).filter(|_| has_outlier))
        // An outpaced replica's link is saturated, so its round trips look slow.
        .or_else(|| fix_slowness(timing).filter(|_| outpaced.is_none()))
        .or_else(|| (availability.partitions_electing > 0).then(elect))
        .or_else(|| free_space(nodes))
        .or_else(|| alarm_advice(nodes, AlarmKind::HistoryDiffers.code()))
        .or_else(|| reopen(Closure::Retired))
        .or_else(|| read_only_partitions(view, reports).next().map(enable_writes))
        .or(outpaced)
        .or_else(|| alarm(AlarmKind::MoveStalled.code()))
        .or_else(|| plan.and_then(|plan| plan_step(view, plan)))
        .or_else(|| is_evicting.then(evict))
        .or_else(|| staged(view))
        .or_else(|| alarm_advice(nodes, AlarmKind::RegistrationRefused.code()))
        .or_else(|| alarms.iter().find(|alarm| alarm.severity == Severity::Critical).map(action))
        .or_else(|| fix_clock(&alarms))
        .or_else(|| end_maintenance(view))
        // A mirror can run for days, so it must not hide the steps above.
        .or_else(|| reopen(Closure::Filling))
        .or_else(|| grow(view, nodes, &view.ring.redundancy(), reports))
        .or_else(|| has_evicted_owners.then(refill))
        .or_else(|| find_crash_cause(view, reports))
        .or_else(|| alarm(AlarmKind::LeaderChurn.code()))
        .or_else(|| alarms.iter().find(|alarm| waits_for_operator(alarm)).map(action))
        .or_else(|| plan.and_then(|plan| grace(view, plan)))
        .or_else(|| dead_spare(view, nodes))
}

fn action(alarm: &ActiveAlarm) -> String {
    format!("{} ({})", alarm.action, alarm.detail)
}

/// Returns whether an alarm that is not critical still needs action. A probation ends by itself, and so
/// does a node's departure.
fn waits_for_operator(alarm: &ActiveAlarm) -> bool {
    match alarm.kind() {
        Some(AlarmKind::NodeDegraded | AlarmKind::NodeDown | AlarmKind::NodeStalled) | None => {
            false
        }
        Some(kind) => kind.facts().lifetime == Lifetime::Ongoing,
    }
}

/// Advice for a node that appears down although a peer still receives its heartbeats.
fn reconnect(view: &View, nodes: &[NodeStatus], reports: &Reports) -> Option<String> {
    let (node, by) = nodes.iter().find_map(|node| Some((node, witness(reports, node.id)?)))?;
    let name = &node.name;
    let by = name_of(view, by);
    let is_missing = node.info.is_none();
    is_missing.then(|| {
        format!("fix the network of {name}: it is up, but only some nodes reach it, such as {by}")
    })
}

fn fix_network(view: &View, reports: &Reports) -> Option<String> {
    let links = Links::of(reports);
    let pairs =
        links.cuts().map(|(one, other)| all_of(sorted([one, other].map(|it| name_of(view, it)))));
    let pairs = sorted(pairs);
    let more = match pairs.len() {
        0 | 1 => String::new(),
        2 => ", and between one more pair of nodes".to_owned(),
        count => format!(", and between {} more pairs of nodes", count - 1),
    };
    Some(format!("fix the network between {}{more}", pairs.first()?))
}

fn find_crash_cause(view: &View, reports: &Reports) -> Option<String> {
    let (node, _) =
        reports.iter().find(|(_, it)| matches!(it.sickness, Some(Sickness::Crashing { .. })))?;
    Some(format!(
        "{} has crashed repeatedly: check its log, and whether it runs out of memory",
        name_of(view, *node)
    ))
}

fn fix_slowness(timing: &TimingStatus) -> Option<String> {
    Some(format!("{}: fix that, or run `{}`", timing.slow.first()?, timing.recommended_command()?))
}

fn fix_clock(alarms: &[ActiveAlarm]) -> Option<String> {
    let skewed = alarms.iter().filter(|alarm| alarm.code == AlarmKind::ClockSkew.code());
    let names = sorted(skewed.filter_map(|alarm| Some(alarm.node.as_ref()?.to_string())));
    match names.len() {
        0 => None,
        1 => Some(format!(
            "synchronize the clock on {}: it differs from the other nodes' clocks",
            names[0]
        )),
        _ => Some(format!("synchronize the clocks on {}: the nodes' clocks differ", all_of(names))),
    }
}

/// Advice for a spare that is down, as after the cluster has been shrunk.
fn dead_spare(view: &View, nodes: &[NodeStatus]) -> Option<String> {
    let is_removable = |node: &&NodeStatus| {
        node.stage == NodeStage::Spare
            && view.state.is_idle_spare(node.id)
            && can_remove(view, node.id)
    };
    let name = &nodes.iter().filter(is_down).find(is_removable)?.name;

    Some(match view.state.settings.repair_after() {
        Some(delay) => format!(
            "none; the spare {name} is forgotten once it has been down for {} (`kvctl remove \
             {name}` removes it now)",
            kvapi::words::span(super::millis(delay))
        ),
        None => format!("the spare {name} is down: unless you need it, `kvctl remove {name}`"),
    })
}

/// Advice for a joining node that restarted with an empty disk. The plan would wait for it forever.
fn join_again(view: &View, node: NodeId) -> Option<String> {
    let name = must_join_again(view, node)?;
    Some(format!(
        "{name} lost its data while joining: `kvctl migrate cancel`, then `kvctl join {name} --now`"
    ))
}

/// Advice for full disks. Writes stop if more disks fill up.
fn free_space(nodes: &[NodeStatus]) -> Option<String> {
    let full: Vec<_> = nodes.iter().filter(has_full_disk).map(|node| &node.name).collect();
    (!full.is_empty()).then(|| format!("free disk space on {}", all_of(full)))
}

fn evicted(change: &Change) -> Option<NodeId> {
    match change {
        Change::Remove(node)
        | Change::Replace { old: node, new: _ }
        | Change::ReplaceLost { old: node, new: _ } => Some(*node),
        Change::Join(_)
        | Change::Drain(_)
        | Change::Reweight { .. }
        | Change::Rezone { .. }
        | Change::Rebalance(_)
        | Change::ReplicationFactor { .. } => None,
    }
}

/// Returns the next step for an unfinished plan.
pub fn plan_step(view: &View, plan: &Plan) -> Option<String> {
    let blocked = plan.moves.iter().any(|mv| matches!(mv.stage, Stage::Blocked { .. }));
    let id = plan.id;

    let dead_owner = |mv: &Move| match mv.stage {
        Stage::Blocked { reason: Obstacle::OldOwnerDown(node), .. } => Some(node),
        _ => None,
    };
    if let Some(node) = plan.moves.iter().find_map(dead_owner).filter(|it| can_remove(view, *it)) {
        let name = name_of(view, node);
        return Some(format!(
            "plan {id} cannot finish while {name} is down: restart {name}, or `kvctl remove {name}`"
        ));
    }

    match plan.phase {
        _ if blocked => Some(format!("moves of plan {id} are blocked: `kvctl migrate why`")),
        Phase::Moving | Phase::Published { .. } if plan.paused => {
            Some(format!("plan {id} is paused: `kvctl migrate resume`"))
        }
        Phase::Moving if view.state.settings.transfer_rate(&plan.changes) == 0 => Some(format!(
            "transfers of plan {id} are paused: `kvctl migrate throttle --bytes-per-second 1GiB`"
        )),
        Phase::Moving => Some(format!("plan {id} is in progress: `kvctl migrate watch`")),
        Phase::Published { .. } if is_in_grace(view, plan) => None,
        Phase::Published { .. } if grace_ends_at(view, plan).is_some() => {
            Some(format!("plan {id} is switching to the new ring: `kvctl migrate watch`"))
        }
        Phase::Published { .. } => Some(format!(
            "wait: plan {id} is finishing its checks and clean-up (`kvctl migrate watch --wait`)"
        )),
        Phase::Finished { .. } | Phase::Aborted { .. } => None,
    }
}

fn is_in_grace(view: &View, plan: &Plan) -> bool {
    plan.is_serving() && grace_ends_at(view, plan).is_some()
}

/// Advice during the grace period. Usually no action is required, and the two possible actions
/// have opposite effects.
fn grace(view: &View, plan: &Plan) -> Option<String> {
    let until = grace_ends_at(view, plan).filter(|_| plan.is_serving()).map(kvapi::moment::utc)?;
    // `restart` gives no advice for a replaced node, but its alarm lasts until it is removed.
    if let Some(node) = plan.changes.iter().filter_map(evicted).find(|it| can_remove(view, *it)) {
        let name = name_of(view, node);
        return Some(format!(
            "{name} is replaced and down: unless you will roll back, `kvctl remove {name}`"
        ));
    }
    let rollback = match plan.kind {
        _ if !can_roll_back(view, plan) => String::new(),
        PlanKind::Rollback(_) => {
            format!(", `{}` undoes the last rollback", plan.rollback_command())
        }
        PlanKind::Changes | PlanKind::Repair => {
            format!(", `{}` undoes plan {}", plan.rollback_command(), plan.id)
        }
    };
    if !plan.has_old_replicas() {
        return Some(format!(
            "none; the grace period lasts until {until} (`kvctl migrate end-grace` ends it{rollback})"
        ));
    }
    Some(format!(
        "none; old replicas are kept until {until} (`kvctl migrate end-grace` deletes them{rollback})"
    ))
}

fn staged(view: &View) -> Option<String> {
    if let Some(node) = returned_node(&view.state, &view.state.draft) {
        let name = name_of(view, node);
        return Some(format!("{name} is back, and its removal is staged: `kvctl plan clear`"));
    }
    let has_left = |node| {
        view.state.ring.topology().get(node).is_none()
            && (view.node(node).is_none() || view.state.is_evicted(node))
    };
    let mut named = view.state.draft.iter().flat_map(Change::nodes);
    if let Some(node) = named.find(|node| has_left(*node)) {
        return Some(format!(
            "a staged change names {}, which has left: `kvctl plan clear`",
            name_of(view, node)
        ));
    }
    let is_staged = !view.state.draft.is_empty();
    is_staged.then(|| APPLY_STAGED.to_owned())
}

/// Returns the first alarm with `code` as advice. Used for members started with invalid settings or
/// with data of another history.
fn alarm_advice(nodes: &[NodeStatus], code: &str) -> Option<String> {
    nodes.iter().find_map(|node| {
        let alarms = &node.info.as_ref()?.alarms;
        let alarm = alarms.iter().find(|it| it.code == code)?;
        Some(format!("{}: {}", node.name, alarm.detail))
    })
}

fn end_maintenance(view: &View) -> Option<String> {
    let name = in_maintenance(view).into_iter().next()?;
    Some(format!("{name} is in maintenance: `kvctl node maintenance off {name}` when you are done"))
}
