//! Measures how close RocksDB is to stalling writes. The core uses this to throttle and reject
//! writes; see [`kvcore::flow`].

use std::time::{Duration, Instant};

use kvcore::flow::{Limit, Pressure};

use super::database::Database;
use super::keys::Family;
use super::options::{LEVEL0_SLOWDOWN, MEMTABLES_MAX, PENDING_COMPACTION_SLOWDOWN};

/// A small memtable budget is raised by half, within these bounds, before writes are throttled. The
/// largest value has to fit twice: as a log entry and as a record.
const BACKLOG_BYTES: (u64, u64) = (48 << 20, 128 << 20);
/// The compaction debt at which writes are rejected is the size of the live data, but at least
/// this.
const PENDING_BYTES_MIN: u64 = 4 << 30;
/// Blob garbage below this plus a tenth of the data never throttles writes, on any disk.
const GARBAGE_BYTES_MIN: u64 = 64 << 20;
/// Writes are heavy if this many bytes arrive between two samples, and count as heavy for this long
/// afterwards.
const HEAVY_BYTES: u64 = 256 << 10;
const HEAVY_FOR: Duration = Duration::from_secs(5);

/// Detects writes that can fill a disk faster than compactions free it.
#[derive(Clone, Copy, Debug, Default)]
pub struct WriteMeter {
    written_bytes: u64,
    heavy_until: Option<Instant>,
}

impl WriteMeter {
    /// Takes a sample, about ten times a second. Returns whether writes are heavy.
    pub fn sample(&mut self, database: &Database, now: Instant) -> bool {
        let written = database.written().bytes;
        let grown = written - std::mem::replace(&mut self.written_bytes, written);
        if grown >= HEAVY_BYTES {
            self.heavy_until = Some(now + HEAVY_FOR);
        }
        self.heavy_until.is_some_and(|until| now < until)
    }
}

impl Database {
    /// Returns the pressure of the limit that the store is closest to. Cheap enough to call several
    /// times a second.
    #[must_use]
    pub fn pressure(&self) -> Pressure {
        let is_stalled = ["rocksdb.is-write-stopped", "rocksdb.actual-delayed-write-rate"]
            .into_iter()
            .any(|name| self.property(Family::Data, name) > 0);
        if is_stalled {
            return Pressure::STALLED;
        }
        let max_over_families =
            |name| Family::ALL.into_iter().map(|it| self.property(it, name)).max();
        // Five eighths of the memory can be in use without any flush being behind. Writes are
        // rejected at twice that.
        let configured = self.settings().memtable_bytes as u64;
        let memory = (configured / 2 * 3).clamp(BACKLOG_BYTES.0, BACKLOG_BYTES.1).max(configured);
        let waiting = self.unflushed_bytes().saturating_sub(memory / 8 * 5);
        let immutable = max_over_families("rocksdb.num-immutable-mem-table").unwrap_or(0);
        let memtables = Pressure::of(Limit::Memtables, waiting, memory / 8 * 5).max(Pressure::of(
            Limit::Memtables,
            immutable,
            MEMTABLES_MAX as u64 / 2,
        ));
        if Family::ALL.into_iter().any(|family| self.is_fenced(family)) {
            // No compaction can pay the debt that a damaged file holds back.
            return memtables;
        }
        let level0 = max_over_families("rocksdb.num-files-at-level0").unwrap_or(0);
        let level0 = Pressure::of(Limit::Level0, level0, LEVEL0_SLOWDOWN as u64 / 2);
        memtables.max(level0).max(self.compaction_debt()).max(self.garbage_pressure())
    }

    /// Slows overwrites that outrun blob garbage collection, before their garbage takes the disk's
    /// last free space.
    fn garbage_pressure(&self) -> Pressure {
        let blobs = self.blob_bytes();
        let headroom = self.headroom();
        if !self.is_short_of_space() || headroom == 0 {
            return Pressure::default();
        }
        let tolerated = (blobs.total + self.all_table_bytes(Family::Data)) / 10 + GARBAGE_BYTES_MIN;
        let excess = blobs.garbage.saturating_sub(tolerated);
        Pressure::of(Limit::PendingCompaction, excess, excess + headroom)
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::support::{Fixture, record, varied_bytes};

    #[test]
    fn writes_count_as_heavy_through_a_short_pause() {
        let mut fixture = Fixture::with_replica(1);
        let database = fixture.database.clone();
        let mut meter = WriteMeter::default();
        let start = Instant::now();
        let mut write = |bytes, now| {
            fixture.put(1, b"key", record(1, &varied_bytes(1, bytes)));
            meter.sample(&database, now)
        };
        assert!(!write(200 << 10, start) && !write(200 << 10, start));
        assert!(write(300 << 10, start));
        assert!(write(100, start + HEAVY_FOR / 2));
        assert!(!write(100, start + HEAVY_FOR));
    }
}
