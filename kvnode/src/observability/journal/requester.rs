//! The client on whose behalf a task runs.

use serde::{Deserialize, Serialize};

tokio::task_local! {
    static CURRENT: Requester;
}

/// The sender of an operator's request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Requester {
    /// The token's name.
    pub token: Option<String>,
    /// The IP address.
    pub client: Option<String>,
}

impl Requester {
    /// Runs a request, whose events then name this requester.
    pub async fn scope<T>(self, request: impl Future<Output = T>) -> T {
        CURRENT.scope(self, request).await
    }

    pub(super) fn current() -> Option<Self> {
        CURRENT.try_with(Self::clone).ok()
    }
}
