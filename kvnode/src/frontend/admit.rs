//! Limits how long a request waits for its [admission](crate::admission).

use std::time::Instant;

use kvcore::Overload;
use tokio::time::sleep_until;

use super::accept::signaled;
use super::auth::Caller;
use super::rejection::{ApiError, overloaded, request_rejection};
use super::state::Frontend;
use crate::admission::{Cost, Kind, Ticket};
use crate::router::transactions_total;
use crate::rpc::error::RequestError;

impl Frontend {
    /// Admits a request that began to arrive at `received_at`.
    ///
    /// # Errors
    /// The request could not start within half of its timeout.
    pub async fn admit(
        &self,
        caller: &Caller,
        cost: Cost,
        received_at: Instant,
        deadline: Instant,
    ) -> Result<Ticket, ApiError> {
        let now = Instant::now();
        let timeout = deadline.saturating_duration_since(now);
        if let Some(ticket) = self.admission().try_admit(caller.token_id(), cost, timeout) {
            return Ok(ticket);
        }

        if !cost.is_small() && self.is_request_buffer_scarce() {
            return Err(reject(cost, Overload::RequestBuffer));
        }

        if self.admission().is_backlogged(caller.token_id(), cost, timeout) {
            return Err(reject(cost, Overload::Admission));
        }

        // The wait for the request buffer counts, but a slow upload still gets a chance.
        let start_by = (received_at + timeout / 2).max(now + timeout / 10);
        tokio::select! {
            biased;
            ticket = self.admission().admit(caller.token_id(), cost, timeout) => Ok(ticket),
            () = sleep_until(start_by.into()) => {
                self.admission().note_timeout(cost, timeout);
                Err(reject(cost, Overload::Admission))
            }
            () = signaled(self.stopping()) => Err(request_rejection(RequestError::ShuttingDown, None)),
        }
    }

    /// Returns whether bulk work must leave the rest of the request buffer's overdraft to single requests.
    pub fn is_request_buffer_scarce(&self) -> bool {
        let buffer = &self.quotas().bodies;
        buffer.used() > buffer.limit() + buffer.limit() / 4
    }
}

fn reject(cost: Cost, cause: Overload) -> ApiError {
    if cost.kind == Kind::Transaction {
        transactions_total("rejected").increment(1);
    }
    overloaded(cause).into()
}
