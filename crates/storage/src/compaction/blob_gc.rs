//! Blob garbage collection: relocates the live values of the oldest files to new files, in rounds
//! of bounded size.

use std::io;

use rocksdb::BottommostLevelCompaction;

use super::Obstacle;
use super::conditions::Space;
use crate::blobs::{self, BlobBytes, BlobFile};
use crate::database::Database;
use crate::inspect;
use crate::internals::{FileName, LiveFile};
use crate::keys::{self, Family};

/// Garbage below this size is never collected.
const GARBAGE_BYTES_MIN: u64 = 8 << 20;
/// Live bytes relocated per round. Level 0 compactions are blocked while a round compacts the level
/// below.
const ROUND_BYTES: u64 = 512 << 20;

/// How much garbage is tolerated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tolerance {
    /// A third of the stored bytes, while clients write: relocation competes with their writes, and
    /// waiting leaves fewer live values to relocate. Capped at half of the disk's headroom, but
    /// never below a tenth.
    Busy { headroom: u64 },
    /// A tenth, on a quiet node.
    Tight,
}

/// Returns whether a round is due. Once started, rounds continue until the garbage is below half of
/// the tolerance. Table bytes count toward the tolerance because each round also rewrites the table
/// files.
pub(super) fn is_due(
    blobs: BlobBytes,
    table_bytes: u64,
    tolerance: Tolerance,
    has_started: bool,
) -> bool {
    let stored = blobs.total + table_bytes;
    let tolerated = match tolerance {
        Tolerance::Busy { headroom } => (headroom / 2).clamp(stored / 10, stored / 3),
        Tolerance::Tight => stored / 10,
    };
    let tolerated = tolerated.max(GARBAGE_BYTES_MIN);
    blobs.garbage >= if has_started { tolerated / 2 } else { tolerated }
}

/// Returns how many of the oldest files fit into `bytes_max`; at least one.
fn files_within(files: &[BlobFile], bytes_max: u64, size: impl Fn(&BlobFile) -> u64) -> usize {
    let mut bytes = 0;
    let fits = |file: &&BlobFile| {
        bytes += size(file);
        bytes <= bytes_max
    };
    files.iter().take_while(fits).count().max(1)
}

/// Rewrites the oldest blob files, up to file number `through` and within `bytes_max`. Returns the
/// total size of the rewritten files, or 0 if there were none.
pub(super) fn round(
    database: &Database,
    through: u64,
    bytes_max: u64,
    space: Space,
    is_retry: bool,
) -> Result<u64, Obstacle> {
    let all = complete_files(database)?;
    let wanted = &all[..all.partition_point(|file| file.number <= through)];
    let files = files_of_round(database, wanted, bytes_max, space)?;
    if files.is_empty() {
        return Ok(0);
    }

    check_files(database, files)?;

    let share = ((files.len() as f64 + 0.5) / all.len() as f64).min(1.0);
    // The optimized mode skips the files that level 0 was just merged into. It also stops at the
    // first step that has only such files, so under steady writes it misses the same later files
    // every time.
    let bottommost = match is_retry {
        true => BottommostLevelCompaction::Force,
        false => BottommostLevelCompaction::ForceOptimized,
    };
    database.compact_with(Family::Data, &keys::everything(), Some(share), bottommost);
    database.measure_blobs();

    Ok(files.iter().map(|file| file.bytes).sum())
}

/// Lists the blob files, oldest first. Leaves out the newest file if a flush is still writing it.
pub(super) fn complete_files(database: &Database) -> Result<Vec<BlobFile>, Obstacle> {
    let mut all = database.blob_files()?;
    let live = usize::try_from(database.property(Family::Data, "rocksdb.num-blob-files"));
    all.truncate(live.unwrap_or(usize::MAX));
    Ok(all)
}

/// Returns the oldest of the `wanted` files that one round can rewrite.
pub(super) fn files_of_round<'a>(
    database: &Database,
    wanted: &'a [BlobFile],
    bytes_max: u64,
    space: Space,
) -> Result<&'a [BlobFile], Obstacle> {
    let Some(oldest) = wanted.first() else { return Ok(wanted) };
    if space.available < oldest.bytes {
        return Err(Obstacle::NoSpace);
    }

    // The old files are deleted only after the round, and RocksDB may relocate more than the
    // requested share as new files appear. A round must not make the node reject writes, so it uses
    // the reserve only if the reserve is already in use.
    let free = if space.headroom > 0 { space.headroom } else { space.available };
    let moved_max = ROUND_BYTES.max(2 * database.all_table_bytes(Family::Data)).min(free / 3);
    let garbage = inspect::blob_garbage(database);
    let live_bytes = |file: &BlobFile| {
        file.bytes.saturating_sub(garbage.get(&file.number).copied().unwrap_or(0))
    };
    let files = &wanted[..files_within(wanted, bytes_max, |file| file.bytes)];
    Ok(&files[..files_within(files, moved_max, live_bytes)])
}

/// Fails if relocating the values of these files could hit damage.
fn check_files(database: &Database, files: &[BlobFile]) -> Result<(), Obstacle> {
    let is_input = |live: &LiveFile| files.iter().any(|it| live.name == FileName::Blob(it.number));
    for file in database.live_files().into_iter().filter(is_input) {
        if database.is_stopping() {
            return Err(Obstacle::Stopping);
        }
        if is_intact(database, &file)? {
            continue;
        }

        if !database.blob_dependents(&file).is_ok_and(|dependents| dependents.is_empty()) {
            database.record_damaged_file(file.name);
            return Err(Obstacle::DamagedBlob);
        }
        // Corrupt garbage is harmless, unless a reader of an older state still keeps that value
        // alive.
        if database.has_readers() {
            return Err(Obstacle::InUse);
        }
    }
    Ok(())
}

/// Without tags, only the checksum of the whole file shows a stale value, which would get a valid tag
/// when it is relocated.
pub(super) fn is_intact(database: &Database, file: &LiveFile) -> io::Result<bool> {
    let needs_checksum =
        file.checksum.is_some() && !database.files().has_blob_tags(file.name.number());
    match needs_checksum {
        true => Ok(database.find_fault(file).map_err(io::Error::other)?.is_none()),
        false => Ok(blobs::unreadable_ranges(database, file)?.is_empty()),
    }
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
    fn a_busy_node_tolerates_more_garbage_and_rounds_continue_below_the_start_threshold() {
        let due = |garbage, tolerance, has_started| {
            let blobs = BlobBytes { total: 900 * MIB, garbage: garbage * MIB };
            is_due(blobs, 0, tolerance, has_started)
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
