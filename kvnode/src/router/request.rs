//! The requests that the router can execute locally or send to another node.

use std::future::Future;
use std::time::Instant;

use bytes::Bytes;
use kvcore::cluster::{ClusterCommand, ClusterOutcome};
use kvcore::partition::Command;
use kvcore::{GroupId, Rejection};
use placement::{NodeId, PartitionId};

use super::Consistency;
use crate::admission;
use crate::rate_limits::RatesByPrefix;
use crate::replica::reads::ReadResponse;
use crate::replica::store::{LocalStore, WriteResponse};
use crate::rpc::messages::{PeerRequest, PeerResponse};

/// A request to the leader of a group.
pub(super) trait Request: Clone + Send + Sync {
    type Response: Send;

    /// Whether the request has no side effects.
    const IS_READ: bool = false;

    /// Whether the request may be retried after an attempt with an unknown outcome.
    fn is_idempotent(&self) -> bool {
        Self::IS_READ
    }

    /// Whether the router retries the request while it meets a lock.
    fn waits_for_locks(&self, _is_outcome_unknown: bool) -> bool {
        true
    }

    /// Whether the router retries the request while its leader is overloaded.
    fn waits_for_capacity(&self) -> bool {
        admission::is_admitted()
    }

    /// Whether only the leader can execute the request.
    fn needs_leader(&self) -> bool {
        true
    }

    /// Returns the payload size if it depends on client data, and 0 otherwise.
    fn bytes(&self) -> usize {
        0
    }

    /// Executes the request on this node.
    fn execute(
        self,
        store: &LocalStore,
        deadline: Instant,
    ) -> impl Future<Output = Result<Self::Response, Rejection>> + Send;

    /// Converts the request to an RPC request.
    fn to_peer(self) -> PeerRequest;

    /// Converts another node's RPC response to this request's result.
    fn from_peer(response: PeerResponse) -> Result<Self::Response, Rejection>;
}

/// A client write.
#[derive(Clone, Debug)]
pub(super) struct Write {
    pub partition: PartitionId,
    pub command: Command,
}

impl Request for Write {
    type Response = WriteResponse;

    fn is_idempotent(&self) -> bool {
        self.command.is_idempotent()
    }

    /// A transaction's coordinator decides whether to wait. A batch splits its series instead, unless
    /// only the same series can show what an earlier attempt has done.
    fn waits_for_locks(&self, is_outcome_unknown: bool) -> bool {
        !matches!(self.command, Command::Transaction(_))
            && (is_outcome_unknown || !self.command.is_multi_key_series())
    }

    fn waits_for_capacity(&self) -> bool {
        admission::is_admitted() && !matches!(self.command, Command::Transaction(_))
    }

    fn bytes(&self) -> usize {
        self.command.size()
    }

    async fn execute(
        self,
        store: &LocalStore,
        deadline: Instant,
    ) -> Result<WriteResponse, Rejection> {
        store.write(self.partition, self.command, deadline).await
    }

    fn to_peer(self) -> PeerRequest {
        let Self { partition, command } = self;
        PeerRequest::Write { partition, command }
    }

    fn from_peer(response: PeerResponse) -> Result<WriteResponse, Rejection> {
        match response {
            PeerResponse::Written(outcome) => WriteResponse::of(outcome, None),
            PeerResponse::WrittenSlowly { outcome, timings } => {
                WriteResponse::of(outcome, Some(timings))
            }
            other => Err(other.into_rejection()),
        }
    }
}

/// A client read.
#[derive(Clone, Debug)]
pub(super) struct Read {
    pub partition: PartitionId,
    pub key: Bytes,
    pub consistency: Consistency,
}

impl Request for Read {
    type Response = ReadResponse;
    const IS_READ: bool = true;

    fn needs_leader(&self) -> bool {
        self.consistency == Consistency::Linearizable
    }

    async fn execute(
        self,
        store: &LocalStore,
        deadline: Instant,
    ) -> Result<ReadResponse, Rejection> {
        store.read(self.partition, &self.key, self.consistency, deadline).await
    }

    fn to_peer(self) -> PeerRequest {
        let Self { partition, key, consistency } = self;
        PeerRequest::Read { partition, key, consistency }
    }

    fn from_peer(response: PeerResponse) -> Result<ReadResponse, Rejection> {
        match response {
            PeerResponse::Value { record, staleness_ms } => {
                Ok(ReadResponse { record, staleness_ms })
            }
            other => Err(other.into_rejection()),
        }
    }
}

/// A command for group 0.
#[derive(Clone, Debug)]
pub(super) struct ClusterRequest(pub ClusterCommand);

impl Request for ClusterRequest {
    type Response = ClusterOutcome;

    async fn execute(
        self,
        store: &LocalStore,
        deadline: Instant,
    ) -> Result<ClusterOutcome, Rejection> {
        store.execute_cluster_command(self.0, deadline).await
    }

    fn to_peer(self) -> PeerRequest {
        PeerRequest::Cluster(self.0)
    }

    fn from_peer(response: PeerResponse) -> Result<ClusterOutcome, Rejection> {
        match response {
            PeerResponse::Cluster(outcome) => Ok(outcome),
            other => Err(other.into_rejection()),
        }
    }
}

/// A node's request for its shares of the rate limits.
#[derive(Clone, Debug)]
pub(super) struct RateShares {
    pub node: NodeId,
    pub demand: RatesByPrefix,
}

impl Request for RateShares {
    type Response = RatesByPrefix;
    const IS_READ: bool = true;

    async fn execute(self, store: &LocalStore, _: Instant) -> Result<RatesByPrefix, Rejection> {
        store.rate_shares(self.node, self.demand)
    }

    fn to_peer(self) -> PeerRequest {
        PeerRequest::RateShares { demand: self.demand }
    }

    fn from_peer(response: PeerResponse) -> Result<RatesByPrefix, Rejection> {
        match response {
            PeerResponse::RateShares(shares) => Ok(shares),
            other => Err(other.into_rejection()),
        }
    }
}

/// A request to transfer a group's leadership.
#[derive(Clone, Copy, Debug)]
pub(super) struct TransferLeadership {
    pub group: GroupId,
    pub to: NodeId,
}

impl Request for TransferLeadership {
    type Response = ();

    async fn execute(self, store: &LocalStore, deadline: Instant) -> Result<(), Rejection> {
        store.transfer_leadership(self.group, self.to, deadline).await
    }

    fn to_peer(self) -> PeerRequest {
        let Self { group, to } = self;
        PeerRequest::TransferLeadership { group, to }
    }

    fn from_peer(response: PeerResponse) -> Result<(), Rejection> {
        match response {
            PeerResponse::Transferred => Ok(()),
            other => Err(other.into_rejection()),
        }
    }
}
