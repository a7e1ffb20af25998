//! Stages changes, computes their plan, and applies the plan that was reviewed.

use std::sync::Arc;
use std::time::Instant;

use kvapi::plans::ChangeRequest;
use kvcore::cluster::{ClusterCommand, ClusterRejection, returned_node};
use kvcore::report::Reports;
use migration::PlanId;
use placement::{Change, Epoch, NodeId, NodeName, NodeSpec, ReplicationFactor, Weight};
use tokio::time::timeout_at;

use super::membership::{VISIBLE_TIMEOUT, current_view, submit, wait_until_visible};
use super::{CommandError, propose, resolve_dead_name, resolve_name};
use crate::control::survey;
use crate::rpc::error::RequestError;
use crate::runtime::clock;
use crate::service::AdminService;
use crate::status::draft::{Basis, DiskRule, Draft, DraftRejection, Prepared, prepare_with};
use crate::view::View;

/// Returns the staged changes and the resulting plan. A draft that yields no valid plan is not an
/// error.
pub async fn draft(
    service: &dyn AdminService,
    rule: DiskRule,
    deadline: Instant,
) -> Result<Draft, CommandError> {
    let view = current_view(service).await?;
    let prepared = match view.state.draft.is_empty() {
        true => None,
        false => Some(prepared(service, &view, rule, deadline).await?),
    };
    Ok(Draft { view, prepared })
}

/// Returns the changes staged in `view`, and the resulting plan given `reports`.
pub async fn draft_in(view: Arc<View>, reports: Reports) -> Result<Draft, CommandError> {
    let prepared = match view.state.draft.is_empty() {
        true => None,
        false => Some(
            prepared_with(
                &view,
                view.state.draft.clone(),
                reports,
                DiskRule::Enforce,
                Basis::Frozen,
            )
            .await?,
        ),
    };
    Ok(Draft { view, prepared })
}

/// Computes the plan for the staged changes from fresh node reports.
async fn prepared(
    service: &dyn AdminService,
    view: &Arc<View>,
    rule: DiskRule,
    deadline: Instant,
) -> Result<Result<Prepared, DraftRejection>, CommandError> {
    let reports = survey::reports(service, deadline).await;
    prepared_with(view, view.state.draft.clone(), reports, rule, Basis::Frozen).await
}

/// Computes the plan for a draft on a blocking thread.
pub(super) async fn prepared_with(
    view: &Arc<View>,
    draft: Vec<Change>,
    reports: Reports,
    rule: DiskRule,
    basis: Basis,
) -> Result<Result<Prepared, DraftRejection>, CommandError> {
    let view = Arc::clone(view);
    let computed =
        tokio::task::spawn_blocking(move || prepare_with(&view, &draft, reports, rule, basis))
            .await;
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
    let reports = survey::reports(service, deadline).await;
    add_to_draft(service, (view, reports), changes, rule, deadline).await
}

/// Stages a new replication factor.
pub async fn stage_factor(
    service: &dyn AdminService,
    factor: ReplicationFactor,
    may_lower: bool,
    rule: DiskRule,
    deadline: Instant,
) -> Result<(), CommandError> {
    let view = current_view(service).await?;
    let mut moving = view.state.plans.iter().filter(|it| it.is_moving());
    if let Some(plan) = moving.find(|it| it.policy.is_some_and(|it| it.after.factor == factor)) {
        return Err(ClusterRejection::PlanInProgress { plan: plan.id }.into());
    }
    let reports = survey::reports(service, deadline).await;
    add_to_draft(
        service,
        (view, reports),
        vec![Change::ReplicationFactor { factor, may_lower }],
        rule,
        deadline,
    )
    .await
}

/// Stages changes if the draft then yields a valid plan, and freezes what the plan depends on.
pub(super) async fn add_to_draft(
    service: &dyn AdminService,
    (view, reports): (Arc<View>, Reports),
    changes: Vec<Change>,
    rule: DiskRule,
    deadline: Instant,
) -> Result<(), CommandError> {
    let draft = view.state.draft.iter().chain(&changes).cloned().collect();
    let prepared = prepared_with(&view, draft, reports, rule, Basis::Fresh).await??;

    let command = prepared.into_staging(view.state.level, changes.clone());
    submit(service, command, deadline).await?;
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
    let mut changes = resolve_changes(view, changes)?;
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
        add_pending_evictions(view, &view.state.draft, &mut changes);
    }
    Ok(changes)
}

pub(super) fn resolve_changes(
    view: &View,
    changes: &[ChangeRequest],
) -> Result<Vec<Change>, CommandError> {
    changes.iter().map(|change| change_of(view, change)).collect()
}

/// Adds the unpublished evictions whose nodes are named neither in `staged` nor in `changes`.
pub(super) fn add_pending_evictions(view: &View, staged: &[Change], changes: &mut Vec<Change>) {
    let named: Vec<_> = staged.iter().chain(&*changes).flat_map(Change::nodes).collect();
    let pending = view.state.pending_evictions().into_iter();
    changes.extend(pending.filter(|change| change.nodes().all(|node| !named.contains(&node))));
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
    let prepared = reviewed(service, base_epoch, digest, rule, deadline).await?;
    propose(service, prepared.proposal(level, clock::wall_ms()), deadline).await
}

/// Returns the staged plan with this base epoch and digest. The plan may have been reviewed on a
/// node with a newer view, so this waits briefly for the local view to catch up.
async fn reviewed(
    service: &dyn AdminService,
    base_epoch: Epoch,
    digest: &str,
    rule: DiskRule,
    deadline: Instant,
) -> Result<Prepared, CommandError> {
    let until = Instant::now() + VISIBLE_TIMEOUT;
    loop {
        let view = service.view().ok_or(RequestError::NotInitialised)?;
        // Epochs only increase, so waiting would not help.
        if view.epoch() > base_epoch {
            let reason = format!("the current epoch is {}, not {base_epoch}", view.epoch());
            return Err(CommandError::Stale(reason));
        }

        let error = match view.state.draft.is_empty() {
            true => CommandError::Stale("no changes are staged".to_owned()),
            false => match prepared(service, &view, rule, deadline).await? {
                Ok(computed) if computed.plan.digest.to_string() == digest => return Ok(computed),
                Ok(_) => {
                    let reason = "the staged changes were modified after the review";
                    CommandError::Stale(reason.to_owned())
                }
                Err(rejection) => rejection.into(),
            },
        };

        let newer = service.views().wait_until(|it| it.state.revision > view.state.revision);
        if timeout_at(until.into(), newer).await.is_err() {
            return Err(error);
        }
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
        ChangeRequest::Remove { node } => Change::Remove(resolve_dead_name(view, node)?),
        ChangeRequest::Replace { old, new } if old == new => replace_lost(view, old)?,
        ChangeRequest::Replace { old, new } => {
            let old = resolve_name(view, old)?;
            let new = resolve_name(view, new)?;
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

fn spec(view: &View, node: NodeId) -> Result<NodeSpec, RequestError> {
    view.state.spec(node).ok_or(RequestError::NotInitialised)
}
