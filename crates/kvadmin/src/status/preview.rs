//! The preview of staged changes: the plan, its disk space and duration, and what may fail while it
//! runs.

use std::collections::BTreeMap;

use kvapi::plans::{Achieved, DraftAnswer, Flow, NodeChange, PlanPreview, Remark};
use kvcore::cluster;
use kvcore::decisions::survey::Tolerance;
use migration::PlanId;
use placement::{
    Balance, Change, Hindrance, NodeId, NodeMovement, PartitionId, PlanWarning, Ring, RingPlan,
    check_protection,
};

use super::draft::{DISK_SPACE, Draft, Prepared};
use super::duration::Durations;
use super::plans::{change, name_of, with_names};
use super::preconditions::can_roll_back;
use super::risks::Risks;
use super::sizes::{NodeSizes, Sizes};
use super::words::{all_of, count, sorted};
use crate::view::View;

/// The response to `GET /v1/admin/plan`. It has no preview if nothing is staged.
pub fn draft(draft: &Draft) -> DraftAnswer {
    let Draft { view, prepared } = draft;
    let changes = view.state.draft.iter().map(|it| change(view, it)).collect();
    let (preview, rejection) = match prepared {
        None => (None, None),
        Some(Ok(prepared)) => (Some(preview(view, prepared)), None),
        Some(Err(rejected)) => {
            let detail = with_names(rejected, view);
            (None, Some(Remark { code: rejected.rule().to_owned(), detail }))
        }
    };
    DraftAnswer { changes, preview, refusal: rejection }
}

/// Describes what a plan does.
pub fn preview(view: &View, prepared: &Prepared) -> PlanPreview {
    let Prepared { plan, sizes, .. } = prepared;
    let risks = Risks::new(view, prepared);
    let durations = Durations::of(view, prepared);
    let mut nodes: Vec<NodeChange> =
        plan.nodes.iter().map(|node| node_change(view, sizes, node)).collect();
    nodes.sort_by(|left, right| (&left.zone, &left.node).cmp(&(&right.zone, &right.node)));

    let warning =
        |it: &PlanWarning| Remark { code: it.code().to_owned(), detail: with_names(it, view) };
    let new_zones = super::zones::created_by(view, plan)
        .into_iter()
        .map(|detail| Remark { code: "new-zone".to_owned(), detail });
    let shortage = sizes.shortage.map(|it| Remark {
        code: DISK_SPACE.to_owned(),
        detail: with_names(&format!("{it}: transfers stop at its disk reserve"), view),
    });
    let skew =
        prepared.balance.warning.clone().map(|detail| Remark { code: "skew".to_owned(), detail });
    let voters =
        cluster::voter_count(plan.target.nodes().len(), view.state.settings.group0_voters());

    PlanPreview {
        base_epoch: plan.base_epoch,
        digest: plan.digest.to_string(),
        copies_moved: plan.diff.copies_moved,
        copies_moved_min: plan.diff.copies_moved_min,
        primaries_moved: plan.diff.primaries_moved,
        primaries_moved_min: plan.diff.primaries_moved_min,
        bytes_moved: sizes.total_gained(),
        silent: sorted(sizes.unresponsive.iter().map(|node| name_of(view, *node))),
        seconds_at_throttle: durations.map(|it| it.expected_ms.div_ceil(1000)),
        nodes,
        before: achieved(&plan.balance_before, &risks.outlook.before),
        after: achieved_after(plan, &risks),
        warnings: new_zones
            .chain(plan.warnings.iter().map(warning))
            .chain(shortage)
            .chain(unknown_sizes(sizes))
            .chain(supersedes_repair(view, plan))
            .chain(bypassed_nodes(view, prepared))
            .chain(few_voters(view, voters, &plan.target))
            .chain(no_rollback(view, plan))
            .chain(skew)
            .collect(),
        risks: risks
            .sentences()
            .into_iter()
            .chain(durations.and_then(Durations::range))
            .chain(prepared.balance.figures.clone())
            .collect(),
        ends_rollback_of: rollback_candidate(view).map(PlanId::get),
        cancels: cancelled_by(view, plan).map(PlanId::get),
        flows: flows(view, prepared),
    }
}

/// A rollback must keep the protection too, so it cannot return to an even number of replicas that a zone could stop.
fn no_rollback(view: &View, plan: &RingPlan) -> Option<Remark> {
    plan.changes.iter().find(|it| matches!(it, Change::ReplicationFactor { .. }))?;
    let rejection = check_protection(&plan.target, &view.ring, &Default::default()).err()?;
    let detail = format!("this plan cannot be rolled back: {}", with_names(&rejection, view));
    Some(Remark { code: "no-rollback".to_owned(), detail })
}

fn unknown_sizes(sizes: &Sizes) -> Option<Remark> {
    (sizes.unmeasured > 0).then(|| Remark {
        code: "unknown-sizes".to_owned(),
        detail: format!(
            "no size has been measured yet for {}, so the data to move is a guess, and may not fit",
            count(sizes.unmeasured as u64, "partition")
        ),
    })
}

/// Names the nodes that get less than their share, and says how the balance returns.
fn bypassed_nodes(view: &View, prepared: &Prepared) -> Option<Remark> {
    let describe = |node: &NodeId| {
        let hindrance = prepared.restrictions.avoided.get(node).unwrap_or(&Hindrance::NoSpace);
        format!("{} ({hindrance})", name_of(view, *node))
    };
    let nodes = sorted(prepared.plan.bypassed.iter().map(describe));

    (!nodes.is_empty()).then(|| Remark {
        code: "bypassed-nodes".to_owned(),
        detail: format!(
            "other nodes take replicas in place of {}; when that is resolved, `kvctl rebalance` evens out any skew that matters",
            all_of(nodes)
        ),
    })
}

/// Says what a plan takes over from the blocked repair.
fn supersedes_repair(view: &View, plan: &RingPlan) -> Option<Remark> {
    let repair = view.state.blocked_repair()?.id;
    let inherited = plan.changes.iter().filter(|planned| !view.state.draft.contains(planned));
    let inherited = sorted(inherited.map(|inherited| change(view, inherited)));

    let mut detail = format!("this plan supersedes the blocked repair (plan {repair})");
    if !inherited.is_empty() {
        detail += &format!(", so it will {}", all_of(inherited));
    }
    if plan.changes.iter().any(|change| change.lost().is_some()) {
        detail +=
            ". It evicts dead nodes for good, ignores the throttle, and cannot be rolled back";
    }
    Some(Remark { code: "supersedes-repair".to_owned(), detail })
}

/// Warns if the membership service, with this many voters, tolerates fewer failures than the data.
pub(super) fn few_voters(view: &View, voters: usize, ring: &Ring) -> Option<Remark> {
    let replicas = ring.owners_per_partition();
    let advice = if voters >= 5 {
        "; five voters are the maximum"
    } else if view.state.settings.group0_voters() < 5 {
        ": run `kvctl settings --membership-voters 5`"
    } else {
        "; it gets five voters once five nodes are up"
    };

    (voters.max(3) < replicas).then(|| Remark {
        code: "few-membership-voters".to_owned(),
        detail: format!(
            "the membership service has {voters} voters for data with {replicas} replicas, so failures that \
             clients survive can stop plans and repairs{advice}"
        ),
    })
}

/// Returns the plan that `migrate rollback` could currently undo without transferring data.
/// Applying another plan ends its grace period, which makes that rollback impossible.
fn rollback_candidate(view: &View) -> Option<PlanId> {
    let last = view.state.current_plan()?;
    let is_grace_over = last.is_grace_over(view.state.settings.grace_ms, view.wall_ms());
    (!is_grace_over && can_roll_back(view, last)).then_some(last.id)
}

/// Returns the unpublished plan that `plan` would cancel. Repairs take priority over other plans.
fn cancelled_by(view: &View, plan: &RingPlan) -> Option<PlanId> {
    let moving = view.state.moving_plan()?;
    (cluster::is_repair(&plan.changes) || view.state.blocked_repair().is_some())
        .then_some(moving.id)
}

/// Returns the transfers by source and target.
fn flows(view: &View, prepared: &Prepared) -> Vec<Flow> {
    let Prepared { plan, sizes, .. } = prepared;
    let mut transfers: BTreeMap<(NodeId, NodeId), Vec<PartitionId>> = BTreeMap::new();
    for flow in &plan.flows {
        for partition in &flow.partitions {
            let source = live_source(view, *partition, flow.source);
            transfers.entry((source, flow.target)).or_default().push(*partition);
        }
    }

    let mut flows = Vec::new();
    for ((source, target), partitions) in transfers {
        let flow = Flow {
            source: name_of(view, source),
            target: name_of(view, target),
            copies: partitions.len() as u32,
            bytes: sizes.of_partitions(&partitions),
        };
        flows.push((zone_of(plan, target), flow));
    }
    let sort_key =
        |(zone, flow): &(String, Flow)| (zone.clone(), flow.target.clone(), flow.source.clone());
    flows.sort_by_key(sort_key);
    flows.into_iter().map(|(_, flow)| flow).collect()
}

/// Replaces the planner's choice of a source if that node is down, and another owner is not.
fn live_source(view: &View, partition: PartitionId, planned: NodeId) -> NodeId {
    let mut candidates = std::iter::once(planned).chain(view.owners(partition));
    candidates.find(|node| !view.state.is_down(*node)).unwrap_or(planned)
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

/// A lowering waits for the nodes that are down, so their replicas count afterwards.
fn achieved_after(plan: &RingPlan, risks: &Risks<'_>) -> Achieved {
    let live = achieved(&plan.balance_after, &risks.outlook.after);
    if !risks.is_lowered() {
        return live;
    }

    let redundancy = &plan.redundancy_after;
    Achieved {
        copies: redundancy.owners_per_partition.into(),
        zones_covered_min: redundancy.zones_covered_min.into(),
        survives_node_loss: redundancy.survives_node_loss,
        survives_zone_loss: redundancy.survives_zone_loss,
        ..live
    }
}

fn achieved(balance: &Balance, tolerance: &Tolerance) -> Achieved {
    let Tolerance { availability, replicas_min, zones_min } = tolerance;
    let survives_node_loss =
        availability.without_leader == 0 && availability.stopped_by_node.is_empty();
    Achieved {
        copies_max_over_mean: balance.copies_max_over_mean,
        primaries_max_over_mean: balance.primaries_max_over_mean,
        copies: u32::try_from(*replicas_min).unwrap_or(u32::MAX),
        zones_covered_min: u32::try_from(*zones_min).unwrap_or(u32::MAX),
        survives_node_loss,
        survives_zone_loss: survives_node_loss && availability.stopped_by_zone.is_empty(),
    }
}
