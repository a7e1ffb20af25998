//! Rows that other threads read ahead for the core, so that it need not look them up a second time.
//!
//! The core's thread reserves a slot before a row is read, and removes the slot when it writes the row. So a slot that
//! it finds holds the current row, however late the read ended.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use kvcore::Generation;
use kvcore::partition::Need;
use placement::PartitionId;

use super::database::Database;
use super::keys;

/// Slots are dropped when there are so many. Most go earlier, when their rows are written.
const SLOTS_MAX: usize = 2048;
/// A longer row is left in the block cache.
const ROW_BYTES_MAX: usize = 2048;

/// The slots, by the keys of their rows in the store.
#[derive(Debug, Default)]
pub(super) struct WarmRows {
    slots: HashMap<Vec<u8>, Arc<Slot>>,
}

#[derive(Debug)]
struct Slot {
    need: Need,
    row: OnceLock<Option<Bytes>>,
}

/// A read that is to run on another thread. It may be dropped instead.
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

    /// A row, or that it is absent, if enough of it has been read.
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

    /// The row with this key in the store is being written.
    pub fn void(&mut self, key: &[u8]) {
        if !self.slots.is_empty() {
            self.slots.remove(key);
        }
    }

    pub fn clear(&mut self) {
        self.slots.clear();
    }
}

impl WarmRead {
    /// Reads the row into its slot and the block cache. May wait for the disk. An error is left for whoever needs the row.
    pub fn run(self, database: &Database) {
        let Self { partition, generation, key, slot } = self;
        if let Ok(row) = database.get_part(partition, generation, &key, slot.need)
            && row.as_ref().is_none_or(|row| row.len() <= ROW_BYTES_MAX)
        {
            slot.row.get_or_init(|| row);
        }
    }
}
