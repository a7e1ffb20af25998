//! Operator commands: stage and apply changes; pause, cancel and roll back plans; evict nodes.
//!
//! This node computes a plan from its own view. Group 0 accepts or rejects the plan, by the state
//! and the rules that are current when it applies the command.

mod error;
mod maintenance;
mod membership;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvapi::plans::{ChangeRequest, PlanAction};
use kvcore::Level;
use kvcore::cluster::{
    ClusterCommand, ClusterOutcome, ClusterRejection, ClusterState, Health, PlanProposal,
    SettingsChange, returned_node, rollback_proposal,
};
use kvcore::report::Reports;
use migration::{Phase, PlanId};
use placement::{Change, Epoch, NodeId, NodeName, NodeSpec, Weight};
use tokio::time::{sleep, timeout_at};

use crate::rpc::error::RequestError;
use crate::runtime::clock;
use crate::service::AdminService;
use crate::status::draft::{DiskRule, Draft, DraftRejection, Prepared, prepare_with};
use crate::view::View;

pub use error::CommandError;
pub use maintenance::{MaintenanceChange, set_maintenance};
use membership::{VISIBLE_TIMEOUT, confirmed_view};
pub use membership::{current_view, newest_view};
pub(crate) use membership::{submit, wait_until_visible};

/// Timeout for collecting the reports of other nodes.
pub const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for a node that has just restarted to become reachable.
const RETURN_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval for checking whether that node is reachable.
const RETURN_POLL: Duration = Duration::from_millis(200);

/// Returns the staged changes and the resulting plan. A draft that yields no valid plan is not an
/// error.
pub async fn draft(service: &dyn AdminService, rule: DiskRule) -> Result<Draft, CommandError> {
    let view = current_view(service).await?;
    let prepared = match view.state.draft.is_empty() {
        true => None,
        false => Some(prepared(service, &view, view.state.draft.clone(), rule).await?),
    };
    Ok(Draft { view, prepared })
}

/// Returns the changes staged in `view`, and the resulting plan given `reports`.
pub async fn draft_in(view: Arc<View>, reports: Reports) -> Result<Draft, CommandError> {
    let prepared = match view.state.draft.is_empty() {
        true => None,
        false => {
            Some(prepared_with(&view, view.state.draft.clone(), reports, DiskRule::Enforce).await?)
        }
    };
    Ok(Draft { view, prepared })
}

/// Computes the plan for a draft from fresh node reports.
async fn prepared(
    service: &dyn AdminService,
    view: &Arc<View>,
    draft: Vec<Change>,
    rule: DiskRule,
) -> Result<Result<Prepared, DraftRejection>, CommandError> {
    let reports = service.reports(true, Instant::now() + REPORT_TIMEOUT).await;
    prepared_with(view, draft, reports, rule).await
}

/// Computes the plan for a draft on a blocking thread.
async fn prepared_with(
    view: &Arc<View>,
    draft: Vec<Change>,
    reports: Reports,
    rule: DiskRule,
) -> Result<Result<Prepared, DraftRejection>, CommandError> {
    let view = Arc::clone(view);
    let computed =
        tokio::task::spawn_blocking(move || prepare_with(&view, &draft, reports, rule)).await;
    computed.map_err(|error| CommandError::Interrupted { reason: error.to_string() })
}

/// Stages changes atomically. Rejects them if, together with the changes already staged, they yield
/// no valid plan.
///
/// # Errors
/// Nothing was staged, unless the error is an unknown outcome.
pub async fn stage(
    service: &dyn AdminService,
    changes: &[ChangeRequest],
    rule: DiskRule,
    deadline: Instant,
) -> Result<(), CommandError> {
    let view = current_view(service).await?;
    let changes = match to_stage(&view, changes) {
        Err(CommandError::Cluster(ClusterRejection::NotDown { node })) => {
            return Err(not_down_error(service, node, deadline).await);
        }
        computed => computed?,
    };
    let draft = view.state.draft.iter().chain(&changes).cloned().collect();
    prepared(service, &view, draft, rule).await??;
    submit(service, ClusterCommand::StageAll(changes.clone()), deadline).await?;
    wait_until_visible(service, |state| changes.iter().all(|change| state.draft.contains(change)))
        .await;
    Ok(())
}

/// Returns the changes that a request adds to the draft.
///
/// # Errors
/// Fails if the request names a node that is unknown, or is not in the state that the change
/// requires.
pub fn to_stage(view: &View, changes: &[ChangeRequest]) -> Result<Vec<Change>, CommandError> {
    let changes = changes.iter().map(|change| change_of(view, change));
    let mut changes = changes.collect::<Result<Vec<_>, _>>()?;
    // Repeating a command with `--now` is not a conflict.
    let is_staged = |change: &Change| view.state.draft.contains(change);
    changes.retain(|change| !matches!(change, Change::ReplaceLost { .. }) || !is_staged(change));
    if let Some(node) = returned_node(&view.state, &changes) {
        return Err(ClusterRejection::NotDown { node }.into());
    }
    // If a recovery has evicted the whole ring, no repair can remove its nodes: they leave when
    // others join.
    let is_ring_evicted = view.state.evicted_members().len() == view.ring.nodes().len();
    let joins = |change: &Change| is_ring_evicted && matches!(change, Change::Join(_));
    if changes.iter().any(|change| change.lost().is_some() || joins(change)) {
        let named: Vec<_> =
            view.state.draft.iter().chain(&changes).flat_map(Change::nodes).collect();
        let pending = view.state.pending_evictions().into_iter();
        changes.extend(pending.filter(|change| change.nodes().all(|node| !named.contains(&node))));
    }
    Ok(changes)
}

/// Returns the reason why a node cannot be evicted: it is not down, or group 0 has no leader that
/// could mark it down.
async fn not_down_error(
    service: &dyn AdminService,
    node: NodeId,
    deadline: Instant,
) -> CommandError {
    match submit(service, ClusterCommand::StageAll(Vec::new()), deadline).await {
        Ok(_) => ClusterRejection::NotDown { node }.into(),
        Err(error) => error,
    }
}

/// Discards the staged changes.
pub async fn clear(service: &dyn AdminService, deadline: Instant) -> Result<(), CommandError> {
    submit(service, ClusterCommand::ClearDraft, deadline).await?;
    wait_until_visible(service, |state| state.draft.is_empty()).await;
    Ok(())
}

/// Applies the reviewed plan, with a compare-and-swap on epoch and digest.
///
/// # Errors
/// [`CommandError::Stale`] if the ring or the staged changes differ from those reviewed.
pub async fn apply(
    service: &dyn AdminService,
    base_epoch: Epoch,
    digest: &str,
    rule: DiskRule,
    deadline: Instant,
) -> Result<PlanId, CommandError> {
    let level = current_view(service).await?.state.level;
    let prepared = reviewed(service, base_epoch, digest, rule).await?;
    propose(service, prepared.proposal(level, clock::wall_ms()), deadline).await
}

/// Returns the staged plan with this base epoch and digest. The plan may have been reviewed on a
/// node with a newer view, so this waits briefly for the local view to catch up.
async fn reviewed(
    service: &dyn AdminService,
    base_epoch: Epoch,
    digest: &str,
    rule: DiskRule,
) -> Result<Prepared, CommandError> {
    let evict = Instant::now() + VISIBLE_TIMEOUT;
    loop {
        let view = service.view().ok_or(RequestError::NotInitialised)?;
        // Epochs only increase, so waiting would not help.
        if view.epoch() > base_epoch {
            let (epoch, base) = (view.epoch(), base_epoch);
            return Err(CommandError::Stale(format!("the current epoch is {epoch}, not {base}")));
        }
        let error = match view.state.draft.is_empty() {
            true => CommandError::Stale("no changes are staged".to_owned()),
            false => match prepared(service, &view, view.state.draft.clone(), rule).await? {
                Ok(computed) if computed.plan.digest.to_string() == digest => return Ok(computed),
                Ok(_) => {
                    let reason = "the staged changes were modified after the review";
                    CommandError::Stale(reason.to_owned())
                }
                Err(rejection) => rejection.into(),
            },
        };
        let newer = service.views().wait_until(|it| it.state.revision > view.state.revision);
        if timeout_at(evict.into(), newer).await.is_err() {
            return Err(error);
        }
    }
}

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
    let node = resolve_name(&view, name)?;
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
    deadline: Instant,
) -> Result<PlanId, CommandError> {
    let view = match plan {
        Some(_) => current_view(service).await?,
        // A stale view could have a different latest plan.
        None => confirmed_view(service, deadline).await?,
    };
    let current = || view.state.current_plan().map(|plan| plan.id);
    let plan = plan.or_else(current).ok_or(CommandError::NoPlan)?;
    let at_ms = clock::wall_ms();
    let was_published =
        view.state.plan(plan).is_some_and(|it| matches!(it.phase, Phase::Published { .. }));
    if was_published && matches!(action, PlanAction::Cancel | PlanAction::Pause) {
        return Err(CommandError::AlreadyPublished { plan });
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
            return propose(service, rollback_proposal(&view.state, plan, at_ms)?, deadline).await;
        }
    };
    match submit(service, command, deadline).await {
        // The plan has finished in the meantime.
        Err(CommandError::Cluster(ClusterRejection::WrongPhase { .. }))
            if action == PlanAction::EndGrace && was_published =>
        {
            Ok(plan)
        }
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
pub async fn check_rollback(service: &dyn AdminService, plan: PlanId) -> Result<(), CommandError> {
    let mut state = ClusterState::clone(&current_view(service).await?.state);
    let command =
        ClusterCommand::Apply(Box::new(rollback_proposal(&state, plan, clock::wall_ms())?));
    let revision = state.revision;
    match kvcore::cluster::apply(&mut state, revision, command) {
        ClusterOutcome::Rejected(rejection) => Err(rejection.into()),
        ClusterOutcome::Planned(_)
        | ClusterOutcome::Done
        | ClusterOutcome::Truncate(_)
        | ClusterOutcome::Unknown => Ok(()),
    }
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
/// [`CommandError::NotUpgraded`] lists the nodes that support no newer level, or do not respond.
pub async fn finish_upgrade(
    service: &dyn AdminService,
    deadline: Instant,
) -> Result<(Level, Level), CommandError> {
    let view = current_view(service).await?;
    let before = view.state.level;
    if before == Level::NEWEST {
        return Ok((before, before));
    }
    let levels = supported_levels(service, &view.state).await;
    let waiting_for = not_upgraded(&view.state, &levels);
    if !waiting_for.is_empty() {
        return Err(CommandError::NotUpgraded { nodes: waiting_for });
    }
    let to = levels.values().copied().min().unwrap_or(before);
    let supported_by = levels.into_keys().collect();
    submit(service, ClusterCommand::RaiseLevel { to, supported_by }, deadline).await?;
    wait_until_visible(service, |state| state.level >= to).await;
    Ok((before, to))
}

/// Queries the level that each node supports. Retries briefly, because the last node to be upgraded
/// may have just restarted.
async fn supported_levels(
    service: &dyn AdminService,
    state: &ClusterState,
) -> BTreeMap<NodeId, Level> {
    let deadline = Instant::now() + RETURN_TIMEOUT;
    loop {
        let levels = service.supported_levels(Instant::now() + REPORT_TIMEOUT).await;
        let mut up = state.nodes.iter().filter(|(_, record)| record.health == Health::Up);
        if up.all(|(node, _)| levels.contains_key(node)) || Instant::now() >= deadline {
            return levels;
        }
        sleep(RETURN_POLL).await;
    }
}

/// Returns the nodes that block an upgrade: they support no newer feature level, or did not
/// respond.
#[must_use]
pub fn not_upgraded(state: &ClusterState, levels: &BTreeMap<NodeId, Level>) -> Vec<NodeId> {
    let supports_more = |node: &NodeId| levels.get(node).is_some_and(|level| *level > state.level);
    let mut waiting: Vec<_> = state.nodes.iter().filter(|(node, _)| !supports_more(node)).collect();
    waiting.sort_by(|(_, one), (_, other)| one.registration.name.cmp(&other.registration.name));
    waiting.into_iter().map(|(&node, _)| node).collect()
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

/// Resolves the node names in a change request to IDs.
fn change_of(view: &View, change: &ChangeRequest) -> Result<Change, CommandError> {
    Ok(match change {
        ChangeRequest::Join { node } => {
            let id = resolve_name(view, node)?;
            if view.state.successor(id).is_some() {
                return Err(CommandError::Replaceable { name: node.clone() });
            }
            Change::Join(spec(view, view.state.restarted_empty(id).unwrap_or(id))?)
        }
        ChangeRequest::Drain { node } => Change::Drain(resolve_name(view, node)?),
        ChangeRequest::Remove { node } => Change::Remove(resolve_name(view, node)?),
        ChangeRequest::Replace { old, new } if old == new => replace_lost(view, old)?,
        ChangeRequest::Replace { old, new } => {
            let (old, new) = (resolve_name(view, old)?, resolve_name(view, new)?);
            Change::Replace {
                old,
                new: spec(view, view.state.restarted_empty(new).unwrap_or(new))?,
            }
        }
        ChangeRequest::Reweight { node, weight } => {
            let weight = Weight::new(*weight)
                .map_err(|error| CommandError::Malformed { reason: error.to_string() })?;
            Change::Reweight { node: resolve_name(view, node)?, weight }
        }
        ChangeRequest::Rezone { node, zone } => {
            Change::Rezone { node: resolve_name(view, node)?, zone: zone.clone() }
        }
    })
}

/// Builds the change that replaces a down member with the new node that has registered under its
/// name.
fn replace_lost(view: &View, name: &NodeName) -> Result<Change, CommandError> {
    let old = resolve_name(view, name)?;
    match view.state.successor(old) {
        Some(new) => Ok(Change::ReplaceLost { old, new: spec(view, new)? }),
        None if returned_node(&view.state, &[Change::Remove(old)]).is_some() => {
            Err(CommandError::NotLost { name: name.clone() })
        }
        None if view.state.ring.topology().get(old).is_none() => {
            Err(CommandError::NothingToReplace { name: name.clone() })
        }
        None => Err(CommandError::NoReplacement { name: name.clone() }),
    }
}

fn resolve_name(view: &View, name: &NodeName) -> Result<NodeId, CommandError> {
    let record = view.state.node_named(name);
    let id = record.map(|record| record.registration.id);
    id.ok_or_else(|| CommandError::NoSuchNode { name: name.clone() })
}

fn spec(view: &View, node: NodeId) -> Result<NodeSpec, RequestError> {
    view.state.spec(node).ok_or(RequestError::NotInitialised)
}
