//! Takes a request to a node that can execute it.
//!
//! The code is async, and generic over the node's [`Network`], so that `kvnode` and the simulator share it.
//!
//! - A write that is not idempotent is retried only after an explicit "not applied" response, or if it was
//!   never sent.
//! - The view decides which node to try. Raft decides whether that node may serve the request.
//!
//! [`route`] is the loop, and [`candidates`] chooses its nodes. [`reads`] has the shortcuts of
//! linearizable reads, and [`shared`] lets identical calls share a response. [`writes`] chooses the
//! commands of a client's write.

pub mod candidates;
mod policy;
mod read_attempts;
pub mod reads;
mod route;
pub mod shared;
pub mod writes;

use std::sync::Arc;
use std::time::{Duration, Instant};

use placement::{NodeId, PartitionId};
use thiserror::Error;

pub use self::policy::Policy;
pub use self::route::{Attempt, RouteError, route};
use crate::cluster::ClusterState;
use crate::ids::GroupId;
use crate::rejection::Rejection;
use crate::transaction::driver::Cluster;

/// A request of at least this size counts against the memory for outages while a leader hangs.
pub const LARGE_REQUEST_BYTES: usize = 64 << 10;

/// Per-request routing options.
#[derive(Clone, Copy, Debug)]
pub struct RequestOptions {
    /// Execute the request on this node or reject it, instead of forwarding it.
    pub direct: bool,
    pub deadline: Instant,
}

/// What a node knows about the others. None of it affects safety.
pub trait Network: Cluster {
    type View: AsRef<ClusterState> + Send + Sync;

    /// Returns `None` before the node belongs to a cluster.
    fn view(&self) -> Option<Arc<Self::View>>;

    /// Returns a group's leader according to the local replica, or else the cached hint.
    fn known_leader(&self, group: GroupId) -> Option<NodeId>;

    /// Caches a group's leader, unless a local replica tracks it.
    fn note_leader(&self, group: GroupId, leader: Option<NodeId>);

    /// Returns whether a node is fit to lead.
    fn is_fit(&self, node: NodeId) -> bool;

    /// Returns whether a node has left a call unanswered within [`candidates::AVOIDED_FOR`].
    fn is_unresponsive(&self, node: NodeId) -> bool;

    fn set_unresponsive(&self, node: NodeId, is_unresponsive: bool);

    /// Records whether a request has reached a partition's leader.
    fn note_reachable(&self, partition: PartitionId, is_reachable: bool);

    /// Returns whether a partition has failed all requests for longer than an election takes.
    fn is_unavailable(&self, partition: PartitionId) -> bool;

    /// Admits a request of `bytes` bytes for an unavailable partition. Returns a permit to wait, or `None`
    /// if the partition has a leader again.
    fn admit_in_outage(
        &self,
        partition: PartitionId,
        bytes: usize,
        deadline: Instant,
    ) -> impl Future<Output = Result<Option<Self::Permit>, Self::Error>> + Send;

    /// Counts a request that a partition has served.
    fn note_served(&self, node: NodeId, is_misrouted: bool);
}

/// A request's admission on the node that has received it.
pub trait Ticket: Sync {
    /// Returns whether the request waits for an overloaded leader instead of failing.
    fn is_admitted(&self) -> bool;

    /// Returns how long a call may take under the present load.
    fn time_allowed(&self) -> Duration;

    /// Notes that the request's calls wait for a lock.
    fn note_lock_wait(&self);

    /// Notes that the request waits for an election.
    fn note_election(&self);
}

/// For a node without admission.
impl Ticket for () {
    fn is_admitted(&self) -> bool {
        false
    }

    fn time_allowed(&self) -> Duration {
        Duration::ZERO
    }

    fn note_lock_wait(&self) {}

    fn note_election(&self) {}
}

/// The result of one attempt on one node.
pub type AttemptResult<T> = Result<Result<T, Rejection>, CallError>;

/// The reason why a request got no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum CallError {
    /// No byte of the request left this node: it was not applied.
    #[error("the request was not sent: {0}")]
    NotSent(NotSent),
    /// The connection ended after the request was sent: its outcome is unknown.
    #[error("the connection closed before the response arrived")]
    Lost,
    /// The deadline passed after the request was sent: its outcome is unknown.
    #[error("timed out waiting for the response")]
    Deadline,
}

/// Why a request was not sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum NotSent {
    #[error("the node is not registered in the cluster")]
    UnknownNode,
    #[error("the node cannot be reached")]
    Unreachable,
    #[error("too many requests are queued for the node")]
    Overloaded,
    #[error("the deadline passed while the request was queued")]
    Expired,
    /// The request exceeds the frame size limit.
    #[error("the request is too large")]
    TooLong,
}

impl AsRef<Self> for ClusterState {
    fn as_ref(&self) -> &Self {
        self
    }
}
