//! How a node divides its partitions among shards.
//!
//! Nothing on disk depends on the number of shards, so it may differ between nodes and between restarts.

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::ids::{GroupId, SyncId};

/// The number of a shard on its node. The first one also runs the control.
pub type ShardId = u8;

/// How many shards a node has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "u8", try_from = "u8")]
pub struct Shards(u8);

/// A number of shards that a node cannot have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("the number of shards must be from 1 to {}", Shards::MAX.0)]
pub struct ShardsOutOfRange;

impl Shards {
    /// A single shard.
    pub const ONE: Self = Self(1);
    /// The most that a node can have.
    pub const MAX: Self = Self(64);

    /// How many there are.
    #[must_use]
    pub fn get(self) -> usize {
        self.0.into()
    }

    /// All of them.
    pub fn all(self) -> impl Iterator<Item = ShardId> {
        0..self.0
    }

    /// The shard that has a group.
    #[must_use]
    pub fn of(self, group: GroupId) -> ShardId {
        self.remainder(group.get().into())
    }

    /// The shard that has asked for a sync.
    #[must_use]
    pub fn of_sync(self, sync: SyncId) -> ShardId {
        self.remainder(sync.get())
    }

    /// Each shard's part of something that a node may do so many times at once.
    pub(crate) fn share(self, whole: usize) -> usize {
        whole.div_ceil(self.get())
    }

    fn remainder(self, number: u64) -> ShardId {
        ShardId::try_from(number % u64::from(self.0)).expect("it is less than the count")
    }
}

impl Default for Shards {
    fn default() -> Self {
        Self::ONE
    }
}

impl TryFrom<u8> for Shards {
    type Error = ShardsOutOfRange;

    fn try_from(count: u8) -> Result<Self, ShardsOutOfRange> {
        (1..=Self::MAX.0).contains(&count).then_some(Self(count)).ok_or(ShardsOutOfRange)
    }
}

impl From<Shards> for u8 {
    fn from(shards: Shards) -> Self {
        shards.0
    }
}
