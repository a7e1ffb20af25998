//! Reads from and writes to group 0 on behalf of an operator.
//!
//! Consecutive commands may reach different nodes, and each command must see the effects of the
//! earlier commands.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvadmin::view::View;
use kvcore::cluster::{ClusterCommand, ClusterOutcome, ClusterRejection, ClusterState, CommandId};
use tokio::time::{sleep, timeout};

use super::CommandError;
use crate::rpc::error::RequestError;
use crate::service::AdminService;

/// Timeout for the local view to reflect a command that group 0 has applied.
pub(super) const VISIBLE_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between two attempts to reach group 0's leader.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Returns the leader's view if one quick attempt gets it, and otherwise the local view. Used for
/// reports, which must not wait.
///
/// # Errors
/// [`RequestError::NotInitialised`] before the bootstrap.
pub async fn newest_view(service: &dyn AdminService) -> Result<Arc<View>, RequestError> {
    service.newest_view().await.ok_or(RequestError::NotInitialised)
}

/// Returns the view to base a command on. Waits out an election, or the first connections after a
/// restart. If group 0 still has no leader, returns the local view, which is enough to explain what
/// is wrong.
///
/// # Errors
/// [`RequestError::NotInitialised`] before the bootstrap.
pub async fn current_view(service: &dyn AdminService) -> Result<Arc<View>, RequestError> {
    let confirmed = confirmed_view(service, Instant::now() + VISIBLE_TIMEOUT).await;
    confirmed.or_else(|error| service.view().ok_or(error))
}

/// Returns a view that group 0's leader has confirmed since the call began.
pub(crate) async fn confirmed_view(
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

/// Submits a command to group 0, which applies it at most once. The command is retried while its
/// outcome is unknown.
pub(crate) async fn submit(
    service: &dyn AdminService,
    command: ClusterCommand,
    deadline: Instant,
) -> Result<ClusterOutcome, CommandError> {
    let view = service.view().ok_or(RequestError::NotInitialised)?;
    let id = CommandId(rand::random());
    service.journal().attribute(id, &command);

    let command = command.idempotent(id, view.state.revision);
    let outcome = send_with_retries(service, command, deadline).await?;
    match outcome {
        ClusterOutcome::Rejected(rejection) => Err(rejection.into()),
        ClusterOutcome::Unknown => Err(RequestError::OutcomeUnknown.into()),
        ClusterOutcome::Done | ClusterOutcome::Truncate(_) | ClusterOutcome::Planned(_) => {
            Ok(outcome)
        }
    }
}

/// Sends a command that has an ID until its outcome is known, or the deadline is near.
async fn send_with_retries(
    service: &dyn AdminService,
    command: ClusterCommand,
    deadline: Instant,
) -> Result<ClusterOutcome, RequestError> {
    match service.cluster(command.clone(), deadline).await {
        Err(RequestError::OutcomeUnknown) => {}
        outcome => return outcome,
    }
    while Instant::now() + RETRY_PAUSE < deadline {
        sleep(RETRY_PAUSE).await;
        match service.cluster(command.clone(), deadline).await {
            // The retry was not applied, but the first attempt may have been.
            Err(_) | Ok(ClusterOutcome::Rejected(ClusterRejection::LevelTooLow { .. })) => {}
            Ok(outcome) => return Ok(outcome),
        }
    }
    Err(RequestError::OutcomeUnknown)
}

/// Waits until the local view reflects an applied command, so that the next call sees it. A timeout
/// is not an error, because the command was applied.
pub(crate) async fn wait_until_visible(
    service: &dyn AdminService,
    is_visible: impl Fn(&ClusterState) -> bool,
) {
    let view = service.views().wait_until(|view| is_visible(&view.state));
    let _ = timeout(VISIBLE_TIMEOUT, view).await;
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use futures_util::future::join;
    use kvadmin::test_cluster::first_view;
    use placement::{Change, NodeId};

    use super::*;
    use crate::http::tests::fake::FakeNode;

    /// Clears the draft and loses the response. Another operator stages a change before the retry
    /// is due.
    #[tokio::test]
    async fn a_retried_clear_keeps_a_change_that_was_staged_after_it() {
        let fake = FakeNode::uninitialised();
        fake.publish_state(Arc::clone(&first_view().state));
        fake.lost_responses.store(1, Ordering::Relaxed);
        let service: &dyn AdminService = &fake;
        let deadline = Instant::now() + Duration::from_secs(60);
        let stage = ClusterCommand::StageAll(vec![Change::Drain(NodeId::from_u128(1))]);
        let clear = submit(service, ClusterCommand::ClearDraft, deadline);
        let (cleared, staged) = join(clear, submit(service, stage, deadline)).await;
        staged.unwrap();
        assert_eq!(cleared.unwrap(), ClusterOutcome::Done);
        assert_eq!(service.view().unwrap().state.draft.len(), 1);
    }
}
