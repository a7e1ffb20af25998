//! Request errors: why a request failed, and whether it took effect.

use kvcore::partition::Limits;
use placement::{Epoch, NodeId, PartitionId};
use thiserror::Error;

use crate::rate_limits::UsedUp;

/// What became of a request that was not served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It was not applied and will not be.
    NotApplied,
    /// It may have been applied, or may still be.
    Unknown,
}

/// Why a request was not served.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum RequestError {
    /// The node knows no cluster yet.
    #[error("the cluster is not initialised")]
    NotInitialised,
    /// The request was to be executed here or not at all, and another node leads.
    #[error("this node does not lead partition {partition}")]
    NotLeader {
        /// The key's partition.
        partition: PartitionId,
        /// The leader that this node knows.
        leader: Option<NodeId>,
        /// The owners, the primary first.
        owners: Vec<NodeId>,
        /// The epoch that names them.
        epoch: Epoch,
    },
    /// No leader with a quorum could be found before the deadline.
    #[error("partition {partition} has no reachable leader")]
    NoLeader {
        /// The key's partition.
        partition: PartitionId,
    },
    /// Group 0, which decides about members, plans and settings, has no leader with a quorum.
    #[error("cannot reach a majority of the membership service")]
    NoClusterLeader,
    /// A queue is full.
    #[error("the node is overloaded")]
    Overloaded,
    /// Flow control: too few nodes of the partition keep up with writes.
    #[error("writes are arriving faster than the nodes can store them: {0}")]
    Throttled(kvcore::flow::Limit),
    /// The deadline passed, or the leader or the connection to it was lost, with the write on its way.
    #[error("the outcome of the write is unknown")]
    OutcomeUnknown,
    /// The key is empty or too long.
    #[error("the key is {bytes} bytes long; it must be 1 to {} bytes", Limits::KEY_BYTES_MAX)]
    KeyLength {
        /// Its length.
        bytes: usize,
    },
    /// The value is larger than this node takes.
    #[error("the value is {bytes} bytes, more than the limit of {bytes_max}")]
    ValueTooLarge {
        /// Its length.
        bytes: usize,
        /// The limit in force.
        bytes_max: usize,
    },
    /// Operations that take effect together would write too much.
    #[error(
        "the total size of the values that the batch appends to or touches exceeds {} bytes",
        Limits::BATCH_REWRITTEN_BYTES_MAX
    )]
    BatchTooLarge,
    /// Clients use keys that begin alike more often than they may.
    #[error(transparent)]
    RateLimited(#[from] UsedUp),
    /// The content type is too long.
    #[error(
        "the content type is {bytes} bytes, more than the limit of {}",
        Limits::CONTENT_TYPE_BYTES_MAX
    )]
    ContentTypeTooLong {
        /// Its length.
        bytes: usize,
    },
    /// The disk of the node that should execute the request has no room.
    #[error("not enough free disk space")]
    DiskFull,
    /// The cluster takes no writes for now.
    #[error("the cluster is read-only{}", ending(*until_ms))]
    ReadOnly {
        /// Until when, in unix milliseconds; [`u64::MAX`] if somebody has to end it.
        until_ms: u64,
    },
    /// The local store could not be read.
    #[error("cannot read from the store: {reason}")]
    Storage {
        /// The store's own words.
        reason: String,
    },
    /// The node is about to stop.
    #[error("the node is shutting down")]
    ShuttingDown,
}

impl RequestError {
    /// What became of the request.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::OutcomeUnknown => Outcome::Unknown,
            Self::NotInitialised
            | Self::NotLeader { .. }
            | Self::NoLeader { .. }
            | Self::NoClusterLeader
            | Self::Overloaded
            | Self::Throttled(_)
            | Self::KeyLength { .. }
            | Self::ValueTooLarge { .. }
            | Self::BatchTooLarge
            | Self::RateLimited(_)
            | Self::ContentTypeTooLong { .. }
            | Self::DiskFull
            | Self::ReadOnly { .. }
            | Self::Storage { .. }
            | Self::ShuttingDown => Outcome::NotApplied,
        }
    }
}

fn ending(until_ms: u64) -> String {
    match until_ms {
        u64::MAX => String::new(),
        until_ms => format!(" until {}", kvapi::moment::utc(until_ms)),
    }
}
