//! The published ring: an immutable token table with an epoch, a checksum and a predecessor.
//!
//! A [`RingSnapshot`] exists only in verified form. It is either created by
//! [`RingSnapshot::publish`] or decoded from canonical bytes or JSON, which checks every bound, the
//! canonical order and the checksum. It holds only the inputs of placement: no addresses, health or
//! progress.

mod codec;
mod serial;

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use xxhash_rust::xxh3::xxh3_128;

use crate::error::SnapshotError;
use crate::hash::{HashSpec, PartitionBits};
use crate::ids::{Epoch, PartitionId};
use crate::ring::NodeIndex;
use crate::tokens::{TOKENS_MAX, Token};
use crate::topology::{NodeSpec, ReplicationFactor, Topology};

/// An immutable, verified ring of one epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RingSnapshot {
    epoch: Epoch,
    partition_bits: PartitionBits,
    replication_factor: ReplicationFactor,
    topology: Topology,
    tokens: Box<[PackedToken]>,
    previous_checksum: Option<Checksum>,
    checksum: Checksum,
    activated_at_ms: u64,
}

/// The inputs for a new ring snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotParts {
    /// The number of hash bits that select a partition. Fixed for the lifetime of a cluster.
    pub partition_bits: PartitionBits,
    /// The number of replicas that each partition should have.
    pub replication_factor: ReplicationFactor,
    /// The members, with their states as of this ring.
    pub topology: Topology,
    /// The members' tokens, in any order.
    pub tokens: Vec<Token>,
    /// When the ring takes effect, in milliseconds since the Unix epoch, by the caller's clock.
    pub activated_at_ms: u64,
}

impl RingSnapshot {
    /// The first bytes of a canonical document.
    pub const MAGIC: &[u8; 6] = b"RINGKV";

    /// Creates the successor of `previous`, or the first ring. Sets the epoch and the checksum
    /// chain.
    pub fn publish(
        parts: SnapshotParts,
        previous: Option<&RingSnapshot>,
    ) -> Result<Self, SnapshotError> {
        let previous_epoch = previous.map_or(Epoch::ZERO, RingSnapshot::epoch);
        let epoch = previous_epoch.next();
        if epoch == previous_epoch {
            return Err(SnapshotError::Malformed { reason: "the epoch counter is exhausted" });
        }
        if previous.is_some_and(|ring| ring.partition_bits != parts.partition_bits) {
            return Err(SnapshotError::KeySpaceChanged);
        }
        let tokens = pack_tokens(&parts)?;
        let mut snapshot = Self {
            epoch,
            partition_bits: parts.partition_bits,
            replication_factor: parts.replication_factor,
            topology: parts.topology,
            tokens,
            previous_checksum: previous.map(RingSnapshot::checksum),
            checksum: Checksum(0),
            activated_at_ms: parts.activated_at_ms,
        };
        snapshot.verify_tokens()?;
        snapshot.checksum = Checksum::of(&codec::encode_body(&snapshot));
        Ok(snapshot)
    }

    /// Returns the canonical document: the body, followed by its checksum. See
    /// `docs/ring-format.md`.
    pub fn canonical_bytes(&self) -> Vec<u8> {
        let mut bytes = codec::encode_body(self);
        bytes.extend_from_slice(&self.checksum.0.to_be_bytes());
        bytes
    }

    /// Decodes and verifies a canonical document. It is safe to call with untrusted bytes.
    pub fn from_canonical_bytes(bytes: &[u8]) -> Result<Self, SnapshotError> {
        let snapshot = codec::decode(bytes)?;
        snapshot.verify_tokens()?;
        Ok(snapshot)
    }

    /// Returns the partition bits of a canonical document, even if it uses an unsupported hash.
    pub fn partition_bits_of(bytes: &[u8]) -> Result<PartitionBits, SnapshotError> {
        codec::decode_partition_bits(bytes)
    }

    /// Checks that `next` may replace this ring: it must be the same ring or its direct successor.
    pub fn check_successor(&self, next: &RingSnapshot) -> Result<(), SnapshotError> {
        self.check_newer(next)?;
        if next.epoch > self.epoch.next() {
            return Err(SnapshotError::EpochGap { current: self.epoch, offered: next.epoch });
        }
        Ok(())
    }

    /// Like [`RingSnapshot::check_successor`], but allows skipped epochs. This is for a client that
    /// missed updates and so cannot verify the chain.
    pub fn check_newer(&self, next: &RingSnapshot) -> Result<(), SnapshotError> {
        if next.epoch < self.epoch {
            return Err(SnapshotError::OlderEpoch { current: self.epoch, offered: next.epoch });
        }
        if next.epoch == self.epoch {
            if next.checksum == self.checksum {
                return Ok(());
            }
            return Err(SnapshotError::EpochConflict {
                epoch: self.epoch,
                current: self.checksum,
                offered: next.checksum,
            });
        }
        let named = next.previous_checksum.unwrap_or(Checksum(0));
        if next.epoch == self.epoch.next() && named != self.checksum {
            return Err(SnapshotError::BrokenChain {
                epoch: next.epoch,
                named,
                current: self.checksum,
            });
        }
        if next.partition_bits != self.partition_bits {
            return Err(SnapshotError::KeySpaceChanged);
        }
        Ok(())
    }

    /// Returns the ring's epoch.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Returns the hash that this ring was built for.
    pub fn hash_spec(&self) -> &HashSpec {
        // A snapshot with another spec cannot be constructed.
        &HashSpec::CURRENT
    }

    /// Returns the number of hash bits that select a partition.
    pub fn partition_bits(&self) -> PartitionBits {
        self.partition_bits
    }

    /// Returns the number of replicas that each partition should have.
    pub fn replication_factor(&self) -> ReplicationFactor {
        self.replication_factor
    }

    /// Returns the members.
    pub fn topology(&self) -> &Topology {
        &self.topology
    }

    /// Returns the members, ordered by node ID. A [`NodeIndex`] indexes this slice.
    pub fn nodes(&self) -> &[NodeSpec] {
        self.topology.nodes()
    }

    /// Returns all tokens in ring order.
    pub fn tokens(&self) -> impl ExactSizeIterator<Item = Token> + DoubleEndedIterator + Clone {
        self.tokens.iter().map(|token| Token {
            position: self.partition_bits.last_hash(token.partition),
            rank: token.rank,
            node: self.topology.nodes()[token.node.as_usize()].id,
            index: token.index,
        })
    }

    /// Returns the checksum of the previous ring, or `None` for the first ring.
    pub fn previous_checksum(&self) -> Option<Checksum> {
        self.previous_checksum
    }

    /// Returns the checksum of this ring's canonical document.
    pub fn checksum(&self) -> Checksum {
        self.checksum
    }

    /// Returns when this ring took effect, in milliseconds since the Unix epoch, by the publisher's
    /// clock.
    pub fn activated_at_ms(&self) -> u64 {
        self.activated_at_ms
    }

    /// Returns the tokens in their compact form, in ring order.
    pub(crate) fn packed_tokens(&self) -> &[PackedToken] {
        &self.tokens
    }

    /// Returns the memory used by this snapshot, in bytes.
    pub fn memory_bytes(&self) -> usize {
        let text = |node: &NodeSpec| node.name.as_str().len() + node.zone.as_str().len();
        let nodes = self.nodes().iter().map(|node| size_of::<NodeSpec>() + text(node));
        size_of::<Self>() + size_of_val(&*self.tokens) + nodes.sum::<usize>()
    }

    /// Checks the tokens against the nodes. Every way of constructing a snapshot calls this.
    fn verify_tokens(&self) -> Result<(), SnapshotError> {
        if self.tokens.is_empty() {
            return Err(SnapshotError::NoTokens);
        }
        let mut claims = Vec::with_capacity(self.tokens.len());
        for token in &self.tokens {
            let node = &self.nodes()[token.node.as_usize()];
            if !node.state.may_hold_tokens() {
                return Err(SnapshotError::TokenOfIdleNode { node: node.id });
            }
            claims.push((token.node, token.index));
        }
        claims.sort_unstable();
        match claims.windows(2).find(|pair| pair[0] == pair[1]) {
            Some(pair) => Err(SnapshotError::DuplicateToken {
                node: self.nodes()[pair[0].0.as_usize()].id,
                index: pair[0].1,
            }),
            None => Ok(()),
        }
    }
}

/// A token in 12 bytes instead of 32. Nodes are ordered by ID, so the derived order is the ring
/// order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PackedToken {
    pub(crate) partition: PartitionId,
    pub(crate) rank: u16,
    pub(crate) node: NodeIndex,
    pub(crate) index: u32,
}

fn pack_tokens(parts: &SnapshotParts) -> Result<Box<[PackedToken]>, SnapshotError> {
    if parts.tokens.len() > TOKENS_MAX {
        return Err(SnapshotError::Malformed { reason: "too many tokens" });
    }
    let mut packed = Vec::with_capacity(parts.tokens.len());
    for token in &parts.tokens {
        let partition = parts.partition_bits.partition_of(token.position);
        if parts.partition_bits.last_hash(partition) != token.position {
            return Err(SnapshotError::TokenInsidePartition { position: token.position });
        }
        let Some(node) = parts.topology.position(token.node) else {
            return Err(SnapshotError::UnknownTokenNode { node: token.node });
        };
        let node = NodeIndex::from_usize(node);
        packed.push(PackedToken { partition, rank: token.rank, node, index: token.index });
    }
    packed.sort_unstable();
    Ok(packed.into_boxed_slice())
}

/// The XXH3-128 of a canonical document. It detects corruption and divergence, but is not a
/// signature.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Checksum(u128);

impl Checksum {
    /// Computes the checksum of these bytes.
    pub fn of(bytes: &[u8]) -> Self {
        Self(xxh3_128(bytes))
    }

    /// Creates a checksum from its 128-bit value.
    pub const fn from_u128(value: u128) -> Self {
        Self(value)
    }

    /// Returns the checksum as a 128-bit number.
    pub const fn as_u128(self) -> u128 {
        self.0
    }
}

impl fmt::Display for Checksum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for Checksum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Checksum({self})")
    }
}

impl FromStr for Checksum {
    type Err = SnapshotError;

    /// Parses exactly 32 hexadecimal digits.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let digits = text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        match u128::from_str_radix(text, 16) {
            Ok(value) if digits => Ok(Self(value)),
            _ => Err(SnapshotError::Malformed { reason: "a checksum has 32 hexadecimal digits" }),
        }
    }
}

impl Serialize for Checksum {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Checksum {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
    }
}
