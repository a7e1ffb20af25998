//! Operator commands: stage and apply changes; pause, cancel and roll back plans; evict nodes.
//!
//! This node computes a plan from its own view. Group 0 accepts or rejects the plan, by the state
//! and the rules that are current when it applies the command.

mod direct;
mod draft;
mod error;
mod maintenance;
mod membership;
mod rebalance;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kvadmin::commands::CommandRejection;
use kvadmin::commands::default_plan;
use kvadmin::commands::staging::resolve_dead_name;
use kvadmin::view::View;
use kvapi::plans::PlanAction;
use kvcore::Level;
use kvcore::cluster::{
    ClusterCommand, ClusterOutcome, ClusterRejection, ClusterState, Health, PlanProposal,
    SettingsChange, rollback_proposal,
};
use migration::{Phase, PlanId};
use placement::{NodeId, NodeName};
use tokio::time::sleep;

use crate::control::survey;
use crate::rpc::error::RequestError;
use crate::runtime::clock;
use crate::service::AdminService;

pub use direct::{forget, start};
pub use draft::{apply, clear, draft, draft_in, stage, stage_factor};
pub use error::CommandError;
pub use maintenance::{MaintenanceChange, set_maintenance};
pub(crate) use membership::{confirmed_view, submit, wait_until_visible};
pub use membership::{current_view, newest_view};
pub use rebalance::stage_rebalance;

/// Timeout for a node that has just restarted to become reachable.
const RETURN_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval for checking whether that node is reachable.
const RETURN_POLL: Duration = Duration::from_millis(200);

/// Evicts a node that is not in any ring. Such a node owns nothing, so no plan is needed.
///
/// # Errors
/// Fails if the node is not down.
pub async fn evict(
    service: &dyn AdminService,
    name: &NodeName,
    deadline: Instant,
) -> Result<(), CommandError> {
    let view = current_view(service).await?;
    let node = resolve_dead_name(&view, name)?;
    if view.node(node).is_none() {
        return Ok(());
    }

    submit(service, ClusterCommand::Evict(node), deadline).await?;
    wait_until_visible(service, |state| !state.nodes.contains_key(&node)).await;
    Ok(())
}

/// Applies an action to a plan, by default the latest. Returns the ID of that plan, or of the new
/// plan for a rollback.
///
/// # Errors
/// Fails if the plan's phase does not allow the action.
pub async fn apply_action(
    service: &dyn AdminService,
    action: PlanAction,
    plan: Option<PlanId>,
    may_lower_factor: bool,
    deadline: Instant,
) -> Result<PlanId, CommandError> {
    let view = match plan {
        Some(_) => current_view(service).await?,
        // A stale view could have a different latest plan.
        None => confirmed_view(service, deadline).await?,
    };
    let plan = plan.or_else(|| default_plan(&view, action)).ok_or(CommandRejection::NoPlan)?;

    let at_ms = clock::wall_ms();
    let was_published =
        view.state.plan(plan).is_some_and(|it| matches!(it.phase, Phase::Published { .. }));
    if was_published && matches!(action, PlanAction::Cancel | PlanAction::Pause) {
        return Err(CommandRejection::AlreadyPublished { plan }.into());
    }
    // A plan that has stopped moving cannot be paused, and an aborted plan cannot be resumed.
    if matches!(action, PlanAction::Pause | PlanAction::Resume)
        && let Some(published) = view.state.plan(plan).filter(|plan| !plan.is_moving())
        && (action == PlanAction::Pause || matches!(published.phase, Phase::Aborted { .. }))
    {
        let phase = published.phase.name().to_owned();
        return Err(ClusterRejection::WrongPhase { plan, phase }.into());
    }

    let command = match action {
        PlanAction::Pause => ClusterCommand::Pause { plan, paused: true },
        PlanAction::Resume => ClusterCommand::Pause { plan, paused: false },
        PlanAction::Cancel => ClusterCommand::Cancel { plan, at_ms },
        PlanAction::EndGrace => ClusterCommand::EndGrace { plan },
        PlanAction::Rollback => {
            return propose(service, rollback(&view.state, plan, may_lower_factor)?, deadline)
                .await;
        }
    };
    match submit(service, command, deadline).await {
        // The plan has finished in the meantime.
        Err(CommandError::Rejected(CommandRejection::Cluster(ClusterRejection::WrongPhase {
            ..
        }))) if action == PlanAction::EndGrace && was_published => Ok(plan),
        Ok(_) if action == PlanAction::Cancel => {
            evict_restarted(service, &view, deadline).await;
            Ok(plan)
        }
        outcome => outcome.map(|_| plan),
    }
}

/// Checks that the cluster would accept a rollback now. Changes nothing.
///
/// # Errors
/// The [`CommandError`] that the rollback would return.
pub async fn check_rollback(
    service: &dyn AdminService,
    plan: PlanId,
    may_lower_factor: bool,
) -> Result<(), CommandError> {
    let mut state = ClusterState::clone(&current_view(service).await?.state);
    let command = ClusterCommand::Apply(Box::new(rollback(&state, plan, may_lower_factor)?));
    let revision = state.revision;
    match kvcore::cluster::apply(&mut state, revision, command) {
        ClusterOutcome::Rejected(rejection) => Err(rejection.into()),
        ClusterOutcome::Planned(_)
        | ClusterOutcome::Done
        | ClusterOutcome::Truncate(_)
        | ClusterOutcome::Unknown => Ok(()),
    }
}

fn rollback(
    state: &ClusterState,
    plan: PlanId,
    may_lower_factor: bool,
) -> Result<PlanProposal, ClusterRejection> {
    Ok(PlanProposal { may_lower_factor, ..rollback_proposal(state, plan, clock::wall_ms())? })
}

/// Evicts the nodes that lost their disks while joining, so that each name refers to one node
/// again. If that fails, they leave when their successors have joined.
async fn evict_restarted(service: &dyn AdminService, view: &View, deadline: Instant) {
    for node in view.state.nodes.keys().filter(|it| view.state.restarted_empty(**it).is_some()) {
        if submit(service, ClusterCommand::Evict(*node), deadline).await.is_ok() {
            wait_until_visible(service, |state| !state.nodes.contains_key(node)).await;
        }
    }
}

/// Changes cluster settings.
pub async fn configure(
    service: &dyn AdminService,
    change: SettingsChange,
    deadline: Instant,
) -> Result<(), CommandError> {
    submit(service, ClusterCommand::Configure(change), deadline).await?;
    wait_until_visible(service, |state| {
        let mut expected = state.settings.clone();
        expected.change(change);
        expected == state.settings
    })
    .await;
    Ok(())
}

/// Raises the feature level to the newest that every node supports. Returns the old and the new
/// level.
///
/// # Errors
/// [`CommandRejection::NotUpgraded`] lists the nodes that support no newer level, or do not respond.
pub async fn finish_upgrade(
    service: &dyn AdminService,
    deadline: Instant,
) -> Result<(Level, Level), CommandError> {
    let view = current_view(service).await?;
    let before = view.state.level;
    if before == Level::NEWEST {
        return Ok((before, before));
    }
    let levels = supported_levels(service, &view.state, deadline).await;
    let waiting_for = not_upgraded(&view.state, &levels);
    if !waiting_for.is_empty() {
        return Err(CommandRejection::NotUpgraded { nodes: waiting_for }.into());
    }
    let to = levels.values().copied().min().unwrap_or(before);
    let dead_spares = view.state.nodes.keys().filter(|node| is_dead_spare(&view.state, **node));
    let supported_by = levels.into_keys().chain(dead_spares.copied()).collect();
    submit(service, ClusterCommand::RaiseLevel { to, supported_by }, deadline).await?;
    wait_until_visible(service, |state| state.level >= to).await;
    Ok((before, to))
}

/// Queries the level that each node supports. Retries briefly, because the last node to be upgraded
/// may have just restarted.
async fn supported_levels(
    service: &dyn AdminService,
    state: &ClusterState,
    deadline: Instant,
) -> BTreeMap<NodeId, Level> {
    let until = Instant::now() + RETURN_TIMEOUT;
    loop {
        let levels = service.supported_levels(survey::deadline(service, deadline)).await;
        let mut up = state.nodes.iter().filter(|(_, record)| record.health == Health::Up);
        if up.all(|(node, _)| levels.contains_key(node)) || Instant::now() >= until {
            return levels;
        }
        sleep(RETURN_POLL).await;
    }
}

/// Returns the nodes that block an upgrade: they support no newer feature level, or did not
/// respond.
#[must_use]
pub fn not_upgraded(state: &ClusterState, levels: &BTreeMap<NodeId, Level>) -> Vec<NodeId> {
    let supports_more = |node: &NodeId| match levels.get(node) {
        Some(level) => *level > state.level,
        None => is_dead_spare(state, *node),
    };
    let mut waiting: Vec<_> = state.nodes.iter().filter(|(node, _)| !supports_more(node)).collect();
    waiting.sort_by(|(_, one), (_, other)| one.registration.name.cmp(&other.registration.name));
    waiting.into_iter().map(|(&node, _)| node).collect()
}

/// Such a spare has no data, so it does not block an upgrade. It can return only with the new release.
fn is_dead_spare(state: &ClusterState, node: NodeId) -> bool {
    state.is_down(node) && state.is_idle_spare(node)
}

/// Proposes a plan to group 0, and waits until it is visible in the local view.
async fn propose(
    service: &dyn AdminService,
    proposal: PlanProposal,
    deadline: Instant,
) -> Result<PlanId, CommandError> {
    match submit(service, ClusterCommand::Apply(Box::new(proposal)), deadline).await? {
        ClusterOutcome::Planned(id) => {
            wait_until_visible(service, |state| state.plan(id).is_some()).await;
            Ok(id)
        }
        ClusterOutcome::Done
        | ClusterOutcome::Truncate(_)
        | ClusterOutcome::Rejected(_)
        | ClusterOutcome::Unknown => Err(RequestError::OutcomeUnknown.into()),
    }
}
