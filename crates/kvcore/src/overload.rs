//! The causes of the error `overloaded`, which clients can always retry.

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// The limit or the wait that has ended a request. Variants are encoded by position.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Error)]
pub enum Overload {
    /// The encoding of a rejection without a cause. No node sends it.
    #[default]
    #[error("the node is overloaded")]
    Unspecified,
    #[error("the node is overloaded: the write would wait beyond its timeout")]
    WriteQueue,
    #[error("the node is overloaded: its writes in progress have reached their limit")]
    WriteBudget,
    #[error("the node is overloaded: too many requests are waiting for this partition")]
    PartitionQueue,
    #[error("the node is overloaded: the queue of a Raft thread is full")]
    CoreQueue,
    #[error("the node is overloaded: too many requests or responses are waiting between two nodes")]
    PeerQueue,
    #[error("the node is overloaded: timed out waiting for other disk reads")]
    DiskReads,
    #[error("the node is overloaded: timed out waiting for other listings")]
    Scans,
    #[error("the node is overloaded: timed out waiting for memory for the transaction's values")]
    TransactionMemory,
    #[error("the node is overloaded: timed out waiting for other scripts and transactions")]
    Scripts,
    #[error("timed out waiting for other backups or exports on this node")]
    Backups,
    #[error("timed out waiting for other watches to resume")]
    ResumingWatches,
    #[error("writes are arriving faster than the nodes can store them")]
    FlowControl,
    #[error("the partition's earlier writes have not reached a majority of its replicas")]
    StalledPartition,
    #[error("the replica's data or lease kept changing during the read")]
    ReplicaChanged,
    #[error("this node's replica has not caught up with its leader")]
    ReplicaBehind,
    #[error("timed out waiting for other requests on the same keys")]
    Contention,
    #[error("timed out waiting for a lock")]
    Locks,
    #[error("the transaction timed out before it could commit: retry it with a longer timeout")]
    Timeout,
    #[error("the request buffer is full (request_buffer_bytes): retry later")]
    RequestBuffer,
    #[error("the response buffer is full (response_buffer_bytes): retry later")]
    ResponseBuffer,
    #[error("too many connections are open")]
    Connections,
    #[error("too many requests are in progress on this multiplexed stream")]
    StreamCalls,
    #[error("too many concurrent long polls (long_polls_max): retry later")]
    LongPolls,
    #[error("too many watches are open on this node (watchers_max)")]
    Watches,
    #[error("the partition has reached its limit of idempotency keys: retry later")]
    IdempotencyKeys,
    #[error("the node is overloaded: timed out waiting behind similar requests")]
    Admission,
    #[error("too many disk usage queries of this token are running on this node: retry later")]
    DiskUsageQueries,
    /// The write has waited through a [stall](crate::stall). Never sent between nodes.
    #[error("the node was stalled")]
    Stall,
}

impl Overload {
    pub const ALL: &[Self] = &[
        Self::Unspecified,
        Self::WriteQueue,
        Self::WriteBudget,
        Self::PartitionQueue,
        Self::CoreQueue,
        Self::PeerQueue,
        Self::DiskReads,
        Self::Scans,
        Self::TransactionMemory,
        Self::Scripts,
        Self::Backups,
        Self::ResumingWatches,
        Self::FlowControl,
        Self::StalledPartition,
        Self::ReplicaChanged,
        Self::ReplicaBehind,
        Self::Contention,
        Self::Locks,
        Self::Timeout,
        Self::RequestBuffer,
        Self::ResponseBuffer,
        Self::Connections,
        Self::StreamCalls,
        Self::LongPolls,
        Self::Watches,
        Self::IdempotencyKeys,
        Self::Admission,
        Self::DiskUsageQueries,
        Self::Stall,
    ];

    /// Returns whether a queue was full of work that is making progress, so that waiting helps.
    #[must_use]
    pub const fn is_back_pressure(self) -> bool {
        !matches!(self, Self::StalledPartition | Self::Stall)
    }

    /// Returns the label for metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Unspecified => "unspecified",
            Self::WriteQueue => "write_queue",
            Self::WriteBudget => "write_budget",
            Self::PartitionQueue => "partition_queue",
            Self::CoreQueue => "raft_queue",
            Self::PeerQueue => "peer_queue",
            Self::DiskReads => "disk_reads",
            Self::Scans => "scans",
            Self::TransactionMemory => "transaction_memory",
            Self::Scripts => "scripts",
            Self::Backups => "backups",
            Self::ResumingWatches => "resuming_watches",
            Self::FlowControl => "flow_control",
            Self::StalledPartition => "stalled_partition",
            Self::ReplicaChanged => "replica_changed",
            Self::ReplicaBehind => "replica_behind",
            Self::Contention => "contention",
            Self::Locks => "locks",
            Self::Timeout => "timeout",
            Self::RequestBuffer => "request_buffer",
            Self::ResponseBuffer => "response_buffer",
            Self::Connections => "connections",
            Self::StreamCalls => "stream_calls",
            Self::LongPolls => "long_polls",
            Self::Watches => "watches",
            Self::IdempotencyKeys => "idempotency_keys",
            Self::Admission => "admission",
            Self::DiskUsageQueries => "disk_usage_queries",
            Self::Stall => "stall",
        }
    }
}
