//! Finds what blocks a command: a lock on one of its keys, or a hold.

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::rows::{Holder, Lock};
use crate::partition::{Command, PartitionState, Records};

/// A 64-bit Bloom filter of locked keys. A key whose bit is clear is not locked, so a request for
/// it reads no lock row.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LockMask(pub(crate) u64);

/// Why a command must wait. It never leaves the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Blocker {
    Lock {
        holder: Holder,
        /// The [`lock_hash`] of the locked key.
        key_hash: u64,
        /// Whether the lock has outlived its TTL.
        is_overdue: bool,
    },
    Hold,
}

/// Hashes a whole key. The ring's hash would give all keys of a tag the same bit. The mask is
/// stored, so the function must not change.
#[must_use]
pub fn lock_hash(key: &[u8]) -> u64 {
    xxh3_64(key)
}

impl LockMask {
    pub const ALL: Self = Self(u64::MAX);

    #[must_use]
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns `false` if the key is certainly not locked.
    #[must_use]
    pub fn may_contain(self, key: &[u8]) -> bool {
        !self.is_empty() && self.0 & Self::bit(key) != 0
    }

    pub(crate) fn insert(&mut self, key: &[u8]) {
        self.0 |= Self::bit(key);
    }

    /// Returns the mask of the keys with these [hashes](lock_hash).
    pub(crate) fn of_hashes(hashes: &[u64]) -> Self {
        Self(hashes.iter().fold(0, |mask, hash| mask | (1 << (hash % u64::from(u64::BITS)))))
    }

    /// Returns the positions of the bits that are set.
    pub(crate) fn positions(self) -> impl Iterator<Item = usize> {
        let next = |bits: &u64| Some(bits & bits.wrapping_sub(1));
        let rest = std::iter::successors(Some(self.0), next).take_while(|bits| *bits != 0);
        rest.map(|bits| bits.trailing_zeros() as usize)
    }

    fn bit(key: &[u8]) -> u64 {
        Self::of_hashes(&[lock_hash(key)]).0
    }
}

impl Blocker {
    #[must_use]
    pub fn is_overdue(self) -> bool {
        matches!(self, Self::Lock { is_overdue: true, .. })
    }
}

/// Returns the lock on a key.
pub(in crate::partition) fn lock_of<R: Records>(
    state: &PartitionState,
    records: &R,
    key: &[u8],
) -> Result<Option<Lock>, R::Error> {
    match state.transactions.locks.may_contain(key) {
        true => records.system(&Lock::row(key)),
        false => Ok(None),
    }
}

/// Returns what blocks a command, or `None` if it may be applied.
pub(in crate::partition) fn blocker<R: Records>(
    state: &PartitionState,
    records: &R,
    command: &Command,
) -> Result<Option<Blocker>, R::Error> {
    if let Some(hold) = state.transactions.hold_at(state.clock_ms)
        && command.changes_keys()
        && (hold.is_instant || matches!(command, Command::Transaction(it) if it.spans_partitions()))
    {
        return Ok(Some(Blocker::Hold));
    }
    if state.transactions.locks.is_empty() {
        return Ok(None);
    }
    for (key, is_exclusive) in command.accesses() {
        let Some(lock) = lock_of(state, records, key)? else { continue };
        let is_expired = || Ok(records.head(key)?.is_some_and(|it| !it.is_live(state.clock_ms)));
        if is_exclusive || !lock.is_read_only || is_expired()? {
            let is_overdue = lock.is_overdue(state.clock_ms);
            let holder = lock.into();
            let key_hash = lock_hash(key);
            return Ok(Some(Blocker::Lock { holder, key_hash, is_overdue }));
        }
    }
    Ok(None)
}
