//! Closes and reopens a cluster, and bypasses its closure.

use super::{Client, ClientError};
use crate::admin::{INIT_PATH, InitAnswer, InitRequest};
use crate::closure::{CLOSURE_PATH, ClosureRequest, ClosureState, ClosureStatus};
use crate::problem::ProblemCode;

impl Client {
    /// Returns a handle that also reads a [closed](crate::closure) cluster, and writes to a filling
    /// one. That has no effect without an admin token, and none on transactions and atomic batches.
    #[must_use]
    pub fn bypassing_closure(&self) -> Self {
        Self { bypasses_closure: true, ..self.clone() }
    }

    /// Returns whether the cluster serves clients. Any token may ask.
    pub async fn closure(&self) -> Result<ClosureState, ClientError> {
        match self.ask::<ClosureStatus>(CLOSURE_PATH).await {
            // Older nodes lack the route, and hide that from a token without the `view` scope.
            Err(ClientError::Problem(problem))
                if matches!(problem.code, ProblemCode::NoSuchRoute | ProblemCode::Forbidden) =>
            {
                Ok(ClosureState::Open)
            }
            status => Ok(status?.state),
        }
    }

    /// Closes or reopens all partitions. Returns `false` if the cluster is below feature level 19,
    /// and so is always open.
    pub async fn set_closure(&self, state: ClosureState) -> Result<bool, ClientError> {
        match self.order::<ClosureStatus>(CLOSURE_PATH, &ClosureRequest::new(state)).await {
            Err(ClientError::Problem(problem))
                if matches!(
                    problem.code,
                    ProblemCode::NoSuchRoute | ProblemCode::NotImplemented
                ) =>
            {
                Ok(false)
            }
            status => status.map(|_| true),
        }
    }

    /// Like [`Client::init`], but the cluster rejects clients until it is reopened.
    pub async fn init_filling(&self, request: &InitRequest) -> Result<InitAnswer, ClientError> {
        self.order(&format!("{INIT_PATH}?filling=true"), request).await
    }
}
