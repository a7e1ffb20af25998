//! Rows that other threads prefetch for the core, so that the core does not need a second lookup.
//!
//! The core thread reserves a slot before a row is read, and removes the slot when it writes the
//! row. So any slot that it finds holds the current row, however late the read finished.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use kvcore::Generation;
use kvcore::partition::Need;
use placement::PartitionId;

use super::database::Database;
use super::keys;

/// All slots are dropped when there are this many. Most are removed earlier, when their rows are
/// written.
const SLOTS_MAX: usize = 2048;
/// Larger rows are only loaded into the block cache.
const ROW_BYTES_MAX: usize = 2048;

/// The slots, indexed by the stored keys of their rows.
#[derive(Debug, Default)]
pub(super) struct WarmRows {
    slots: HashMap<Vec<u8>, Arc<Slot>>,
}

#[derive(Debug)]
struct Slot {
    need: Need,
    row: OnceLock<Option<Bytes>>,
}

/// A prefetch to run on another thread. It may also be dropped without running.
#[derive(Debug)]
pub struct WarmRead {
    partition: PartitionId,
    generation: Generation,
    key: Bytes,
    slot: Arc<Slot>,
}

impl WarmRows {
    pub fn reserve(
        &mut self,
        partition: PartitionId,
        generation: Generation,
        key: Bytes,
        need: Need,
    ) -> WarmRead {
        if self.slots.len() >= SLOTS_MAX {
            self.clear();
        }
        let slot = Arc::new(Slot { need, row: OnceLock::new() });
        self.slots.insert(keys::data(partition, generation, &key), Arc::clone(&slot));
        WarmRead { partition, generation, key, slot }
    }

    /// Returns the prefetched row, or `Some(None)` if the row is absent. Returns `None` unless
    /// enough of the row has been read for `need`.
    pub fn get(
        &self,
        partition: PartitionId,
        generation: Generation,
        key: &[u8],
        need: Need,
    ) -> Option<Option<Bytes>> {
        if self.slots.is_empty() {
            return None;
        }
        let slot = self.slots.get(&keys::data(partition, generation, key))?;
        slot.row.get().filter(|_| slot.need >= need).cloned()
    }

    /// Drops the slot of a stored key that is being written.
    pub fn invalidate(&mut self, key: &[u8]) {
        if !self.slots.is_empty() {
            self.slots.remove(key);
        }
    }

    pub fn clear(&mut self) {
        self.slots.clear();
    }
}

impl WarmRead {
    /// Reads the row into its slot and the block cache. May block on disk I/O. Errors are ignored;
    /// the read that needs the row reports them.
    pub fn run(self, database: &Database) {
        let Self { partition, generation, key, slot } = self;
        if let Ok(row) = database.get_part(partition, generation, &key, slot.need)
            && row.as_ref().is_none_or(|row| row.len() <= ROW_BYTES_MAX)
        {
            slot.row.get_or_init(|| row);
        }
    }
}
