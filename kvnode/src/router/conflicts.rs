//! Keeps the small transactions on a hot key from filling their [admission](crate::admission) window.
//!
//! Transactions on the same key wait for each other, however idle the node is. So only transactions on
//! distinct keys count as load.

use std::collections::HashSet;

use bytes::Bytes;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use crate::admission::{Cost, Ticket};

/// The key hashes of the small transactions that count as load.
#[derive(Debug, Default)]
pub(super) struct Conflicts(Mutex<HashSet<u64>>);

/// Marks a transaction's keys as in use until it is dropped.
pub(super) struct KeysInUse<'a> {
    conflicts: &'a Conflicts,
    hashes: Vec<u64>,
}

impl Conflicts {
    /// Records the start of a request's transaction.
    pub fn begin<'k>(
        &self,
        ticket: &Ticket,
        keys: impl ExactSizeIterator<Item = &'k Bytes>,
    ) -> Option<KeysInUse<'_>> {
        if keys.len() > Cost::SMALL_MAX {
            return None;
        }

        let hashes: Vec<u64> = keys.map(|key| xxh3_64(key)).collect();
        let mut in_use = self.0.lock();
        if hashes.iter().any(|hash| in_use.contains(hash)) {
            drop(in_use);
            ticket.note_waiting();
            return None;
        }

        in_use.extend(&hashes);
        Some(KeysInUse { conflicts: self, hashes })
    }
}

impl Drop for KeysInUse<'_> {
    fn drop(&mut self) {
        let mut in_use = self.conflicts.0.lock();
        for hash in &self.hashes {
            in_use.remove(hash);
        }
    }
}
