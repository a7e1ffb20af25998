//! Reads from and writes to group 0 on behalf of an operator.
//!
//! Consecutive commands may reach different nodes, and each must see what the ones before it did.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvcore::cluster::{ClusterCommand, ClusterOutcome, ClusterState};
use tokio::time::{sleep, timeout};

use super::CommandError;
use crate::rpc::error::RequestError;
use crate::service::AdminService;
use crate::view::View;

/// Time for this node's view to show what group 0 has applied.
pub(super) const VISIBLE_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between two attempts to reach group 0's leader.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The leader's view if one quick attempt gets it, and otherwise this node's: for reports, which must not wait.
///
/// # Errors
/// [`RequestError::NotInitialised`] before there is a cluster.
pub async fn newest_view(service: &dyn AdminService) -> Result<Arc<View>, RequestError> {
    service.newest_view().await.ok_or(RequestError::NotInitialised)
}

/// The view to base a command on. This waits out an election, or the first connections after a restart. If group 0
/// still has no leader, it is this node's view, which is enough to explain what is wrong.
///
/// # Errors
/// [`RequestError::NotInitialised`] before there is a cluster.
pub async fn current_view(service: &dyn AdminService) -> Result<Arc<View>, RequestError> {
    let confirmed = confirmed_view(service, Instant::now() + VISIBLE_TIMEOUT).await;
    confirmed.or_else(|error| service.view().ok_or(error))
}

/// A view that group 0's leader has confirmed since the call began.
pub(super) async fn confirmed_view(
    service: &dyn AdminService,
    deadline: Instant,
) -> Result<Arc<View>, RequestError> {
    loop {
        let is_confirmed = service.confirm_view(deadline).await;
        let view = service.view().ok_or(RequestError::NotInitialised)?;
        if is_confirmed {
            return Ok(view);
        }
        if Instant::now() + RETRY_PAUSE >= deadline {
            return Err(RequestError::NoClusterLeader);
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Has group 0 apply a command. An idempotent command is retried if a change of leader leaves its outcome unknown.
pub(crate) async fn order(
    service: &dyn AdminService,
    command: ClusterCommand,
    deadline: Instant,
) -> Result<ClusterOutcome, CommandError> {
    let retry = is_idempotent(&command).then(|| command.clone());
    let mut outcome = service.cluster(command, deadline).await;
    while let Some(command) = &retry
        && matches!(outcome, Err(RequestError::OutcomeUnknown))
        && Instant::now() + RETRY_PAUSE < deadline
    {
        sleep(RETRY_PAUSE).await;
        // If the retry is not applied, the first attempt may still have been.
        outcome = service.cluster(command.clone(), deadline).await.or(outcome);
    }
    match outcome? {
        ClusterOutcome::Refused(refusal) => Err(refusal.into()),
        outcome => Ok(outcome),
    }
}

fn is_idempotent(command: &ClusterCommand) -> bool {
    matches!(
        command,
        ClusterCommand::ClearDraft
            | ClusterCommand::Pause { .. }
            | ClusterCommand::EndGrace { .. }
            | ClusterCommand::Configure(_)
            | ClusterCommand::SetMaintenance { .. }
            | ClusterCommand::SetRateLimit { .. }
    )
}

/// Waits until this node's view shows what was ordered, so that the next call sees it. If that takes too long
/// the answer goes out all the same: the order was applied.
pub(crate) async fn shown(service: &dyn AdminService, is_shown: impl Fn(&ClusterState) -> bool) {
    let view = service.views().wait_until(|view| is_shown(&view.state));
    let _ = timeout(VISIBLE_TIMEOUT, view).await;
}
