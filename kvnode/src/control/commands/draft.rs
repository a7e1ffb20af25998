//! Stages changes, computes their plan, and applies the plan that was reviewed.

use std::sync::Arc;
use std::time::Instant;

use kvadmin::commands::CommandRejection;
use kvadmin::commands::staging::to_stage;
use kvadmin::status::draft::{Basis, DiskRule, Draft, DraftRejection, Prepared, prepare_with};
use kvadmin::view::View;
use kvapi::plans::ChangeRequest;
use kvcore::cluster::{ClusterCommand, ClusterRejection};
use kvcore::report::Reports;
use migration::PlanId;
use placement::{Change, Epoch, NodeId, ReplicationFactor};
use tokio::time::timeout_at;

use super::membership::{VISIBLE_TIMEOUT, current_view, submit, wait_until_visible};
use super::{CommandError, propose};
use crate::control::survey;
use crate::rpc::error::RequestError;
use crate::runtime::clock;
use crate::service::AdminService;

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
        Err(CommandRejection::Cluster(ClusterRejection::NotDown { node })) => {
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

    let command = prepared.into_staging(changes.clone());
    submit(service, command, deadline).await?;
    wait_until_visible(service, |state| changes.iter().all(|change| state.draft.contains(change)))
        .await;
    Ok(())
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
/// [`CommandRejection::Stale`] if the ring or the staged changes differ from those reviewed.
pub async fn apply(
    service: &dyn AdminService,
    base_epoch: Epoch,
    digest: &str,
    rule: DiskRule,
    deadline: Instant,
) -> Result<PlanId, CommandError> {
    // The changes may have been staged through another node.
    current_view(service).await?;

    let prepared = reviewed(service, base_epoch, digest, rule, deadline).await?;
    propose(service, prepared.proposal(clock::wall_ms()), deadline).await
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
            return Err(CommandRejection::Stale(reason).into());
        }

        let error = match view.state.draft.is_empty() {
            true => CommandRejection::Stale("no changes are staged".to_owned()).into(),
            false => match prepared(service, &view, rule, deadline).await? {
                Ok(computed) if computed.plan.digest.to_string() == digest => return Ok(computed),
                Ok(_) => {
                    let reason = "the staged changes were modified after the review";
                    CommandRejection::Stale(reason.to_owned()).into()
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
