//! Garbage collection of blob files: the live values of the oldest files move to new ones, a bounded amount at a time.

use rocksdb::BottommostLevelCompaction;

use super::conditions::Space;
use super::{Obstacle, inspect};
use crate::blobs::{self, BlobBytes, BlobFile};
use crate::database::Database;
use crate::keys::{self, Family};

/// Less garbage than this is left alone.
const GARBAGE_BYTES_MIN: u64 = 8 << 20;
/// Live bytes that a round moves. Level 0 waits while a round compacts the level below it.
const ROUND_BYTES: u64 = 512 << 20;

/// How much garbage is tolerated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tolerance {
    /// A third, while clients write: moving live values competes with them, and waiting leaves fewer to move. But no
    /// more than half of the disk's headroom, down to a tenth.
    Busy { headroom: u64 },
    /// A tenth, on a quiet node.
    Tight,
}

/// Whether a round is due. Once rounds have begun they continue down to half of what is tolerated. Each round also
/// rewrites the table files, which has to be worth it.
pub(super) fn is_due(
    blobs: BlobBytes,
    table_bytes: u64,
    tolerance: Tolerance,
    has_begun: bool,
) -> bool {
    let stored = blobs.total + table_bytes;
    let tolerated = match tolerance {
        Tolerance::Busy { headroom } => (headroom / 2).clamp(stored / 10, stored / 3),
        Tolerance::Tight => stored / 10,
    };
    let tolerated = tolerated.max(GARBAGE_BYTES_MIN);
    blobs.garbage >= if has_begun { tolerated / 2 } else { tolerated }
}

/// How many of the oldest files fit into so many bytes; at least one.
fn files_within(files: &[BlobFile], bytes_max: u64, size: impl Fn(&BlobFile) -> u64) -> usize {
    let mut bytes = 0;
    let fits = |file: &&BlobFile| {
        bytes += size(file);
        bytes <= bytes_max
    };
    files.iter().take_while(fits).count().max(1)
}

/// Rewrites the oldest blob files, up to the number `through` and within `bytes_max`. Returns the bytes of the files
/// that went; 0 if there was none to rewrite.
pub(super) fn round(
    database: &Database,
    through: u64,
    bytes_max: u64,
    space: Space,
    is_retry: bool,
) -> Result<u64, Obstacle> {
    let all = database.blob_files()?;
    // The newest may be one that a flush is still writing.
    let live = usize::try_from(database.property(Family::Data, "rocksdb.num-blob-files"));
    let all = &all[..all.len().min(live.unwrap_or(usize::MAX))];
    let wanted = &all[..all.partition_point(|file| file.number <= through)];
    let Some(oldest) = wanted.first() else { return Ok(0) };
    if space.available < oldest.bytes {
        return Err(Obstacle::NoSpace);
    }
    // The old files go only when the round has ended, and RocksDB may move more than its share as new ones appear. A
    // round must not make the node reject writes, so it uses the reserve only if that is in use already.
    let free = if space.headroom > 0 { space.headroom } else { space.available };
    let moved_max = ROUND_BYTES.max(2 * database.all_table_bytes(Family::Data)).min(free / 3);
    let garbage = inspect::blob_garbage(database);
    let live_bytes = |file: &BlobFile| {
        file.bytes.saturating_sub(garbage.get(&file.number).copied().unwrap_or(0))
    };
    let files = &wanted[..files_within(wanted, bytes_max, |file| file.bytes)];
    let files = &files[..files_within(files, moved_max, live_bytes)];
    let go_on = || !database.is_stopping();
    if !files.iter().take_while(|_| go_on()).all(|file| blobs::is_intact(&file.path)) {
        // Damage to garbage does no harm, unless a reader of an older state still keeps that value alive.
        if let Some(replicas) = database.unreadable_replicas(&go_on) {
            return Err(Obstacle::DamagedBlob(replicas));
        }
        if database.is_read() {
            return Err(Obstacle::InUse);
        }
    }
    let share = ((files.len() as f64 + 0.5) / all.len() as f64).min(1.0);
    // The optimized mode skips the files that level 0 was just merged into. It also ends at the first step that has only
    // such files, so under steady writes it misses the same later files every time.
    let lowest = match is_retry {
        true => BottommostLevelCompaction::Force,
        false => BottommostLevelCompaction::ForceOptimized,
    };
    database.compact_with(Family::Data, &keys::everything(), Some(share), lowest);
    database.measure_blobs();
    Ok(files.iter().map(|file| file.bytes).sum())
}

#[cfg(test)]
mod tests {
    use kvcore::storage::WriteOp;

    use super::*;
    use crate::tests::support::{Fixture, record, varied_bytes, view};

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_retry_reaches_the_table_files_beyond_those_that_clients_keep_writing() {
        let mut fixture = Fixture::with_replica(1);
        fixture.write(vec![WriteOp::View { state: view(1) }]);
        let database = fixture.database.clone();
        database.follow_level();
        // Each generation gets its own table file, and each step of a compaction takes one file.
        let one_file = [("max_compaction_bytes", "1")];
        database.inner.db.set_options_cf(database.family(Family::Data), &one_file).unwrap();
        for generation in 1..=4 {
            fixture.put(generation, b"key", record(1, &varied_bytes(generation, 64 << 10)));
        }
        database.compact(Family::Data, &keys::everything(), None);
        let oldest = database.blob_files().unwrap()[0].number;

        let space = Space { available: 1000 * MIB, headroom: 1000 * MIB, is_short: false };
        let mut survives = |is_retry| {
            fixture.put(1, b"key", record(2, b"small"));
            round(&database, oldest, u64::MAX, space, is_retry).unwrap();
            inspect::blob_garbage(&database).contains_key(&oldest)
        };
        assert!(
            survives(false),
            "the optimized mode misses no file here, so the test shows nothing"
        );
        assert!(!survives(true));
    }

    #[test]
    fn a_busy_node_tolerates_more_garbage_and_rounds_continue_below_where_they_began() {
        let due = |garbage, tolerance, has_begun| {
            let blobs = BlobBytes { total: 900 * MIB, garbage: garbage * MIB };
            is_due(blobs, 0, tolerance, has_begun)
        };
        let busy = |headroom: u64| Tolerance::Busy { headroom: headroom * MIB };
        assert!(!due(299, busy(9000), false) && due(300, busy(9000), false));
        assert!(!due(149, busy(9000), true) && due(150, busy(9000), true));
        assert!(!due(199, busy(400), false) && due(200, busy(400), false));
        assert!(!due(89, busy(0), false) && due(90, busy(0), false));
        assert!(!due(89, Tolerance::Tight, false) && due(90, Tolerance::Tight, false));
        let all_garbage = BlobBytes { total: 100 * MIB, garbage: 99 * MIB };
        assert!(!is_due(all_garbage, 100_000 * MIB, Tolerance::Tight, false));
    }
}
