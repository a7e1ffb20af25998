//! The requests that the router can execute locally or send to another node.

use std::future::Future;
use std::time::Instant;

use bytes::Bytes;
use kvcore::cluster::{ClusterCommand, ClusterOutcome};
use kvcore::partition::Command;
use kvcore::{GroupId, Rejection};
use placement::{NodeId, PartitionId};

use super::Consistency;
use crate::rate_limits::RatesByPrefix;
use crate::replica::store::{LocalStore, Stored, Written};
use crate::rpc::messages::{PeerAnswer, PeerRequest};

/// A request to the leader of a group.
pub(super) trait Request: Clone + Send + Sync {
    type Answer: Send;

    /// Whether the request has no side effects.
    const IS_READ: bool = false;

    /// Whether the request may be retried after an attempt with an unknown outcome.
    fn is_repeatable(&self) -> bool {
        Self::IS_READ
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
    ) -> impl Future<Output = Result<Self::Answer, Rejection>> + Send;

    /// Converts the request to an RPC request.
    fn to_peer(self) -> PeerRequest;

    /// Converts another node's RPC response to this request's result.
    fn answer(answer: PeerAnswer) -> Result<Self::Answer, Rejection>;
}

/// A client write.
#[derive(Clone, Debug)]
pub(super) struct Write {
    pub partition: PartitionId,
    pub command: Command,
}

impl Request for Write {
    type Answer = Written;

    fn is_repeatable(&self) -> bool {
        self.command.is_once()
    }

    fn bytes(&self) -> usize {
        self.command.size()
    }

    async fn execute(self, store: &LocalStore, deadline: Instant) -> Result<Written, Rejection> {
        store.write(self.partition, self.command, deadline).await
    }

    fn to_peer(self) -> PeerRequest {
        let Self { partition, command } = self;
        PeerRequest::Write { partition, command }
    }

    fn answer(answer: PeerAnswer) -> Result<Written, Rejection> {
        match answer {
            PeerAnswer::Written(outcome) => Written::of(outcome, None),
            PeerAnswer::WrittenSlowly { outcome, spent } => Written::of(outcome, Some(spent)),
            other => Err(other.into_refusal()),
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
    type Answer = Stored;
    const IS_READ: bool = true;

    fn needs_leader(&self) -> bool {
        self.consistency == Consistency::Linearizable
    }

    async fn execute(self, store: &LocalStore, deadline: Instant) -> Result<Stored, Rejection> {
        store.read(self.partition, &self.key, self.consistency, deadline).await
    }

    fn to_peer(self) -> PeerRequest {
        let Self { partition, key, consistency } = self;
        PeerRequest::Read { partition, key, consistency }
    }

    fn answer(answer: PeerAnswer) -> Result<Stored, Rejection> {
        match answer {
            PeerAnswer::Value { record, staleness_ms } => Ok(Stored { record, staleness_ms }),
            other => Err(other.into_refusal()),
        }
    }
}

/// A command for group 0.
#[derive(Clone, Debug)]
pub(super) struct Order(pub ClusterCommand);

impl Request for Order {
    type Answer = ClusterOutcome;

    async fn execute(
        self,
        store: &LocalStore,
        deadline: Instant,
    ) -> Result<ClusterOutcome, Rejection> {
        store.cluster(self.0, deadline).await
    }

    fn to_peer(self) -> PeerRequest {
        PeerRequest::Cluster(self.0)
    }

    fn answer(answer: PeerAnswer) -> Result<ClusterOutcome, Rejection> {
        match answer {
            PeerAnswer::Cluster(outcome) => Ok(outcome),
            other => Err(other.into_refusal()),
        }
    }
}

/// A node's request for its shares of the rate limits.
#[derive(Clone, Debug)]
pub(super) struct Shares {
    pub node: NodeId,
    pub asked: RatesByPrefix,
}

impl Request for Shares {
    type Answer = RatesByPrefix;
    const IS_READ: bool = true;

    async fn execute(self, store: &LocalStore, _: Instant) -> Result<RatesByPrefix, Rejection> {
        store.rate_shares(self.node, self.asked)
    }

    fn to_peer(self) -> PeerRequest {
        PeerRequest::RateShares { asked: self.asked }
    }

    fn answer(answer: PeerAnswer) -> Result<RatesByPrefix, Rejection> {
        match answer {
            PeerAnswer::RateShares(shares) => Ok(shares),
            other => Err(other.into_refusal()),
        }
    }
}

/// A request to transfer a group's leadership.
#[derive(Clone, Copy, Debug)]
pub(super) struct Transfer {
    pub group: GroupId,
    pub to: NodeId,
}

impl Request for Transfer {
    type Answer = ();

    async fn execute(self, store: &LocalStore, deadline: Instant) -> Result<(), Rejection> {
        store.transfer(self.group, self.to, deadline).await
    }

    fn to_peer(self) -> PeerRequest {
        let Self { group, to } = self;
        PeerRequest::TransferLeadership { group, to }
    }

    fn answer(answer: PeerAnswer) -> Result<(), Rejection> {
        match answer {
            PeerAnswer::Transferred => Ok(()),
            other => Err(other.into_refusal()),
        }
    }
}
