//! The preview of staged changes: the plan, its disk space and duration, and what may fail while it runs.

use std::collections::BTreeMap;

use kvapi::plans::{Achieved, DraftAnswer, Flow, NodeChange, PlanPreview, Remark};
use kvcore::cluster::{self, Health};
use migration::PlanId;
use placement::{
    Balance, Change, Group, NodeId, NodeMovement, PlanWarning, Redundancy, RingPlan, Voter,
    VoterState,
};

use super::draft::{DISK_SPACE, Draft, Prepared};
use super::plans::{change, name_of, with_names};
use super::possible::can_roll_back;
use super::sizes::{NodeSizes, Sizes};
use super::words::{all_of, any_of, sorted};
use crate::runtime::clock;
use crate::view::View;

/// Time from the start of a move to the start of the next in its place, without that for its bytes: a
/// snapshot is taken and installed, the log caught up with, and the replicas are compared. Measured on one
/// machine with two cores and small partitions.
const TURN_MS: u64 = 1100;
/// Time from the last verified move until all partitions have their new replicas, measured alike.
const PUBLICATION_MS: u64 = 1500;

/// The answer of `GET /v1/admin/plan`; no plan was made if nothing is staged.
pub fn draft(draft: &Draft) -> DraftAnswer {
    let Draft { view, prepared } = draft;
    let changes = view.state.draft.iter().map(|it| change(view, it)).collect();
    let (preview, refusal) = match prepared {
        None => (None, None),
        Some(Ok(prepared)) => (Some(preview(view, prepared)), None),
        Some(Err(refused)) => {
            let detail = with_names(refused, view);
            (None, Some(Remark { code: refused.rule().to_owned(), detail }))
        }
    };
    DraftAnswer { changes, preview, refusal }
}

fn preview(view: &View, prepared: &Prepared) -> PlanPreview {
    let Prepared { plan, sizes } = prepared;
    let transfers = flows(view, prepared, |it| it.transferred);
    let mut nodes: Vec<NodeChange> =
        plan.nodes.iter().map(|node| node_change(view, sizes, node)).collect();
    nodes.sort_by(|left, right| (&left.zone, &left.node).cmp(&(&right.zone, &right.node)));
    let warning =
        |it: &PlanWarning| Remark { code: it.code().to_owned(), detail: with_names(it, view) };
    let shortage = sizes.shortage.map(|it| Remark {
        code: DISK_SPACE.to_owned(),
        detail: with_names(&format!("{it}: transfers stop at its disk reserve"), view),
    });
    PlanPreview {
        base_epoch: plan.base_epoch,
        digest: plan.digest.to_string(),
        copies_moved: plan.diff.copies_moved,
        copies_moved_min: plan.diff.copies_moved_min,
        primaries_moved: plan.diff.primaries_moved,
        primaries_moved_min: plan.diff.primaries_moved_min,
        bytes_moved: sizes.gained_by_all(),
        silent: sorted(sizes.silent.iter().map(|node| name_of(view, *node))),
        seconds_at_throttle: seconds(view, &plan.changes, &transfers),
        nodes,
        before: achieved(&plan.balance_before, &plan.redundancy_before),
        after: achieved(&plan.balance_after, &plan.redundancy_after),
        warnings: plan.warnings.iter().map(warning).chain(shortage).collect(),
        risks: risks(view, plan),
        ends_rollback_of: rollback_candidate(view).map(PlanId::get),
        cancels: cancelled_by(view, plan).map(PlanId::get),
        flows: flows(view, prepared, |it| it.gained),
    }
}

/// The plan that `migrate rollback` would take back now, without copying anything. Applying another plan
/// ends its grace, and with it the way back.
fn rollback_candidate(view: &View) -> Option<PlanId> {
    let last = view.state.current_plan()?;
    let is_grace_over = last.is_grace_over(view.state.settings.grace_ms, clock::wall_ms());
    (!is_grace_over && can_roll_back(view, last)).then_some(last.id)
}

/// The unpublished plan that a repair, which goes first, takes the place of.
fn cancelled_by(view: &View, plan: &RingPlan) -> Option<PlanId> {
    let moving = view.state.plans.iter().find(|plan| plan.is_moving())?;
    cluster::is_repair(&plan.changes).then_some(moving.id)
}

/// What a small, idle node receives and verifies in a second.
const IDLE_BYTES_PER_SECOND: u64 = 200 << 20;

/// Seconds until the new ring is in use: the busiest node's bytes at the throttle, the turns that its moves
/// take, and the publication. None if the throttle is 0 and there is something to copy.
fn seconds(view: &View, changes: &[Change], flows: &[Flow]) -> Option<u64> {
    let settings = &view.state.settings;
    let rate = settings.copy_rate(changes).min(IDLE_BYTES_PER_SECOND);
    let mut busy: BTreeMap<(bool, &str), (u64, u32)> = BTreeMap::new();
    for flow in flows {
        for end in [(false, flow.source.as_str()), (true, flow.target.as_str())] {
            let (bytes, moves) = busy.entry(end).or_default();
            *bytes = bytes.saturating_add(flow.bytes);
            *moves += flow.copies;
        }
    }
    let mut longest_ms = 0;
    for (bytes, moves) in busy.into_values() {
        let copying_ms = bytes.saturating_mul(1000).checked_div(rate)?;
        let turns = u64::from(moves.div_ceil(settings.copy.moves_per_node.max(1)));
        longest_ms = longest_ms.max(copying_ms.saturating_add(turns * TURN_MS));
    }
    Some(longest_ms.saturating_add(PUBLICATION_MS).div_ceil(1000))
}

/// The copies by source and target. Their bytes are a target's, divided by the number of copies.
fn flows(view: &View, prepared: &Prepared, bytes: fn(NodeSizes) -> u64) -> Vec<Flow> {
    let Prepared { plan, sizes } = prepared;
    let mut copies: BTreeMap<NodeId, u32> = BTreeMap::new();
    for flow in &plan.flows {
        *copies.entry(flow.target).or_default() += flow.copies;
    }
    let flow = |flow: &placement::CopyFlow| Flow {
        source: name_of(view, flow.source),
        target: name_of(view, flow.target),
        copies: flow.copies,
        bytes: u64::from(flow.copies).saturating_mul(bytes(sizes.of(flow.target)))
            / u64::from(copies.get(&flow.target).copied().unwrap_or(1).max(1)),
    };
    let mut flows: Vec<(String, Flow)> =
        plan.flows.iter().map(|it| (zone_of(plan, it.target), flow(it))).collect();
    let place =
        |(zone, flow): &(String, Flow)| (zone.clone(), flow.target.clone(), flow.source.clone());
    flows.sort_by_key(place);
    flows.into_iter().map(|(_, flow)| flow).collect()
}

fn zone_of(plan: &RingPlan, node: NodeId) -> String {
    let spec = plan.target.snapshot().topology().get(node);
    spec.map(|spec| spec.zone.to_string()).unwrap_or_default()
}

fn node_change(view: &View, sizes: &Sizes, node: &NodeMovement) -> NodeChange {
    let NodeSizes { before, gained, lost, disk, .. } = sizes.of(node.node);
    NodeChange {
        node: name_of(view, node.node),
        zone: node.zone.to_string(),
        copies_before: node.copies_before,
        copies_after: node.copies_after,
        primaries_before: node.primaries_before,
        primaries_after: node.primaries_after,
        bytes_before: before,
        bytes_after: before.saturating_add(gained).saturating_sub(lost),
        bytes_gained: gained,
        disk,
    }
}

fn achieved(balance: &Balance, redundancy: &Redundancy) -> Achieved {
    Achieved {
        copies_max_over_mean: balance.copies_max_over_mean,
        primaries_max_over_mean: balance.primaries_max_over_mean,
        copies: u32::from(redundancy.owners_per_partition),
        zones_covered_min: u32::from(redundancy.zones_covered_min),
        survives_node_loss: redundancy.survives_node_loss,
        survives_zone_loss: redundancy.survives_zone_loss,
    }
}

/// What may fail while the plan runs, and what that does. Until the cut-over the old owners vote.
fn risks(view: &View, plan: &RingPlan) -> Vec<String> {
    let gone = |node: NodeId| {
        let is_down = view.node(node).is_none_or(|record| record.health == Health::Down);
        let is_removed = plan.changes.iter().any(|it| it.lost() == Some(node));
        is_down || is_removed
    };
    let mut risks = Vec::new();
    let mut fatal: Vec<(String, usize)> = Vec::new();
    for node in view.ring.nodes().iter().filter(|node| !gone(node.id)) {
        let stopped = stopped(view, |owner| gone(owner) || owner == node.id);
        if stopped > 0 {
            fatal.push((node.name.to_string(), stopped));
        }
    }
    fatal.sort_unstable();
    risks.push(match fatal.as_slice() {
        [] => "clients are unaffected if any one node fails during the plan".to_owned(),
        fatal => {
            let most = fatal.iter().map(|(_, stopped)| *stopped).max().unwrap_or(0);
            let names = any_of(fatal.iter().map(|(name, _)| name));
            format!("if {names} fails during the plan, up to {most} partitions are unavailable until it returns")
        }
    });
    let mut zones: Vec<_> = view.ring.nodes().iter().map(|node| &node.zone).collect();
    zones.sort_unstable();
    zones.dedup();
    let zone_of = |node: NodeId| view.ring.snapshot().topology().get(node).map(|spec| &spec.zone);
    let fatal = zones
        .iter()
        .filter(|zone| stopped(view, |owner| gone(owner) || zone_of(owner) == Some(**zone)) > 0);
    let fatal: Vec<&str> = fatal.map(|zone| zone.as_str()).collect();
    if !fatal.is_empty() {
        risks.push(format!(
            "if zone {} fails during the plan, some partitions become unavailable",
            any_of(fatal)
        ));
    }
    let mut sources = sorted(
        plan.flows.iter().filter(|flow| gone(flow.source)).map(|flow| name_of(view, flow.source)),
    );
    sources.dedup();
    if !sources.is_empty() {
        let names = all_of(sources);
        risks.push(format!("replicas that move from {names} (down) are copied from other nodes"));
        if !cluster::is_repair(&plan.changes) {
            risks.push(format!("a rollback is possible only if {names} can be restarted"));
        }
    }
    let targets = plan.nodes.iter().filter(|node| node.copies_gained > 0);
    let (down, live): (Vec<_>, Vec<_>) = targets.map(|node| node.node).partition(|id| gone(*id));
    let down = sorted(down.into_iter().map(|node| name_of(view, node)));
    if !down.is_empty() {
        risks.push(format!("the plan has to wait for {} (currently down)", all_of(down)));
    }
    let targets = sorted(live.into_iter().map(|node| name_of(view, node)));
    if !targets.is_empty() {
        let targets = any_of(targets);
        risks.push(format!(
            "if {targets} fails before it takes over, the plan stalls, but clients are unaffected; \
             you can then run `kvctl migrate cancel`"
        ));
    }
    risks
}

/// Partitions without a majority of owners when some are gone.
fn stopped(view: &View, is_gone: impl Fn(NodeId) -> bool) -> usize {
    let voter = |node| Voter {
        node,
        state: if is_gone(node) { VoterState::Down } else { VoterState::Current },
    };
    let partitions = view.ring.partition_bits().partitions();
    let groups = partitions.map(|it| Group::of_voters(view.owners(it).map(voter).collect()));
    groups.filter(|group| !group.has_majority()).count()
}
