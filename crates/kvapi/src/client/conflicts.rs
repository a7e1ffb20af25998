//! Paces the attempts of a read-modify-write loop.

use retry::Backoff;
use tokio::time::{Instant, sleep_until};

use super::{Client, ClientError};
use crate::problem::ProblemCode;

/// The deadline and the backoff of one loop.
pub(super) struct ConflictRetries {
    deadline: Instant,
    backoff: Backoff,
}

impl ConflictRetries {
    /// Starts the loop of `method`. Fails on a handle with an idempotency key or with versions,
    /// because each attempt is a different write with its own conditions.
    pub(super) fn start(client: &Client, method: &str) -> Result<Self, ClientError> {
        if client.idempotency_key.is_some() || client.versions.is_some() {
            let reason = format!(
                "`{method}` sets its own idempotency keys and conditions: call it without \
                 `with_idempotency_key` and `if_version_in`"
            );
            return Err(ClientError::Argument { reason });
        }
        Ok(Self { deadline: Instant::now() + client.deadline, backoff: client.backoff() })
    }

    pub(super) fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Backs off after a failed condition. Returns any other error, and a failed condition at the
    /// deadline.
    pub(super) async fn back_off(&mut self, error: ClientError) -> Result<(), ClientError> {
        let code = error.problem().map(|problem| problem.code);
        let retry_at = Instant::now() + self.backoff.next_delay();
        if code != Some(ProblemCode::PreconditionFailed) || retry_at >= self.deadline {
            return Err(error);
        }
        sleep_until(retry_at).await;
        Ok(())
    }
}

impl Client {
    /// Returns a handle for one request of a loop. The request gets at least one attempt timeout,
    /// so that contention does not end in an unknown outcome.
    pub(super) fn until(&self, deadline: Instant) -> Self {
        let timeout_min = self.deadline.min(self.shared.options.read_attempt_timeout);
        self.with_deadline(deadline.saturating_duration_since(Instant::now()).max(timeout_min))
    }
}
