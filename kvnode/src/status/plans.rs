//! Converts plans and moves to API responses, with node names for node IDs.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::time::Duration;

use kvapi::plans::{
    Cause, ClusterSettings, GateRecord, Migrations, MoveRecord, MoveStage, PlanPhase, PlanRecord,
    PlanSummary, PlanWhy, SignalsRecord, Why, WhyAnswer,
};
use kvcore::cluster;
use kvcore::report::{NodeReport, Reports};
use migration::{
    Gate, Move, MoveId, Obstacle, Phase, Plan, PlanId, PlanKind, Remedy, Signals, Stage, Step,
    transferred_bytes,
};
use placement::{Change, NodeId, NodeName, PartitionId, Rebalance};

use super::preconditions::{
    can_cancel, can_remove, can_replace, can_roll_back, can_undo_join, must_join_again,
};
use super::words::all_of;
use crate::runtime::clock;
use crate::view::View;

/// Maximum number of partitions listed per cause.
const CAUSE_PARTITIONS_MAX: usize = 8;

/// Returns the name of a node, even if it has left, or its ID if the node is unknown. If two nodes
/// share a name, a suffix tells them apart.
pub fn name_of(view: &View, node: NodeId) -> String {
    let state = &view.state;
    let Some(name) = plain_name(view, node) else { return node.to_string() };
    let holder = state.node_named(name).map(|record| record.registration.id);
    if state.predecessor(node).is_some() {
        format!("{name} (new)")
    } else if state.is_evicted(node) && holder.is_some_and(|holder| holder != node) {
        format!("{name} (lost)")
    } else {
        name.to_string()
    }
}

fn plain_name(view: &View, node: NodeId) -> Option<&NodeName> {
    view.name_of(node).or_else(|| Some(&view.state.departed.get(&node)?.name))
}

/// Formats the voters of group 0, in parentheses.
pub fn group0_voter_names(view: &View) -> String {
    let mut names: Vec<String> =
        view.state.group0.iter().map(|member| name_of(view, member.node)).collect();
    names.sort_unstable();
    format!(" ({})", names.join(", "))
}

/// Formats `text` with node IDs replaced by node names.
pub fn with_names(text: &impl Display, view: &View) -> String {
    let mut text = text.to_string();
    for id in view.state.nodes.keys().chain(view.state.departed.keys()) {
        let identity = id.to_string();
        if text.contains(&identity) {
            text = text.replace(&identity, &name_of(view, *id));
        }
    }
    text
}

/// Describes a change.
pub fn change(view: &View, change: &Change) -> String {
    let is_pending_eviction =
        view.state.draft.contains(change) && view.state.pending_evictions().contains(change);

    match change {
        Change::Join(spec) => format!("join {} in zone {}", spec.name, spec.zone),
        Change::Drain(node) => format!("drain {}", name_of(view, *node)),
        Change::Remove(node) if is_pending_eviction => {
            format!("remove the evicted {}", name_of(view, *node))
        }
        Change::ReplaceLost { old, new }
            if plain_name(view, *old).is_some_and(|name| *name != new.name) =>
        {
            let state = if is_pending_eviction { "evicted" } else { "dead" };
            format!("replace the {state} {} with {}", name_of(view, *old), new.name)
        }
        Change::ReplaceLost { old: _, new } if is_pending_eviction => {
            format!("replace the evicted {0} with the new {0}", new.name)
        }
        Change::Remove(node) => format!("remove {}", name_of(view, *node)),
        Change::Replace { old, new } => {
            format!("replace {} with {}", name_of(view, *old), new.name)
        }
        Change::ReplaceLost { old: _, new } => {
            format!("replace the dead {0} with the new {0}", new.name)
        }
        Change::Reweight { node, weight } => {
            format!("change the weight of {} to {weight}", name_of(view, *node))
        }
        Change::Rezone { node, zone } => format!("move {} to zone {zone}", name_of(view, *node)),
        Change::Rebalance(Rebalance { by, bytes_max }) => {
            let measures = all_of(
                by.bytes.then_some("bytes").into_iter().chain(by.requests.then_some("requests")),
            );
            let limit =
                bytes_max.map(|it| format!(", moving at most {}", migration::readable_bytes(it)));
            format!("rebalance by {measures}{}", limit.unwrap_or_default())
        }
        Change::ReplicationFactor { factor, may_lower: _ } => {
            format!("change the replication factor to {factor}")
        }
    }
}

/// Describes a plan's changes, sorted so that changes of one kind are adjacent.
fn changes(view: &View, plan: &Plan) -> Vec<String> {
    let suffix = if plan.kind == PlanKind::Repair { " (automatic repair)" } else { "" };
    let owned = plan.changes.iter().map(|it| format!("{}{suffix}", change(view, it)));
    let mut changes: Vec<String> = owned.collect();
    changes.sort_unstable();
    changes
}

/// The response to `GET /v1/admin/migrations`.
pub fn migrations(view: &View) -> Migrations {
    Migrations { plans: view.state.plans.iter().rev().map(|it| plan(view, it)).collect() }
}

/// Converts a plan and its moves to the API type.
pub fn plan(view: &View, plan: &Plan) -> PlanRecord {
    let (epoch, reason) = match &plan.phase {
        Phase::Moving => (None, None),
        Phase::Published { epoch, .. } | Phase::Finished { epoch, .. } => (Some(*epoch), None),
        Phase::Aborted { reason, .. } => (None, Some(with_names(reason, view))),
    };
    let published = epoch.and_then(|epoch| view.state.history.iter().find(|it| it.epoch == epoch));
    let ended_at = match plan.phase {
        Phase::Finished { at_ms, .. } | Phase::Aborted { at_ms, .. } => Some(at_ms),
        Phase::Moving | Phase::Published { .. } => None,
    };
    let progress = PlanProgress::of(view, plan);

    PlanRecord {
        id: plan.id.get(),
        kind: kind(plan),
        phase: phase(plan),
        reason,
        changes: changes(view, plan),
        base_epoch: plan.base_epoch,
        epoch,
        applied_at: plan.applied_at_ms,
        published_at: published.map(|it| it.activated_at_ms),
        ended_at,
        paused: plan.paused,
        copies_paused: view.state.settings.transfer_rate(&plan.changes) == 0,
        grace_ends_at: grace_ends_at(view, plan),
        can_roll_back: can_roll_back(view, plan),
        bytes_done: progress.done,
        bytes_total: progress.total,
        bytes_per_second: progress.bytes_per_second,
        eta_ms: progress.eta_ms,
        copies_min: plan.copies_min,
        signals: plan.signals.map(|it| signals(view, &it)),
        moves: plan.numbered().map(|(id, it)| move_record(view, plan, id, it)).collect(),
    }
}

fn phase(plan: &Plan) -> PlanPhase {
    match plan.phase {
        Phase::Moving => PlanPhase::Moving,
        Phase::Published { .. } => PlanPhase::Published,
        Phase::Finished { .. } => PlanPhase::Finished,
        Phase::Aborted { .. } => PlanPhase::Aborted,
    }
}

/// Converts a move's stage to the API type.
pub fn stage(stage: &Stage) -> MoveStage {
    match stage {
        Stage::Running(running) => step(*running),
        Stage::Blocked { .. } => MoveStage::Blocked,
        Stage::Done => MoveStage::Done,
        Stage::Aborted(_) => MoveStage::Aborted,
    }
}

fn step(step: Step) -> MoveStage {
    match step {
        Step::Pending => MoveStage::Pending,
        Step::Copying => MoveStage::Copying,
        Step::CatchingUp => MoveStage::CatchingUp,
        Step::Verified => MoveStage::Verified,
        Step::Swapping => MoveStage::Swapping,
        Step::Serving => MoveStage::Serving,
        Step::Retiring => MoveStage::Retiring,
    }
}

/// Describes the kind of a plan.
pub fn kind(plan: &Plan) -> String {
    match plan.kind {
        PlanKind::Changes => "changes".to_owned(),
        PlanKind::Rollback(of) => format!("rollback of plan {of}"),
        PlanKind::Repair => "automatic repair".to_owned(),
    }
}

/// Returns the end of the grace period in Unix milliseconds, or `None` if it is over or the plan does not wait for it.
pub fn grace_ends_at(view: &View, plan: &Plan) -> Option<u64> {
    let Phase::Published { at_ms, .. } = plan.phase else { return None };
    let grace_ms = view.state.settings.grace_ms;
    let is_kept = (plan.has_old_replicas() || plan.policy.is_some())
        && !plan.is_grace_over(grace_ms, clock::wall_ms());
    is_kept.then(|| at_ms.saturating_add(grace_ms))
}

/// Returns the plan that `end-grace` refers to by default. A later repair has no grace period.
pub fn last_in_grace(view: &View) -> Option<&Plan> {
    view.state.plans.iter().rfind(|plan| grace_ends_at(view, plan).is_some())
}

/// The plan that the status reports on. A plan that is in progress comes before a newer one that
/// was aborted and is only deleting its replicas.
pub fn unfinished(view: &View) -> Option<&Plan> {
    let current = view.state.current_plan().filter(|plan| !plan.is_over());
    current.or_else(|| view.state.plans.iter().rfind(|plan| !plan.is_over()))
}

pub fn summary(view: &View, plan: &Plan) -> PlanSummary {
    let mut stages: BTreeMap<MoveStage, u32> = BTreeMap::new();
    for mv in &plan.moves {
        *stages.entry(stage(&mv.stage)).or_default() += 1;
    }
    let progress = PlanProgress::of(view, plan);
    PlanSummary {
        id: plan.id.get(),
        kind: kind(plan),
        changes: changes(view, plan),
        phase: phase(plan),
        paused: plan.paused,
        stages,
        bytes_done: progress.done,
        bytes_total: progress.total,
        eta_ms: progress.eta_ms,
        grace_ends_at: grace_ends_at(view, plan),
        signals: plan.signals.map(|it| signals(view, &it)),
    }
}

/// Progress of all transfers of a plan.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct PlanProgress {
    done: u64,
    total: u64,
    bytes_per_second: u64,
    eta_ms: Option<u64>,
}

impl PlanProgress {
    fn of(view: &View, plan: &Plan) -> Self {
        let ((done, total), estimate) = (transferred_bytes(plan), view.estimate(plan));
        let copying = plan.moves.iter().filter(|it| it.stage == Stage::Running(Step::Copying));
        let targets: BTreeSet<NodeId> = copying.filter_map(|it| Some(it.gain?.node)).collect();
        // The estimate counts some overhead for each move, and the throttle does not.
        let at_most =
            view.state.settings.transfer_rate(&plan.changes).saturating_mul(targets.len() as u64);
        let bytes_per_second = estimate.bytes_per_second.min(at_most).min(done);
        Self { done, total, bytes_per_second, eta_ms: estimate.left_ms }
    }
}

/// Returns the milliseconds left at this rate, or `None` if the rate is 0.
fn eta_ms(done: u64, total: u64, bytes_per_second: u64) -> Option<u64> {
    let left = total.saturating_sub(done);
    left.saturating_mul(1000).checked_div(bytes_per_second)
}

fn signals(view: &View, signals: &Signals) -> SignalsRecord {
    SignalsRecord {
        pass: signals.pass(view.state.ring.partition_bits().count()),
        nodes_behind: signals.nodes_behind,
        under_replicated: signals.under_replicated,
        backlog: signals.backlog,
        misrouted_per_mille: signals.misrouted_per_mille,
        unverified: signals.unverified,
        copies_left: signals.copies_left,
    }
}

fn move_record(view: &View, plan: &Plan, id: MoveId, mv: &Move) -> MoveRecord {
    let is_paused = plan.paused || view.state.settings.transfer_rate(&plan.changes) == 0;
    let name = |member: Option<migration::Member>| member.map(|member| name_of(view, member.node));
    let reason = match &mv.stage {
        Stage::Blocked { reason, .. } => Some(with_names(reason, view)),
        Stage::Aborted(reason) => Some(with_names(reason, view)),
        Stage::Running(_) | Stage::Done => None,
    };

    let progress = &mv.progress;
    let eta_ms = match mv.stage {
        Stage::Running(Step::Copying) if progress.bytes_total > 0 && !is_paused => {
            eta_ms(progress.bytes_done, progress.bytes_total, progress.bytes_per_second)
        }
        Stage::Running(_) | Stage::Blocked { .. } | Stage::Done | Stage::Aborted(_) => None,
    };

    MoveRecord {
        number: id.number,
        partition: mv.partition,
        gain: name(mv.gain),
        lose: name(mv.lose),
        stage: stage(&mv.stage),
        step: mv.stage.step().map(step),
        reason,
        lacks_majority: mv.stage.lacks_majority(),
        since: mv.since_ms,
        bytes_done: progress.bytes_done,
        bytes_total: progress.bytes_total,
        bytes_per_second: if is_paused { 0 } else { progress.bytes_per_second },
        eta_ms,
        failures: progress.failures,
        last_error: progress.last_error.clone(),
        retry_at: progress.retry_at_ms,
        watermark: mv.watermark.map(|index| index.get()),
        gate: mv.gate.map(gate),
        after_swap: mv.after_swap.map(gate),
        residue: mv.residue.is_some(),
    }
}

fn gate(gate: Gate) -> GateRecord {
    GateRecord { index: gate.index.get(), digest: format!("{:032x}", gate.digest) }
}

/// The response to `GET /v1/admin/migrations/why?partition=P`: the partition's moves in one plan or
/// in all plans.
pub fn why_partition(
    view: &View,
    partition: PartitionId,
    plan: Option<PlanId>,
    reports: &Reports,
) -> WhyAnswer {
    let mut moves = Vec::new();
    let plans = view.state.plans.iter().rev();
    for plan in plans.filter(|it| plan.is_none_or(|id| it.id == id)) {
        for (id, it) in plan.numbered().filter(|(_, it)| it.partition == partition) {
            let explanation = explain(view, plan, it, reports);
            moves.push(Why {
                plan: plan.id.get(),
                record: move_record(view, plan, id, it),
                reason: explanation.reason,
                command: explanation.command,
            });
        }
    }
    WhyAnswer { moves, ..WhyAnswer::default() }
}

/// The response to `GET /v1/admin/migrations/why`: what the plan and its moves are waiting for.
pub fn why_plan(view: &View, plan: &Plan, reports: &Reports) -> WhyAnswer {
    let mut causes: Vec<Cause> = Vec::new();
    for mv in plan.moves.iter().filter(|mv| !mv.stage.is_ended()) {
        let explanation = explain(view, plan, mv, reports);
        let stage = stage(&mv.stage);

        let known = causes
            .iter_mut()
            .find(|cause| cause.stage == stage && cause.reason == explanation.reason);
        match known {
            Some(cause) => {
                cause.moves += 1;
                let is_new = cause.partitions.last() != Some(&mv.partition);
                if is_new && cause.partitions.len() < CAUSE_PARTITIONS_MAX {
                    cause.partitions.push(mv.partition);
                }
            }
            None => causes.push(Cause {
                plan: plan.id.get(),
                stage,
                reason: explanation.reason,
                command: explanation.command,
                moves: 1,
                partitions: vec![mv.partition],
            }),
        }
    }
    causes.sort_by_key(|cause| (cause.stage != MoveStage::Blocked, std::cmp::Reverse(cause.moves)));

    let lost = without_majority(view, reports).filter(|_| !plan.is_over());
    let (reason, command) = lost.unwrap_or_else(|| plan_waits_for(view, plan));
    let plan = PlanWhy { plan: plan.id.get(), phase: phase(plan), reason, command };
    WhyAnswer { causes, plan: Some(plan), ..WhyAnswer::default() }
}

fn explain(view: &View, plan: &Plan, it: &Move, reports: &Reports) -> migration::Explanation {
    let needed = match &it.stage {
        Stage::Blocked {
            reason:
                Obstacle::TargetDown(node) | Obstacle::VoterDown(node) | Obstacle::OldOwnerDown(node),
            at: _,
        } => Some(*node),
        Stage::Running(Step::Copying | Step::CatchingUp)
        | Stage::Blocked { reason: Obstacle::TransferFailing(..), at: _ } => {
            it.gain.map(|gain| gain.node)
        }
        _ => None,
    };
    if let Some(explanation) = needed.and_then(|node| explain_unreachable(view, node, reports)) {
        return explanation;
    }
    set_aside(view, it, reports)
        .or_else(|| super::stalls::explain(view, it, reports))
        .unwrap_or_else(|| why_move(view, plan, it))
}

/// Verification and the swap wait for every owner that stays, and a replica that is set aside never
/// catches up.
fn set_aside(view: &View, mv: &Move, reports: &Reports) -> Option<migration::Explanation> {
    let is_set_aside = |node: &NodeId| {
        let mut replicas = reports.get(node).into_iter().flat_map(|report| &report.replicas);
        replicas.any(|it| it.partition == mv.partition && it.raft.is_set_aside)
    };
    mv.stage.step().filter(|step| *step >= Step::CatchingUp)?;
    let owners = view.state.replicas_of(mv.partition).iter();
    let node = owners.filter(|it| Some(**it) != mv.lose).map(|it| it.node).find(is_set_aside)?;
    Some(migration::Explanation {
        reason: format!(
            "the replica on {} is set aside, and must be repaired first",
            name_of(view, node)
        ),
        command: Some("kvctl status".to_owned()),
    })
}

/// Explains from the cluster state what a move is waiting for. Suggests only commands that would be
/// accepted.
pub fn why_move(view: &View, plan: &Plan, mv: &Move) -> migration::Explanation {
    let target = mv.gain.filter(|_| !mv.stage.is_ended());
    if let Some(name) = target.and_then(|gain| must_join_again(view, gain.node)) {
        return migration::Explanation {
            reason: format!("the target {name} was restarted without its data"),
            command: Some(format!("kvctl migrate cancel, then kvctl join {name} --now")),
        };
    }

    if let Stage::Blocked { reason: Obstacle::VoterDown(node), at: _ } = mv.stage
        && can_replace(view, node)
    {
        let name = name_of(view, node);
        return migration::Explanation {
            reason: format!("{name} was restarted without its data"),
            command: Some(format!("kvctl replace {name} --now")),
        };
    }

    if let Stage::Blocked { reason: Obstacle::VoterDown(node) | Obstacle::TargetDown(node), at: _ } =
        mv.stage
        && can_undo_join(view, node)
    {
        let name = name_of(view, node);
        return migration::Explanation {
            reason: format!("the replica on {name} is down or far behind"),
            command: Some(format!("start {name}, or kvctl migrate rollback")),
        };
    }

    let is_possible = |way| match way {
        Remedy::Cancel => can_cancel(plan),
        Remedy::Rollback => can_roll_back(view, plan),
        Remedy::Remove(node) => can_remove(view, node) && !view.state.maintenance.contains(&node),
    };
    let rate = view.state.settings.transfer_rate(&plan.changes);

    // A move is recorded as blocked only after it has started.
    let is_pending = mv.stage == Stage::Running(Step::Pending);
    let blocked = mv.gain.filter(|gain| is_pending && view.state.is_down(gain.node)).map(|gain| {
        let stage = Stage::Blocked { at: Step::Pending, reason: Obstacle::TargetDown(gain.node) };
        Move { stage, ..mv.clone() }
    });
    let mv = blocked.as_ref().unwrap_or(mv);

    migration::why(plan, mv, rate, |node| name_of(view, node), is_possible)
}

/// Explains a network problem: `node` responds to this node, but other nodes cannot reach it.
fn explain_unreachable(
    view: &View,
    node: NodeId,
    reports: &Reports,
) -> Option<migration::Explanation> {
    reports.get(&node)?;
    let unreachable_by = |(by, report): (&NodeId, &NodeReport)| {
        report.unreachable.get(&node).map(|reason| (name_of(view, *by), reason.clone()))
    };
    let unreachable_from: Vec<(String, String)> =
        reports.iter().filter_map(unreachable_by).collect();
    let (_, reason) = unreachable_from.first()?;
    let name = name_of(view, node);
    let by = all_of(unreachable_from.iter().map(|(by, _)| by));
    Some(migration::Explanation {
        reason: format!("{name} is up, but {by} cannot reach it: {reason}"),
        command: Some(format!("check the network between {by} and {name}")),
    })
}

/// Explains that no plan can proceed if no majority of group 0's voters responds.
fn without_majority(view: &View, reports: &Reports) -> Option<(String, Option<String>)> {
    let voters = &view.state.group0;
    let is_unresponsive = |node: &NodeId| !reports.contains_key(node);
    let unresponsive: Vec<NodeId> =
        voters.iter().map(|it| it.node).filter(is_unresponsive).collect();
    if 2 * unresponsive.len() < voters.len() {
        return None;
    }
    let names = all_of(unresponsive.iter().map(|node| name_of(view, *node)));
    let reason = format!(
        "no plan can proceed: {} of the {} nodes of the membership service are not responding",
        unresponsive.len(),
        voters.len()
    );
    Some((reason, Some(format!("start {names}"))))
}

/// Returns what the plan as a whole is waiting for, and the command that advances it.
fn plan_waits_for(view: &View, plan: &Plan) -> (String, Option<String>) {
    let blocked = plan.moves.iter().any(|mv| matches!(mv.stage, Stage::Blocked { .. }));
    let is_copying = || {
        plan.moves
            .iter()
            .any(|it| matches!(it.stage, Stage::Running(Step::Pending | Step::Copying)))
    };
    let owned = |text: &str| text.to_owned();

    match &plan.phase {
        Phase::Finished { .. } => (owned("the plan is finished"), None),
        Phase::Aborted { reason, .. } => match plan.is_over() {
            true => (format!("the plan was aborted: {}", with_names(reason, view)), None),
            false => (owned("the plan was aborted; its new replicas are being deleted"), None),
        },
        Phase::Moving | Phase::Published { .. } if plan.paused => {
            (owned("the plan is paused"), Some(owned("kvctl migrate resume")))
        }
        Phase::Published { .. } if blocked && plan.is_serving() => {
            (owned("the new ring is in use; blocked moves keep their old replicas"), None)
        }
        Phase::Moving | Phase::Published { .. } if blocked => (owned("moves are blocked"), None),
        Phase::Moving if view.state.settings.transfer_rate(&plan.changes) == 0 && is_copying() => (
            owned("transfers are paused: the throttle is 0"),
            Some(owned("kvctl migrate throttle --bytes-per-second N")),
        ),
        Phase::Moving => {
            (owned("data is being transferred and verified; then the new ring is published"), None)
        }
        Phase::Published { .. } if !plan.is_serving() => (
            owned("the new ring is published; partitions are switching to their new replicas"),
            None,
        ),
        Phase::Published { .. } if grace_ends_at(view, plan).is_some() => (
            owned(match plan.has_old_replicas() {
                true => "the new ring is in use; old replicas are kept until the grace period ends",
                false => "the new ring is in use; the plan stays open until the grace period ends",
            }),
            Some(migration::grace_period_commands(plan, can_roll_back(view, plan))),
        ),
        Phase::Published { .. } => (unmet_signals(plan.signals.as_ref()), None),
    }
}

/// Describes the signals that do not pass.
fn unmet_signals(signals: Option<&Signals>) -> String {
    let Some(it) = signals else { return "the final checks have not run yet".to_owned() };
    let counts = [
        (u64::from(it.nodes_behind), "nodes do not use the new ring yet"),
        (u64::from(it.under_replicated), "partitions are under-replicated"),
        (it.backlog, "log entries are not replicated yet"),
        (u64::from(it.misrouted_per_mille), "per mille of requests are misrouted"),
        (u64::from(it.unverified), "moves are not verified after the switch"),
        (u64::from(it.copies_left), "old replicas are not deleted yet"),
    ];
    let parts = counts.iter().filter(|(count, _)| *count > 0);
    let parts: Vec<String> = parts.map(|(count, what)| format!("{count} {what}")).collect();
    match parts.is_empty() {
        true => "the final checks are being recorded".to_owned(),
        false => parts.join("; "),
    }
}

/// The response to `GET /v1/admin/settings`.
pub fn settings(settings: &cluster::ClusterSettings) -> ClusterSettings {
    let millis = |time: Option<Duration>| {
        u64::try_from(time.unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
    };
    ClusterSettings {
        copy_bytes_per_second: settings.transfer.bytes_per_second,
        moves_per_node: settings.transfer.moves_per_node,
        grace_ms: settings.grace_ms,
        repair_after_ms: millis(settings.repair_after()),
        membership_voters: settings.group0_voters(),
        scrub_every_ms: millis(settings.scrub_every()),
        election_timeout_ms: millis(Some(settings.election_timeout())),
        redis_databases: settings.redis_databases,
    }
}
