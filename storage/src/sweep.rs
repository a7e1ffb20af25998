//! Giving back the space of data that will not be read any more.

use std::sync::{MutexGuard, PoisonError};
use std::time::Duration;

use kvcore::{Generation, GroupId};
use placement::PartitionId;

use super::database::Database;
use super::error::StorageError;
use super::keys::{self, Family, KeyRange};
use super::read_point::{Mark, look_options};
use super::snapshot;

/// What is left of a deleted range and not worth a compaction of its own. The compactor's survey finds such leftovers
/// once they add up, and also the ranges that a restart has made the node forget.
const LEFTOVER_BYTES_MAX: u64 = 1 << 20;
/// Deleted ranges are compacted as one if no more than this lies between them: the size of a table file.
const GAP_BYTES_MAX: u64 = 32 << 20;
/// How long a node that has left waits for its files to go.
const TRASH_PATIENCE: Duration = Duration::from_secs(60);

/// A range that was deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Deleted {
    family: Family,
    range: KeyRange,
    /// Somebody read an older state when it was deleted, so its files are still there.
    has_files: bool,
    /// When it was deleted.
    at: Mark,
}

/// Deleted ranges that are compacted as one.
#[derive(Debug, PartialEq, Eq)]
struct Joined {
    family: Family,
    /// From the first to the last of them, with what lies in between and was not deleted.
    span: KeyRange,
    ranges: Vec<Deleted>,
}

impl Database {
    /// Gives the space of an ended replica's log back with the next [`Database::reclaim_deleted`].
    pub fn reclaim_log(&self, group: GroupId) {
        let (family, range) = (Family::Log, keys::log_of(group));
        self.reclaim_later(Deleted {
            family,
            range,
            has_files: false,
            at: self.inner.readers.mark(),
        });
    }

    /// Gives the space back of what was deleted. Blocks for as long as the compaction of what is
    /// left takes. Stops between two compactions when `go_on` says no; the rest waits for the next
    /// call. [`Database::pace_reclaiming`] sets their rate.
    pub fn reclaim_deleted(&self, mut go_on: impl FnMut() -> bool) {
        // What a read point still sees stays on disk. Later ones do not see it, however many there are.
        let is_unseen = |deleted: &mut Deleted| !self.inner.readers.any_before(deleted.at);
        let mut taken: Vec<Deleted> = self.to_reclaim().extract_if(.., is_unseen).collect();
        for deleted in taken.iter_mut().filter(|deleted| deleted.has_files) {
            self.drop_files(deleted);
        }
        // A small table file may be all that refers to many blobs.
        let leftover_max = if self.has_blobs() { 0 } else { LEFTOVER_BYTES_MAX };
        taken.retain(|deleted| self.table_bytes(deleted.family, &deleted.range) > leftover_max);
        let is_sound = self.damaged_files().is_empty();
        for joined in self.joined(taken) {
            if is_sound && go_on() {
                // Of a log, whole files must not go: a later replica of its group may have written there.
                self.compact(joined.family, &joined.span, None);
            } else {
                // As they were deleted: what lies between joined ranges was not.
                self.to_reclaim().extend(joined.ranges);
            }
        }
    }

    /// Gives back all the space that there is to be had, also that of the write-ahead log, as a node
    /// does that has left: nothing else would do it while the node is not running.
    pub fn give_all_space_back(&self) {
        self.reclaim_deleted(|| true);
        for family in Family::ALL {
            let handle = self.family(family);
            if let Err(error) = self.inner.db.flush_cf(handle) {
                tracing::warn!(%family, %error, "cannot flush the memtables");
            }
            // Little is left there, in the files of level 0.
            self.inner.db.compact_range_cf(handle, None::<&[u8]>, None::<&[u8]>);
        }
        self.inner.trash.empty(&self.inner.directory.store(), TRASH_PATIENCE);
    }

    pub(super) fn is_read(&self) -> bool {
        self.inner.readers.any_before(self.inner.readers.mark())
    }

    /// Deletes the files of a generation that somebody still read when it was deleted. They go without
    /// being read: a damaged one, which may be why its replica ended, would fail the compaction, and
    /// RocksDB takes no write after that. The number of a generation that was swept while the node
    /// runs is not used again until it stops.
    fn drop_files(&self, deleted: &mut Deleted) {
        match self.delete_data_unless(&deleted.range, false) {
            Ok(files_went) => deleted.has_files = !files_went,
            Err(error) => tracing::warn!(%error, "cannot remove the files of deleted data"),
        }
    }

    /// What to compact, so that no table file is rewritten twice.
    fn joined(&self, deleted: Vec<Deleted>) -> Vec<Joined> {
        let of_family = |family| {
            let ranges = deleted.iter().filter(|deleted| deleted.family == family);
            join(ranges.cloned().collect(), |gap| self.table_bytes(family, gap))
        };
        Family::ALL.into_iter().flat_map(of_family).collect()
    }

    fn to_reclaim(&self) -> MutexGuard<'_, Vec<Deleted>> {
        self.inner.to_reclaim.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether there is space to be given back.
    #[must_use]
    pub fn has_deleted(&self) -> bool {
        !self.to_reclaim().is_empty()
    }

    /// Removes the data of one installation of a partition, and what a copy into it kept; cheap. The
    /// space is given back by [`Database::reclaim_deleted`].
    ///
    /// # Errors
    /// [`StorageError`]; it may be repeated, and is when the node starts.
    pub fn delete_generation(
        &self,
        partition: PartitionId,
        generation: Generation,
    ) -> Result<(), StorageError> {
        {
            let _held = self.incoming_lock();
            let directory = snapshot::directory_of(self.path(), partition, generation);
            // What cannot be deleted now is when the node starts.
            if let Err(error) = snapshot::discard(&directory) {
                tracing::warn!(directory = %directory.display(), %error, "cannot delete incoming files");
            }
        }
        for generation in [generation, generation.system()] {
            let range = keys::data_range(partition, generation);
            // Most installations follow one that never held a record.
            if self.has_records(&range) {
                let has_files = !self.delete_data(&range)?;
                let at = self.inner.readers.mark();
                self.reclaim_later(Deleted { family: Family::Data, range, has_files, at });
            }
        }
        Ok(())
    }

    fn reclaim_later(&self, deleted: Deleted) {
        self.to_reclaim().push(deleted);
    }

    /// Whether there is a record, or damage where the first one should be.
    pub(super) fn has_records(&self, range: &KeyRange) -> bool {
        let options = look_options(range.clone());
        let mut iterator = self.inner.db.raw_iterator_cf_opt(self.family(Family::Data), options);
        iterator.seek_to_first();
        iterator.valid() || iterator.status().is_err()
    }

    /// Makes the data of an installation unreadable, cheaply: whole files go at once, the rest is
    /// covered by a range deletion. Returns whether the files went.
    pub(super) fn delete_data(&self, range: &KeyRange) -> Result<bool, StorageError> {
        // A read point that is taken after this look knows that the generation is not current.
        self.delete_data_unless(range, self.is_read())
    }

    /// The same. Files go without regard to read points, so they stay if the range `is_seen` by one.
    fn delete_data_unless(&self, range: &KeyRange, is_seen: bool) -> Result<bool, StorageError> {
        let KeyRange { from, to } = range;
        let data = self.family(Family::Data);
        // In this order: a file that goes may hold the deletion of records in a lower level, so the
        // range deletion has to be newer than the removal of files.
        // Only a compaction records which blobs became garbage, so with blobs files go only if one may be damaged.
        let has_blobs = self.has_blobs();
        if !is_seen && (!has_blobs || self.has_damage()) {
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
        self.inner
            .db
            .write_opt(batch, &self.inner.write)
            .map_err(StorageError::engine("deleting a generation"))?;
        self.note_range_deleted();
        Ok(!is_seen)
    }
}

/// Joins ranges of a family that are close to each other: compacted one by one, each would begin with a flush, and
/// rewrite the files that they share.
fn join(mut ranges: Vec<Deleted>, bytes_in: impl Fn(&KeyRange) -> u64) -> Vec<Joined> {
    ranges.sort_by(|one, other| one.range.from.cmp(&other.range.from));
    let mut joined: Vec<Joined> = Vec::new();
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
            _ => joined.push(Joined {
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

    fn deleted(from: u8, to: u8) -> Deleted {
        let range = KeyRange { from: vec![from], to: vec![to] };
        Deleted { family: Family::Data, range, has_files: false, at: Mark::default() }
    }

    fn spans(joined: &[Joined]) -> Vec<(u8, u8, usize)> {
        let span = |it: &Joined| (it.span.from[0], it.span.to[0], it.ranges.len());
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
    fn ranges_that_touch_or_repeat_are_one_and_others_stay() {
        let ranges = vec![deleted(1, 2), deleted(2, 3), deleted(2, 3), deleted(4, 5)];
        assert_eq!(spans(&join(ranges, |_| u64::MAX)), [(1, 3, 3), (4, 5, 1)]);
        assert_eq!(join(Vec::new(), |_| 0), []);
    }
}
