//! What the leader of a group can be asked for, on this node or over the wire.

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
    /// What it is answered with.
    type Answer: Send;

    /// Whether it changes nothing.
    const IS_READ: bool = false;

    /// Whether it may be asked of another node although the one before may have executed it.
    fn is_repeatable(&self) -> bool {
        Self::IS_READ
    }

    /// Whether only a leader can execute it.
    fn needs_leader(&self) -> bool {
        true
    }

    /// The bytes of its payload, if they depend on a client's data.
    fn bytes(&self) -> usize {
        0
    }

    /// Executes it on this node.
    fn execute(
        self,
        store: &LocalStore,
        deadline: Instant,
    ) -> impl Future<Output = Result<Self::Answer, Rejection>> + Send;

    /// The request on the wire.
    fn to_peer(self) -> PeerRequest;

    /// What another node's answer means.
    fn answer(answer: PeerAnswer) -> Result<Self::Answer, Rejection>;
}

/// A client's command.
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

/// A client's read.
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

/// A node's question for its shares of the rate limits.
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

/// A leadership that is to be given away.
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
