//! Logs the differences between two views of the cluster.
//!
//! Every node sees every state or a later one, so each node's log covers the whole cluster.

use std::collections::BTreeMap;

use kvadmin::status::downtime::{eviction_delay, postponement};
use kvadmin::status::millis;
use kvadmin::status::plans::{change, stage, why_move, with_names};
use kvadmin::view::View;
use kvapi::plans::MoveStage;
use kvcore::cluster::{ClusterState, Health};
use migration::{AbortReason, Move, Obstacle, Phase, Plan, PlanKind, Stage, Step};
use placement::{Epoch, NodeId};

use crate::observability::journal::{Kind, Line};

/// Returns the lines for all differences, for the log of node `here`. Equal views produce no lines.
pub(crate) fn changes(old: &View, new: &View, here: NodeId) -> Vec<Line> {
    let mut lines = Vec::new();
    directory(&old.state, &new.state, &mut lines);
    health(&old.state, &new.state, here, &mut lines);
    evictions(old, new, here, &mut lines);
    draft(old, new, &mut lines);
    lines.extend(super::settings::changes(&old.state, &new.state));
    for plan in &new.state.plans {
        let before = old.state.plan(plan.id);
        if before.is_none() {
            lines.push(applied(new, plan));
        }
        if epoch_of(plan) == Some(new.epoch()) && new.epoch() > old.epoch() {
            let line = Line::info("new ring published").event(Kind::PlanPublished);
            lines.push(line.with_epoch(new.epoch()).with_plan(plan.id));
        }
        progressed(new, before, plan, &mut lines);
        blocked(old, new, before, plan, &mut lines);
    }
    lines
}

/// Returns the bootstrap line for a node's first view, if the node is an initial node. A node that
/// joins later logs its registration instead.
pub(crate) fn bootstrapped(state: &ClusterState, here: NodeId) -> Option<Line> {
    if state.epochs.len() > 1 || state.ring.topology().get(here).is_none() {
        return None;
    }
    let nodes = state.ring.nodes();
    let zones: std::collections::BTreeSet<_> = nodes.iter().map(|node| &node.zone).collect();
    let partitions = state.ring.partition_bits().count();
    let text = format!(
        "cluster bootstrapped: nodes {}, zones {}, partitions {partitions}, replication factor {}",
        nodes.len(),
        zones.len(),
        state.ring.replication_factor(),
    );
    Some(Line::info(text).event(Kind::ClusterCreated).with_epoch(state.epoch()))
}

/// Returns a line with the running plan's moves per stage, or `None` if nothing is moving.
pub(crate) fn progress(state: &ClusterState) -> Option<Line> {
    let is_running = |plan: &&Plan| {
        let retires = plan.moves.iter().any(|mv| mv.stage.step() == Some(Step::Retiring));
        !plan.is_over() && (retires || !plan.is_serving())
    };
    let plan = state.plans.iter().rev().find(is_running)?;
    let mut stages: BTreeMap<MoveStage, usize> = BTreeMap::new();
    for mv in &plan.moves {
        *stages.entry(stage(&mv.stage)).or_default() += 1;
    }
    let stages: Vec<String> =
        stages.iter().map(|(stage, count)| format!("{count} {stage}")).collect();
    Some(Line::info(format!("moves: {}", stages.join(", "))).with_plan(plan.id))
}

fn directory(old: &ClusterState, new: &ClusterState, lines: &mut Vec<Line>) {
    for (id, record) in &new.nodes {
        let now = &record.registration;
        let text = match old.nodes.get(id) {
            Some(before) if before.registration == *now => continue,
            Some(_) => "node changed its registration",
            None if new.predecessor(*id).is_some() => {
                "new node registered to replace the down node of the same name"
            }
            None => "node registered",
        };

        let text = format!(
            "{text}: zone {}, weight {}, clients at {}, peers at {}",
            now.zone, now.weight, now.client_address, now.peer_address
        );
        lines.push(Line::info(text).event(Kind::NodeRegistered).with_node(now.name.as_str()));
    }

    for (id, record) in &old.nodes {
        if !new.nodes.contains_key(id) && !new.departed.contains_key(id) {
            let line = Line::info("spare was forgotten: it may register again");
            lines.push(line.event(Kind::NodeLeft).with_node(record.registration.name.as_str()));
        }
    }

    for (id, departure) in &new.departed {
        if old.departed.get(id) != Some(departure) {
            let namesake = new.node_named(&departure.name);
            let is_name_reused = namesake.is_some_and(|node| node.registration.id != *id);
            let text = match departure.is_evicted {
                true if is_name_reused => {
                    "the old node of this name was evicted: its identity and data will not be used again"
                }
                true => "node was evicted: its identity and data will not be used again",
                false => "node has left the cluster",
            };

            let kind = if departure.is_evicted { Kind::NodeEvicted } else { Kind::NodeLeft };
            let line = if departure.is_evicted { Line::warn(text) } else { Line::info(text) };
            lines.push(line.event(kind).with_node(departure.name.as_str()));
        }
    }
}

fn health(old: &ClusterState, new: &ClusterState, here: NodeId, lines: &mut Vec<Line>) {
    for (id, record) in &new.nodes {
        let Some(before) = old.nodes.get(id) else { continue };
        if before.health == record.health {
            continue;
        }
        let line = match record.health {
            Health::Up => Line::info("node is back"),
            Health::Suspect if before.health == Health::Down => {
                Line::info("node is responding again")
            }
            Health::Suspect => Line::info("node is suspect: heartbeats are missing"),
            // A restarted node learns here that its peers had marked it down.
            Health::Down if *id == here => Line::info("node was down"),
            Health::Down => Line::warn("node is down"),
        };
        let kind = match (before.health, record.health) {
            (_, Health::Down) => Some(Kind::NodeDown),
            (Health::Down, _) => Some(Kind::NodeBack),
            (Health::Up | Health::Suspect, Health::Up | Health::Suspect) => None,
        };
        lines.push(Line { kind, ..line }.with_node(record.registration.name.as_str()));
    }
}

fn evictions(old: &View, new: &View, here: NodeId, lines: &mut Vec<Line>) {
    for (id, record) in new.state.nodes.iter().filter(|(id, _)| **id != here) {
        if let Some(delay) =
            eviction_delay(new, *id).filter(|it| Some(*it) != eviction_delay(old, *id))
        {
            let delay = kvapi::words::span(millis(delay));
            let text = format!(
                "node will be evicted for good once it has been down for {delay}: {}",
                postponement(new, *id)
            );
            lines.push(
                Line::warn(text)
                    .event(Kind::EvictionScheduled)
                    .with_node(record.registration.name.as_str()),
            );
        }
    }
}

fn draft(old: &View, new: &View, lines: &mut Vec<Line>) {
    let view = new;
    let old = &old.state;
    let new = &new.state;
    for staged in new.draft.iter().filter(|staged| !old.draft.contains(staged)) {
        let change = change(view, staged);
        lines.push(
            Line::info(format!("change staged: {change}"))
                .event(Kind::ChangeStaged)
                .with_subject(change),
        );
    }
    let was_applied = new.next_plan != old.next_plan;
    if new.draft.is_empty() && !old.draft.is_empty() && !was_applied {
        lines.push(Line::info("staged changes cleared").event(Kind::ChangesCleared));
    }
}

fn applied(view: &View, plan: &Plan) -> Line {
    let what = match plan.kind {
        PlanKind::Rollback(of) => format!("roll back plan {of}"),
        PlanKind::Changes | PlanKind::Repair => {
            let changes: Vec<String> = plan.changes.iter().map(|it| change(view, it)).collect();
            changes.join(", ")
        }
    };
    let repair = if plan.kind == PlanKind::Repair { "automatic repair, " } else { "" };
    Line::info(format!("plan applied: {what} ({repair}moves: {})", plan.moves.len()))
        .event(Kind::PlanApplied)
        .with_plan(plan.id)
}

/// Returns the epoch that the plan has published, if any.
fn epoch_of(plan: &Plan) -> Option<Epoch> {
    match plan.phase {
        Phase::Published { epoch, .. } | Phase::Finished { epoch, .. } => Some(epoch),
        Phase::Moving | Phase::Aborted { .. } => None,
    }
}

/// Adds a line for each milestone that the plan has reached since `old`, which is `None` for a new
/// plan.
fn progressed(view: &View, old: Option<&Plan>, new: &Plan, lines: &mut Vec<Line>) {
    let mut emit = |line: Line| lines.push(line.with_plan(new.id));

    let was_paused = old.is_some_and(|plan| plan.paused);
    if new.paused != was_paused {
        emit(match new.paused {
            true => Line::info("plan paused").event(Kind::PlanPaused),
            false => Line::info("plan resumed").event(Kind::PlanResumed),
        });
    }

    let grace_just_ended =
        new.grace_ended && old.is_some_and(|plan| !plan.grace_ended && !plan.is_over());
    let rolls_back =
        |plan: &Plan| plan.kind == PlanKind::Rollback(new.id) && epoch_of(plan).is_some();
    if grace_just_ended && new.lost().next().is_none() && !view.state.plans.iter().any(rolls_back) {
        emit(
            Line::info("grace period cut short: a rollback is no longer possible")
                .event(Kind::PlanGraceEnded),
        );
    }

    let serves = |plan: &Plan| plan.is_serving() || matches!(plan.phase, Phase::Finished { .. });
    if serves(new) && !old.is_some_and(serves) {
        let stuck = new.moves.iter().filter(|mv| mv.stage.lacks_majority()).count();
        emit(match stuck {
            0 => Line::info("new owners are serving: all moves have switched over"),
            _ => Line::warn(format!(
                "new owners are serving, but {stuck} moves are waiting for partitions without a majority"
            )),
        });
    }

    let retires = |plan: &Plan| {
        let has_started = |mv: &Move| {
            let has_old_replica = mv.lose.is_some() && !mv.is_old_node_lost;
            has_old_replica && (mv.stage == Stage::Done || mv.stage.step() == Some(Step::Retiring))
        };
        epoch_of(plan).is_some() && plan.moves.iter().any(has_started)
    };
    if retires(new) && !old.is_some_and(retires) {
        emit(Line::info(match new.lost().next() {
            None => "grace period ended: deleting old replicas",
            Some(_) => "deleting old replicas",
        }));
    }

    let ended = |plan: &Plan| match plan.phase {
        Phase::Finished { .. } | Phase::Aborted { .. } => true,
        Phase::Moving | Phase::Published { .. } => false,
    };
    if ended(new) && !old.is_some_and(ended) {
        emit(match &new.phase {
            Phase::Aborted { reason, .. } => {
                let text = format!("plan aborted: {}", with_names(reason, view));
                let line = match reason {
                    AbortReason::Mismatch { .. } => Line::warn(text),
                    AbortReason::Cancelled
                    | AbortReason::PlanAborted
                    | AbortReason::Superseded(_)
                    | AbortReason::Returned(_) => Line::info(text),
                };
                line.event(Kind::PlanAborted)
            }
            Phase::Finished { .. } | Phase::Moving | Phase::Published { .. } => {
                Line::info("plan finished").event(Kind::PlanFinished)
            }
        });
    }
}

/// Adds a line for each cause that has started or stopped blocking moves, however many moves it
/// affects.
fn blocked(old: &View, new: &View, before: Option<&Plan>, plan: &Plan, lines: &mut Vec<Line>) {
    let known = before.map(|plan| blockers(old, plan)).unwrap_or_default();
    let now = blockers(new, plan);
    let subject = |(node, cause): &(Option<NodeId>, &str)| {
        node.map_or((*cause).to_owned(), |it| format!("{cause} {it}"))
    };

    for (cause, blocker) in &now {
        if !known.contains_key(cause) {
            let Blocker { count, reason, advice } = blocker;
            let text = format!("moves blocked ({count} in this plan): {reason}{advice}");
            lines.push(
                Line::warn(text)
                    .event(Kind::PlanBlocked)
                    .with_subject(subject(cause))
                    .with_plan(plan.id),
            );
        }
    }

    for (cause, blocker) in &known {
        if !now.contains_key(cause) {
            let text = format!("moves no longer blocked; the cause was: {}", blocker.reason);
            lines.push(
                Line::info(text)
                    .event(Kind::PlanUnblocked)
                    .with_subject(subject(cause))
                    .with_plan(plan.id),
            );
        }
    }
}

/// One cause that blocks moves.
#[derive(Default)]
struct Blocker {
    count: usize,
    reason: String,
    /// A suggested command in parentheses, or empty.
    advice: String,
}

/// Returns the causes that block a plan's moves, each explained by the first move that it blocks.
fn blockers(view: &View, plan: &Plan) -> BTreeMap<(Option<NodeId>, &'static str), Blocker> {
    let mut causes: BTreeMap<_, Blocker> = BTreeMap::new();
    for mv in &plan.moves {
        let Stage::Blocked { at: _, reason } = &mv.stage else { continue };
        let blocker = causes.entry(cause(reason)).or_default();
        blocker.count += 1;
        if blocker.count == 1 {
            let explained = why_move(view, plan, mv, &Default::default());
            blocker.reason = explained.reason;
            let command = explained.command.map(|command| format!(" ({command})"));
            blocker.advice = command.unwrap_or_default();
        }
    }
    causes
}

/// Returns the key that identifies a cause. It omits numbers and messages, which may change while
/// the cause persists.
fn cause(reason: &Obstacle) -> (Option<NodeId>, &'static str) {
    let (node, cause) = match reason {
        Obstacle::NoMajority => return (None, "no majority"),
        Obstacle::TargetDown(node) => (node, "target down"),
        Obstacle::VoterDown(node) => (node, "voter down"),
        Obstacle::OldOwnerDown(node) => (node, "old owner down"),
        Obstacle::TargetDiskFull(node) => (node, "disk full"),
        Obstacle::VoterDiskFull(node) => (node, "voter disk full"),
        Obstacle::TransferTooSlow(node, _) => (node, "transfer too slow"),
        Obstacle::TransferFailing(node, _) => (node, "transfer failing"),
        Obstacle::Mismatch { node, range: _ } => (node, "mismatch"),
    };
    (Some(*node), cause)
}

#[cfg(test)]
mod tests;
