//! Taking, renewing and releasing [cuts](crate::cuts). [`Client::contents`] reads them.

use serde::de::IgnoredAny;

use super::{Client, ClientError};
use crate::cuts::{CUTS_PATH, Cut, CutRef, CutRequest, RELEASE_CUT_PATH, RENEW_CUT_PATH};

impl Client {
    /// Takes a cut. With thousands of partitions, this can take longer than the default deadline:
    /// see [`Client::with_deadline`].
    ///
    /// # Errors
    /// Fails like any other call, and is safe to repeat.
    pub async fn take_cut(&self, request: CutRequest) -> Result<Cut, ClientError> {
        self.order(CUTS_PATH, &request).await
    }

    /// Keeps a cut for another [`CUT_IDLE_TIMEOUT`](crate::cuts::CUT_IDLE_TIMEOUT), on the nodes
    /// that still have it.
    ///
    /// # Errors
    /// Fails like any other call, and is safe to repeat.
    pub async fn renew_cut(&self, id: &str) -> Result<(), ClientError> {
        self.order::<IgnoredAny>(RENEW_CUT_PATH, &CutRef::new(id.to_owned())).await.map(drop)
    }

    /// Releases a cut, so that the nodes can reclaim the data that was overwritten since.
    ///
    /// # Errors
    /// Fails like any other call, and is safe to repeat.
    pub async fn release_cut(&self, id: &str) -> Result<(), ClientError> {
        self.order::<IgnoredAny>(RELEASE_CUT_PATH, &CutRef::new(id.to_owned())).await.map(drop)
    }
}
