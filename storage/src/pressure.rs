//! How close RocksDB is to stalling writes. The core slows and rejects writes by it, see [`kvcore::flow`].

use kvcore::flow::{Limit, Pressure};

use super::database::Database;
use super::keys::Family;
use super::options::{LEVEL0_SLOWDOWN, MEMTABLES_MAX, PENDING_COMPACTION_SLOWDOWN};

/// Memtables may always take this much: a few of the largest values have to fit.
const MEMTABLE_BYTES_MIN: u64 = 128 << 20;
/// The compaction debt at which writes are rejected is the size of the live data, but at least this.
const PENDING_BYTES_MIN: u64 = 4 << 30;

impl Database {
    /// The limit that the store is closest to. Cheap enough for several times a second.
    #[must_use]
    pub fn pressure(&self) -> Pressure {
        let is_stalled = ["rocksdb.is-write-stopped", "rocksdb.actual-delayed-write-rate"]
            .into_iter()
            .any(|name| self.property(Family::Data, name) > 0);
        if is_stalled {
            return Pressure::STALLED;
        }
        let most = |name| Family::ALL.into_iter().map(|it| self.property(it, name)).max();
        // Five eighths of the memory may be in use with no flush behind. Writes are rejected at twice that.
        let memory = MEMTABLE_BYTES_MIN.max(self.settings().memtable_bytes as u64);
        let waiting = self.unflushed_bytes().saturating_sub(memory / 8 * 5);
        let immutable = most("rocksdb.num-immutable-mem-table").unwrap_or(0);
        let memtables = Pressure::of(Limit::Memtables, waiting, memory / 8 * 5).max(Pressure::of(
            Limit::Memtables,
            immutable,
            MEMTABLES_MAX as u64 / 2,
        ));
        if self.has_damage() {
            // Compactions are off, so waiting for them would not help.
            return memtables;
        }
        let level0 = most("rocksdb.num-files-at-level0").unwrap_or(0);
        let level0 = Pressure::of(Limit::Level0, level0, LEVEL0_SLOWDOWN as u64 / 2);
        memtables.max(level0).max(self.compaction_debt())
    }

    fn compaction_debt(&self) -> Pressure {
        let pending = |family| self.property(family, "rocksdb.estimate-pending-compaction-bytes");
        let blobs = self.blob_bytes();
        let debt = Family::ALL.into_iter().map(pending).sum::<u64>()
            + blobs.garbage.saturating_sub(blobs.live());
        let limit = match debt < PENDING_BYTES_MIN / 2 {
            true => PENDING_BYTES_MIN,
            false => (self.all_table_bytes(Family::Data) + blobs.live())
                .clamp(PENDING_BYTES_MIN, PENDING_COMPACTION_SLOWDOWN / 2),
        };
        Pressure::of(Limit::PendingCompaction, debt, limit)
    }
}
