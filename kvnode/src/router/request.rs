//! A request that the router can execute locally or send to another node.

use kvcore::Rejection;
use kvcore::partition::{Command, WriteOutcome};
use kvcore::read_gate::ReadTicket;
use kvcore::routing::Policy;
use kvcore::stamp::Stamp;
use placement::PartitionId;

use crate::replica::store::written;
use crate::rpc::messages::{PeerRequest, PeerResponse};
use crate::rpc::reads::{ReadConsistency, ReplicaRead};

/// Extracts a request's result from its response. The routing loop handles an error like any rejection.
pub(super) type Unpack<T> = fn(PeerResponse) -> Result<T, Rejection>;

/// Expands to the [`Unpack`] of a request whose result is the field of one [`PeerResponse`] variant.
macro_rules! unpack {
    ($variant:path) => {
        |response| match response {
            $variant(result) => Ok(result),
            other => Err(other.into_rejection()),
        }
    };
}
pub(super) use unpack;

/// A request to a group, with a result of type `T`.
pub(super) struct Request<T> {
    pub message: PeerRequest,
    pub policy: Policy,
    pub unpack: Unpack<T>,
    /// Set if a read has already begun on the local replica.
    pub ticket: Option<ReadTicket>,
}

impl<T> Request<T> {
    pub fn new(message: PeerRequest, policy: Policy, unpack: Unpack<T>) -> Self {
        Self { message, policy, unpack, ticket: None }
    }

    /// Returns a client's read of keys in one partition.
    pub fn read(read: ReplicaRead, unpack: Unpack<T>) -> Self {
        let mut policy = Policy::READ.with_bytes(read.size());
        policy.needs_leader = read.consistency != ReadConsistency::Stale;
        Self::new(PeerRequest::ReadSnapshots(read), policy, unpack)
    }
}

impl Request<WriteOutcome> {
    pub fn write(partition: PartitionId, command: Command, stamp: Option<Stamp>) -> Self {
        let policy = Policy::of_command(&command);
        let message = match stamp {
            Some(stamp) => PeerRequest::StampedWrite { partition, command, stamp },
            None => PeerRequest::Write { partition, command },
        };

        Self::new(message, policy, |response| match response {
            PeerResponse::Written(outcome) => written(outcome, None),
            PeerResponse::WrittenSlowly { outcome, timings } => written(outcome, Some(timings)),
            other => Err(other.into_rejection()),
        })
    }
}
