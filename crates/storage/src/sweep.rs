//! Deletes data that will not be read again, and reclaims its space.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kvcore::{Generation, GroupId};
use parking_lot::MutexGuard;
use placement::PartitionId;

use super::boot;
use super::damage::GenerationId;
use super::database::Database;
use super::error::StorageError;
use super::keys::{self, Family, KeyRange};
use super::read_point::{Mark, peek_options};
use super::snapshot;

/// Leftovers of a deleted range up to this size are not worth their own compaction. The compactor's
/// survey finds them once they add up, as well as the ranges that were still pending at a restart.
const LEFTOVER_BYTES_MAX: u64 = 1 << 20;
/// Deleted ranges are compacted together if at most this much lies between them: the size of one
/// table file.
const GAP_BYTES_MAX: u64 = 32 << 20;
/// How long a node that has left the cluster waits for its files to be deleted.
const TRASH_TIMEOUT: Duration = Duration::from_secs(60);

/// A deleted range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DeletedRange {
    family: Family,
    range: KeyRange,
    /// Whether the range's files still exist, because a read point was open when it was deleted.
    has_files: bool,
    /// The readers' mark at the time of deletion.
    mark: Mark,
}

/// Deleted ranges that are compacted together.
#[derive(Debug, PartialEq, Eq)]
struct JoinedRanges {
    family: Family,
    /// Covers all the ranges, including the live data between them.
    span: KeyRange,
    ranges: Vec<DeletedRange>,
}

impl Database {
    /// Queues the log of a destroyed replica for the next [`Database::reclaim_deleted`].
    pub fn reclaim_log(&self, group: GroupId) {
        let family = Family::Log;
        let range = keys::log_of(group);
        self.reclaim_later(DeletedRange {
            family,
            range,
            has_files: false,
            mark: self.inner.readers.mark(),
        });
    }

    /// Reclaims the space of deleted ranges, and blocks while their leftovers are compacted. Checks
    /// `should_continue` between compactions; ranges that are skipped wait for the next call.
    /// [`Database::pace_reclaiming`] sets the rate.
    pub fn reclaim_deleted(&self, mut should_continue: impl FnMut() -> bool) {
        // A range stays on disk while an older read point can see it. Newer read points never delay
        // it.
        let is_unpinned = |deleted: &mut DeletedRange| !self.inner.readers.any_before(deleted.mark);
        let mut reclaimable: Vec<DeletedRange> =
            self.to_reclaim().extract_if(.., is_unpinned).collect();
        for deleted in reclaimable.iter_mut().filter(|deleted| deleted.has_files) {
            self.drop_files(deleted);
        }
        // A small table file may hold the only references to many blobs.
        let leftover_max = if self.has_blobs() { 0 } else { LEFTOVER_BYTES_MAX };
        reclaimable
            .retain(|deleted| self.table_bytes(deleted.family, &deleted.range) > leftover_max);
        for joined in self.joined(reclaimable) {
            if should_continue() {
                // Whole log files must not be dropped: a later replica of the group may have
                // written to the range.
                self.compact(joined.family, &joined.span, None);
            } else {
                // Requeue the original ranges, since the gaps between them were not deleted.
                self.to_reclaim().extend(joined.ranges);
            }
        }
    }

    /// Reclaims all possible space, including the WAL. Called by a node that has left the cluster,
    /// since nothing reclaims space after it stops.
    pub fn reclaim_all_space(&self) {
        self.reclaim_deleted(|| true);
        for family in Family::ALL {
            let handle = self.family(family);
            if let Err(error) = self.inner.db.flush_cf(handle) {
                tracing::warn!(%family, %error, "cannot flush the memtables");
            }
            // The little that remains is in level 0 files.
            self.inner.db.compact_range_cf(handle, None::<&[u8]>, None::<&[u8]>);
        }
        self.inner.trash.empty(&self.inner.directory.store(), TRASH_TIMEOUT);
    }

    pub(super) fn has_readers(&self) -> bool {
        self.inner.readers.any_before(self.inner.readers.mark())
    }

    /// Deletes the files of a generation that still had readers when it was deleted. The files are
    /// dropped without being read: a corrupt file, which may be why the replica was destroyed,
    /// would fail the compaction, and RocksDB would then reject all writes. The number of a swept
    /// generation is not reused until the node restarts.
    fn drop_files(&self, deleted: &mut DeletedRange) {
        match self.delete_data_unless(&deleted.range, false) {
            Ok(files_dropped) => deleted.has_files = !files_dropped,
            Err(error) => tracing::warn!(%error, "cannot remove the files of deleted data"),
        }
    }

    /// Groups the ranges to compact, so that no table file is rewritten twice.
    fn joined(&self, deleted: Vec<DeletedRange>) -> Vec<JoinedRanges> {
        let of_family = |family| {
            let ranges = deleted.iter().filter(|deleted| deleted.family == family);
            join(ranges.cloned().collect(), |gap| self.table_bytes(family, gap))
        };
        Family::ALL.into_iter().flat_map(of_family).collect()
    }

    fn to_reclaim(&self) -> MutexGuard<'_, Vec<DeletedRange>> {
        self.inner.to_reclaim.lock()
    }

    /// Returns whether any deleted range is waiting to be reclaimed.
    #[must_use]
    pub fn has_deleted(&self) -> bool {
        !self.to_reclaim().is_empty()
    }

    /// Deletes one generation of a partition, including any partially received snapshot for it.
    /// Cheap; [`Database::reclaim_deleted`] reclaims the space.
    ///
    /// # Errors
    /// [`StorageError`]. The call is safe to retry, and is repeated at startup.
    pub fn delete_generation(
        &self,
        partition: PartitionId,
        generation: Generation,
    ) -> Result<(), StorageError> {
        self.inner.damage.are_ages_outdated.store(true, Ordering::Relaxed);
        {
            let _guard = self.incoming_lock();
            self.inner.ingestions.forget((partition, generation));
            let directory = snapshot::directory_of(self.path(), partition, generation);
            // Anything that cannot be deleted now is deleted at the next start.
            if let Err(error) = snapshot::discard(&directory) {
                tracing::warn!(directory = %directory.display(), %error, "cannot delete incoming files");
            }
        }
        self.delete_rows(partition, generation)
    }

    /// Returns the current generations, and the installed ones that may become current.
    pub(super) fn generations_in_use(&self) -> Result<BTreeSet<GenerationId>, StorageError> {
        self.generations_in_use_with(&self.incoming_lock())
    }

    fn generations_in_use_with(
        &self,
        _incoming: &MutexGuard<'_, ()>,
    ) -> Result<BTreeSet<GenerationId>, StorageError> {
        let mut in_use = self.inner.ingestions.installed();
        in_use.extend(self.try_generations()?);
        Ok(in_use)
    }

    /// Deletes every generation that has rows but is not in use.
    pub(super) fn delete_unused_generations(
        &self,
        incoming: &MutexGuard<'_, ()>,
    ) -> Result<(), StorageError> {
        let current = self.try_generations()?.into_iter().collect();
        let found = boot::generations(self, &current)?.found;
        // This comes second, because the core may have started a generation meanwhile.
        let in_use = self.generations_in_use_with(incoming)?;
        self.sync_or_exit();

        for (partition, generations) in found {
            for generation in generations {
                if !in_use.contains(&(partition, generation)) {
                    self.delete_rows(partition, generation)?;
                }
            }
        }
        Ok(())
    }

    fn delete_rows(
        &self,
        partition: PartitionId,
        generation: Generation,
    ) -> Result<(), StorageError> {
        for generation in [generation, generation.system()] {
            let range = keys::data_range(partition, generation);
            // Most generations replace one that never held a record.
            if self.has_records(&range) {
                let has_files = !self.delete_data(&range)?;
                let mark = self.inner.readers.mark();
                self.reclaim_later(DeletedRange { family: Family::Data, range, has_files, mark });
            }
        }
        Ok(())
    }

    fn reclaim_later(&self, deleted: DeletedRange) {
        self.to_reclaim().push(deleted);
    }

    /// Returns whether the range has a record, or corruption where its first record would be.
    pub(super) fn has_records(&self, range: &KeyRange) -> bool {
        let options = peek_options(range.clone());
        let mut iterator = self.inner.db.raw_iterator_cf_opt(self.family(Family::Data), options);
        iterator.seek_to_first();
        iterator.valid() || iterator.status().is_err()
    }

    /// Deletes a generation's data cheaply: whole files are dropped immediately, and a range
    /// deletion covers the rest. Returns false if an open read point prevented dropping the files.
    pub(super) fn delete_data(&self, range: &KeyRange) -> Result<bool, StorageError> {
        // A read point taken after this check sees that the generation is not current.
        self.delete_data_unless(range, self.has_readers())
    }

    /// Like `delete_data`. Dropping files ignores read points, so the files stay if the range
    /// `is_pinned` by one.
    fn delete_data_unless(&self, range: &KeyRange, is_pinned: bool) -> Result<bool, StorageError> {
        let KeyRange { from, to } = range;
        let data = self.family(Family::Data);
        // The order matters: a dropped file may hold tombstones for records in a lower level, so
        // the range deletion must be newer than the removal of files.
        //
        // Only a compaction records which blobs became garbage, so with blobs, files are dropped
        // only if one may be damaged.
        let has_blobs = self.has_blobs();
        if !is_pinned && (!has_blobs || self.may_be_damaged(range)) {
            if has_blobs {
                self.rewrite_blobs_later();
            }
            self.inner
                .db
                .delete_file_in_range_cf(data, from, to)
                .map_err(StorageError::engine("removing the files of a generation"))?;
        }
        let mut batch = rocksdb::WriteBatch::default();
        batch.delete_range_cf(data, from, to);
        let _rewrites = self.inner.damage.rewrites.give_way_to_deletion(range);
        self.inner
            .db
            .write_opt(batch, &self.inner.write)
            .map_err(StorageError::engine("deleting a generation"))?;
        self.record_range_deleted();
        Ok(!is_pinned)
    }
}

/// Merges nearby ranges of one family. Compacted separately, each would start with a flush and
/// rewrite the files that they share.
fn join(mut ranges: Vec<DeletedRange>, bytes_in: impl Fn(&KeyRange) -> u64) -> Vec<JoinedRanges> {
    ranges.sort_by(|one, other| one.range.from.cmp(&other.range.from));
    let mut joined: Vec<JoinedRanges> = Vec::new();
    for deleted in ranges {
        let KeyRange { from, to } = &deleted.range;
        let is_near = |before: &KeyRange| {
            bytes_in(&KeyRange { from: before.to.clone(), to: from.clone() }) <= GAP_BYTES_MAX
        };
        match joined.last_mut() {
            Some(before) if *from <= before.span.to || is_near(&before.span) => {
                before.span.to = std::mem::take(&mut before.span.to).max(to.clone());
                before.ranges.push(deleted);
            }
            _ => joined.push(JoinedRanges {
                family: deleted.family,
                span: deleted.range.clone(),
                ranges: vec![deleted],
            }),
        }
    }
    joined
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deleted(from: u8, to: u8) -> DeletedRange {
        let range = KeyRange { from: vec![from], to: vec![to] };
        DeletedRange { family: Family::Data, range, has_files: false, mark: Mark::default() }
    }

    fn spans(joined: &[JoinedRanges]) -> Vec<(u8, u8, usize)> {
        let span = |it: &JoinedRanges| (it.span.from[0], it.span.to[0], it.ranges.len());
        joined.iter().map(span).collect()
    }

    #[test]
    fn ranges_with_little_between_them_are_compacted_as_one() {
        let ranges = vec![deleted(60, 70), deleted(10, 12), deleted(31, 32), deleted(20, 22)];
        let joined = join(ranges, |gap| u64::from(gap.to[0] - gap.from[0]) * GAP_BYTES_MAX / 8);
        assert_eq!(spans(&joined), [(10, 22, 2), (31, 32, 1), (60, 70, 1)]);
        assert_eq!(joined[0].ranges, [deleted(10, 12), deleted(20, 22)]);
    }

    #[test]
    fn adjacent_or_duplicate_ranges_are_merged_and_others_stay_separate() {
        let ranges = vec![deleted(1, 2), deleted(2, 3), deleted(2, 3), deleted(4, 5)];
        assert_eq!(spans(&join(ranges, |_| u64::MAX)), [(1, 3, 3), (4, 5, 1)]);
        assert_eq!(join(Vec::new(), |_| 0), []);
    }
}
