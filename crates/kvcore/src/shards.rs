//! How a node divides its partitions among shards.
//!
//! Nothing on disk depends on the number of shards, so it may differ between nodes and between
//! restarts.

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::ids::{GroupId, SyncId};

/// The index of a shard on its node. Shard 0 also runs the control.
pub type ShardId = u8;

/// The number of shards on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "u8", try_from = "u8")]
pub struct Shards(u8);

/// The error for an invalid number of shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("the number of shards must be from 1 to {}", Shards::MAX.0)]
pub struct ShardsOutOfRange;

impl Shards {
    pub const ONE: Self = Self(1);
    pub const MAX: Self = Self(64);

    #[must_use]
    pub fn get(self) -> usize {
        self.0.into()
    }

    /// Iterates over the shard IDs.
    pub fn all(self) -> impl Iterator<Item = ShardId> {
        0..self.0
    }

    /// Returns the shard that holds a group.
    #[must_use]
    pub fn of(self, group: GroupId) -> ShardId {
        self.remainder(group.get().into())
    }

    /// Returns the shard that requested a sync.
    #[must_use]
    pub fn of_sync(self, sync: SyncId) -> ShardId {
        self.remainder(sync.get())
    }

    /// Returns each shard's share of a node-wide limit, rounded up.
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
