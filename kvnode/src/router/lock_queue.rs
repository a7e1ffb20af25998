//! Sends a lock's waiters to the key's leader, so that they share one queue.

use std::time::Instant;

use kvcore::routing::Policy;
use kvcore::{GroupId, Rejection};
use placement::PartitionId;

use super::request::Request;
use super::{RequestOptions, Router};
use crate::replica::sizes::check_key;
use crate::replica::store::LocalStore;
use crate::rpc::error::RequestError;
use crate::rpc::lock_queue::{LockWait, Turn};
use crate::rpc::messages::{PeerRequest, PeerResponse};

#[derive(Clone, Debug)]
struct WaitForLock {
    partition: PartitionId,
    wait: LockWait,
}

impl Request for WaitForLock {
    type Response = Turn;

    fn policy(&self) -> Policy {
        Policy::READ
    }

    async fn execute(self, store: &LocalStore, deadline: Instant) -> Result<Turn, Rejection> {
        store.wait_for_lock(self.partition, &self.wait, deadline).await
    }

    fn to_peer(self) -> PeerRequest {
        let Self { partition, wait } = self;
        PeerRequest::WaitForLock { partition, wait }
    }

    fn from_peer(response: PeerResponse) -> Result<Turn, Rejection> {
        match response {
            PeerResponse::Turn(turn) => Ok(turn),
            other => Err(other.into_rejection()),
        }
    }
}

impl Router {
    pub(crate) async fn wait_for_lock(
        &self,
        wait: LockWait,
        deadline: Instant,
    ) -> Result<Turn, RequestError> {
        check_key(&wait.key)?;
        let partition = self.partition_of(&wait.key)?;

        let request = WaitForLock { partition, wait };
        let options = RequestOptions { direct: false, deadline };
        let (turn, _) = self.route(GroupId::of_partition(partition), request, options).await?;
        Ok(turn)
    }
}
