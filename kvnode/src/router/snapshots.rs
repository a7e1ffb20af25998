//! Routes the passes of read-only transactions to their leaders.

use std::time::Instant;

use futures_util::future::try_join_all;
use kvcore::Rejection;
use kvcore::transaction::reads::{SnapshotRequest, SnapshotResponse};
use placement::PartitionId;

use super::Router;
use super::request::Request;
use crate::replica::store::LocalStore;
use crate::rpc::error::RequestError;
use crate::rpc::messages::{PeerRequest, PeerResponse};

#[derive(Clone, Debug)]
struct ReadSnapshot {
    partition: PartitionId,
    request: SnapshotRequest,
}

impl Request for ReadSnapshot {
    type Response = SnapshotResponse;
    const IS_READ: bool = true;

    fn bytes(&self) -> usize {
        self.request.size()
    }

    async fn execute(
        self,
        store: &LocalStore,
        deadline: Instant,
    ) -> Result<SnapshotResponse, Rejection> {
        store.read_snapshot(self.partition, self.request, deadline).await
    }

    fn to_peer(self) -> PeerRequest {
        let Self { partition, request } = self;
        PeerRequest::ReadSnapshot { partition, request }
    }

    fn from_peer(response: PeerResponse) -> Result<SnapshotResponse, Rejection> {
        match response {
            PeerResponse::Snapshot(response) => Ok(response),
            other => Err(other.into_rejection()),
        }
    }
}

impl Router {
    pub(super) async fn route_snapshots(
        &self,
        requests: Vec<(PartitionId, SnapshotRequest)>,
        deadline: Instant,
    ) -> Result<Vec<SnapshotResponse>, RequestError> {
        let read = |(partition, request)| {
            Box::pin(self.call_leader(partition, ReadSnapshot { partition, request }, deadline))
        };
        try_join_all(requests.into_iter().map(read)).await
    }
}
