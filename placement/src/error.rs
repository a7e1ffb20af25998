//! Errors for invalid input, with one exhaustive enum per kind of operation.

use thiserror::Error;

use crate::ids::{Epoch, NodeId, NodeName};
use crate::snapshot::Checksum;

/// An invalid name, number, set of nodes or token allocation request.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum PlacementError {
    /// A zone or node name has an invalid length or character.
    #[error("invalid {what} {text:?}: expected 1 to 64 characters from A-Z a-z 0-9 . _ -")]
    InvalidLabel {
        /// The kind of label.
        what: &'static str,
        /// The input, truncated to 64 characters.
        text: String,
    },
    /// A node ID is not a UUID.
    #[error("{text:?} is not a node id (a UUID)")]
    InvalidNodeId {
        /// The input, truncated to 64 characters.
        text: String,
    },
    /// The number of partition bits exceeds the limit.
    #[error("too many partition bits: {bits}, the limit is {}", crate::hash::PartitionBits::MAX)]
    InvalidPartitionBits {
        /// The requested number of bits.
        bits: u8,
    },
    /// The partition count is not a power of two, or is too large.
    #[error("{count} partitions: the count must be a power of two from 1 to 65536")]
    InvalidPartitionCount {
        /// The requested count.
        count: u32,
    },
    /// The replication factor is out of range.
    #[error(
        "replication factor {factor} is out of range: expected 1 to {}",
        crate::topology::ReplicationFactor::MAX
    )]
    InvalidReplicationFactor {
        /// The requested factor.
        factor: u8,
    },
    /// A weight is zero.
    #[error("a weight must be at least 1")]
    ZeroWeight,
    /// Two nodes have the same ID.
    #[error("node id {id} appears twice")]
    DuplicateNodeId {
        /// The duplicate ID.
        id: NodeId,
    },
    /// Two nodes have the same name.
    #[error("node name {name} appears twice")]
    DuplicateNodeName {
        /// The duplicate name.
        name: NodeName,
    },
    /// There are more nodes than a ring can hold.
    #[error("too many nodes: {count}, the limit is {}", crate::topology::NODES_MAX)]
    TooManyNodes {
        /// The number of nodes given.
        count: usize,
    },
    /// No node in the topology is in a state that allows it to own data.
    #[error("no node is eligible to own data")]
    NoNodes,
    /// The number of virtual nodes is zero.
    #[error("the number of vnodes per node must be at least 1")]
    NoVnodes,
    /// There are more tokens than a ring can hold. The number of random tokens grows with the
    /// weights.
    #[error("too many tokens: {count}, the limit is {}", crate::tokens::TOKENS_MAX)]
    TooManyTokens {
        /// The requested number of tokens.
        count: u64,
    },
    /// The previous ring has a different number of partitions.
    #[error("the previous ring has {previous} partition bits, not {asked}")]
    PartitionBitsChanged {
        /// The partition bits of the previous ring.
        previous: u8,
        /// The requested partition bits.
        asked: u8,
    },
}

/// An error in building or decoding a ring snapshot, or in checking it against its predecessor.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum SnapshotError {
    /// The bytes do not start with the magic of a ring snapshot.
    #[error("not a ring snapshot")]
    NotASnapshot,
    /// This binary does not support the snapshot's byte layout.
    #[error("ring snapshot layout {found} is not supported (supported: {supported})")]
    UnsupportedLayout {
        /// The layout version in the snapshot.
        found: u16,
        /// The layout version that this binary reads.
        supported: u16,
    },
    /// This binary does not implement the snapshot's hash.
    #[error("the ring uses hash {found}, but this version implements {supported}")]
    UnsupportedHash {
        /// The spec in the snapshot.
        found: String,
        /// The spec that this binary implements.
        supported: String,
    },
    /// The bytes end before the document does.
    #[error("the ring snapshot is truncated")]
    Truncated,
    /// Extra bytes follow the document.
    #[error("{count} trailing bytes after the ring snapshot")]
    TrailingBytes {
        /// The number of extra bytes.
        count: usize,
    },
    /// The document's content does not match its checksum.
    #[error("ring snapshot checksum mismatch: stored {stated}, computed {computed}")]
    ChecksumMismatch {
        /// The checksum stored in the document.
        stated: Checksum,
        /// The checksum computed from the content.
        computed: Checksum,
    },
    /// A field is out of bounds, or entries are not in canonical order.
    #[error("malformed ring snapshot: {reason}")]
    Malformed {
        /// The violated rule.
        reason: &'static str,
    },
    /// A name, number or set of nodes in the document is invalid.
    #[error("illegal value in the ring snapshot")]
    Illegal(#[from] PlacementError),
    /// A token refers to a node that is not in the snapshot.
    #[error("a token belongs to {node}, which is not among the nodes")]
    UnknownTokenNode {
        /// The missing node.
        node: NodeId,
    },
    /// A token is inside a partition instead of on its last hash.
    #[error("token position {position:#018x} is not the last hash of a partition")]
    TokenInsidePartition {
        /// The token's position.
        position: u64,
    },
    /// A token belongs to a node whose state does not allow it to own data.
    #[error("node {node} has a token although its state allows none")]
    TokenOfIdleNode {
        /// The node.
        node: NodeId,
    },
    /// Two tokens of a node have the same vnode index.
    #[error("node {node} has two tokens with index {index}")]
    DuplicateToken {
        /// The node.
        node: NodeId,
        /// The duplicate index.
        index: u32,
    },
    /// The ring has no tokens.
    #[error("a ring needs at least one token")]
    NoTokens,
    /// The offered snapshot is older than the current snapshot.
    #[error("epoch {offered} is older than the current epoch {current}")]
    OlderEpoch {
        /// The current epoch.
        current: Epoch,
        /// The offered epoch.
        offered: Epoch,
    },
    /// The offered snapshot skips at least one epoch.
    #[error("epoch {offered} does not follow epoch {current} directly")]
    EpochGap {
        /// The current epoch.
        current: Epoch,
        /// The offered epoch.
        offered: Epoch,
    },
    /// Two different rings have the same epoch. This must raise an alarm.
    #[error("conflicting rings for epoch {epoch}: have {current}, received {offered}")]
    EpochConflict {
        /// The epoch of both rings.
        epoch: Epoch,
        /// The checksum of the current ring.
        current: Checksum,
        /// The checksum of the offered ring.
        offered: Checksum,
    },
    /// The offered snapshot has the next epoch, but its predecessor is not the current snapshot.
    #[error("epoch {epoch} follows {named}, not {current}")]
    BrokenChain {
        /// The offered epoch.
        epoch: Epoch,
        /// The predecessor checksum in the offered snapshot.
        named: Checksum,
        /// The checksum of the current snapshot.
        current: Checksum,
    },
    /// The number of partitions or the hash differs. Both are fixed for the lifetime of a cluster.
    #[error("the hash or the number of partitions differs from the previous ring's")]
    KeySpaceChanged,
}

/// An error in comparing two rings partition by partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum DiffError {
    /// The rings have different numbers of partitions.
    #[error("rings of {old} and {new} partition bits cannot be compared")]
    PartitionBitsDiffer {
        /// The partition bits of the older ring.
        old: u8,
        /// The partition bits of the newer ring.
        new: u8,
    },
}
