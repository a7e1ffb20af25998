//! A read-only transaction's request that a leader delay the writes to its keys.

use serde::{Deserialize, Serialize};

use crate::partition::transaction::{LockMask, lock_hash};
use crate::time::Time;

/// Identifies a read-only transaction that delays writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ReaderId(pub u64);

/// A request to delay writes. It replaces the same reader's earlier request.
#[derive(Clone, Debug)]
pub struct WriteDelay {
    pub(crate) reader: ReaderId,
    /// The hashes of the keys, sorted.
    pub(crate) keys: Vec<u64>,
    pub(crate) mask: LockMask,
    pub(crate) until: Time,
}

impl WriteDelay {
    pub fn new<'a>(reader: ReaderId, keys: impl Iterator<Item = &'a [u8]>, until: Time) -> Self {
        let mut keys: Vec<_> = keys.map(lock_hash).collect();
        keys.sort_unstable();
        Self { reader, mask: LockMask::of_hashes(&keys), keys, until }
    }

    /// Returns the request that ends a reader's delay.
    #[must_use]
    pub fn end(reader: ReaderId) -> Self {
        Self::new(reader, std::iter::empty(), Time::ZERO)
    }
}
