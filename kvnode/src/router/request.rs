//! The requests that the router can execute locally or send to another node.

use std::future::Future;
use std::time::Instant;

use kvcore::cluster::{ClusterCommand, ClusterOutcome};
use kvcore::decisions::hold_budget::{HoldCall, HoldVerdict};
use kvcore::partition::{Command, WriteOutcome};
use kvcore::read_gate::ReadTicket;
use kvcore::routing::Policy;
use kvcore::stamp::Stamp;
use kvcore::{GroupId, Rejection, stall};
use placement::{NodeId, PartitionId};

use crate::rate_limits::RatesByPrefix;
use crate::replica::store::{LocalStore, written};
use crate::rpc::messages::{PeerRequest, PeerResponse};
use crate::rpc::reads::{ReadConsistency, ReplicaRead};

/// A request to the leader of a group.
pub(super) trait Request: Clone + Send + Sync {
    type Response: Send;

    /// Returns how the request is retried.
    fn policy(&self) -> Policy;

    /// Returns whether the request must not be executed after a [stall](kvcore::stall).
    fn is_client_write(&self) -> bool {
        false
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
    pub stamp: Option<Stamp>,
}

impl Request for Write {
    type Response = WriteOutcome;

    fn policy(&self) -> Policy {
        Policy::of_command(&self.command)
    }

    fn is_client_write(&self) -> bool {
        stall::is_client_write(&self.command)
    }

    async fn execute(
        self,
        store: &LocalStore,
        deadline: Instant,
    ) -> Result<WriteOutcome, Rejection> {
        store.write(self.partition, self.command, self.stamp, deadline).await
    }

    fn to_peer(self) -> PeerRequest {
        let Self { partition, command, stamp } = self;
        match stamp {
            Some(stamp) => PeerRequest::StampedWrite { partition, command, stamp },
            None => PeerRequest::Write { partition, command },
        }
    }

    fn from_peer(response: PeerResponse) -> Result<WriteOutcome, Rejection> {
        match response {
            PeerResponse::Written(outcome) => written(outcome, None),
            PeerResponse::WrittenSlowly { outcome, timings } => written(outcome, Some(timings)),
            other => Err(other.into_rejection()),
        }
    }
}

/// A client read of keys in one partition.
#[derive(Clone, Debug)]
pub(super) struct PartitionRead {
    pub read: ReplicaRead,
    /// Set if the read has already begun on the local replica.
    pub ticket: Option<ReadTicket>,
}

impl Request for PartitionRead {
    type Response = PeerResponse;

    fn policy(&self) -> Policy {
        let policy = Policy::READ.with_bytes(self.read.size());
        match self.read.consistency {
            ReadConsistency::Snapshot | ReadConsistency::Linearizable => policy,
            ReadConsistency::Stale => policy.on_any_replica(),
        }
    }

    async fn execute(
        self,
        store: &LocalStore,
        deadline: Instant,
    ) -> Result<PeerResponse, Rejection> {
        Self::from_peer(store.serve_read(store.node, self.read, self.ticket, deadline).await?)
    }

    fn to_peer(self) -> PeerRequest {
        PeerRequest::ReadSnapshots(self.read)
    }

    fn from_peer(response: PeerResponse) -> Result<PeerResponse, Rejection> {
        match &response {
            PeerResponse::Snapshots(results) if let [Err(rejection)] = &results[..] => {
                Err(rejection.clone())
            }
            PeerResponse::Value { .. }
            | PeerResponse::Excerpt(_)
            | PeerResponse::Part(_)
            | PeerResponse::Snapshots(_) => Ok(response),
            _ => Err(response.into_rejection()),
        }
    }
}

/// A command for group 0.
#[derive(Clone, Debug)]
pub(super) struct ClusterRequest(pub ClusterCommand);

impl Request for ClusterRequest {
    type Response = ClusterOutcome;

    fn is_client_write(&self) -> bool {
        true
    }

    fn policy(&self) -> Policy {
        Policy::WRITE
    }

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

impl Request for HoldCall {
    type Response = HoldVerdict;

    fn policy(&self) -> Policy {
        Policy::READ
    }

    async fn execute(self, store: &LocalStore, _: Instant) -> Result<HoldVerdict, Rejection> {
        store.use_hold_budget(self)
    }

    fn to_peer(self) -> PeerRequest {
        PeerRequest::HoldBudget(self)
    }

    fn from_peer(response: PeerResponse) -> Result<HoldVerdict, Rejection> {
        match response {
            PeerResponse::HoldVerdict(verdict) => Ok(verdict),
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

    fn policy(&self) -> Policy {
        Policy::READ
    }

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

    fn policy(&self) -> Policy {
        Policy::WRITE
    }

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
