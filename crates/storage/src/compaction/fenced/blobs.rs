//! Blob garbage collection while `data` is fenced.
//!
//! A round rewrites the table files one by one, and leaves out those that are damaged or refer to a
//! damaged value. The blob files that they refer to stay on disk, and later rounds pass over them.

use super::layout::{LAST_LEVEL, Layout};
use super::{Fenced, LEVEL0_FILES_MAX};
use crate::blobs::BlobBytes;
use crate::compaction::conditions::Space;
use crate::compaction::{Obstacle, blob_gc};
use crate::damage::Fence;
use crate::database::Database;
use crate::inspect;
use crate::internals::{EngineError, FileName, LiveFile};
use crate::keys::{self, Family};

/// Runs the rounds, from the oldest blob files to the newest.
#[derive(Debug, Default)]
pub(in crate::compaction) struct FencedCollector {
    /// The blob files up to this number have had their round.
    collected_through: u64,
}

/// The numbers of blob files with damaged values, and the generations that refer to those values.
#[derive(Debug, Default)]
struct DamagedValues(Vec<(u64, Fence)>);

impl FencedCollector {
    /// Measures the blob files that have not had their round.
    pub fn bytes(&self, database: &Database) -> BlobBytes {
        let garbage = inspect::blob_garbage(database);
        let mut bytes = BlobBytes::default();
        for file in live_blobs(database) {
            let number = file.name.number();
            if number > self.collected_through {
                bytes.total += file.bytes;
                bytes.garbage += garbage.get(&number).copied().unwrap_or(0);
            }
        }
        bytes
    }

    /// Like [`blob_gc::round`].
    pub fn round(
        &mut self,
        database: &Database,
        through: u64,
        bytes_max: u64,
        space: Space,
    ) -> Result<u64, Obstacle> {
        let _reclaiming = database.inner.write_rate.reclaiming(false);
        let fenced = Fenced::lock(database, Family::Data);
        // Values that have been overwritten need not be relocated.
        database.flush(&[Family::Data]);
        // A later flush may stay in level 0, where the round relocates nothing.
        let through = through.min(live_blobs(database).last().map_or(0, |file| file.name.number()));
        fenced.merge_levels(&keys::everything())?;

        let mut wanted = blob_gc::complete_files(database)?;
        wanted.retain(|file| file.number > self.collected_through && file.number <= through);
        let files = blob_gc::files_of_round(database, &wanted, bytes_max, space)?;
        let Some(newest) = files.last() else { return Ok(0) };

        let damaged = DamagedValues::find(database, &fenced.layout(), newest.number)?;
        fenced.relocate_blobs(newest.number, &damaged)?;
        self.collected_through = newest.number;

        database.delete_obsolete_files();
        database.measure_blobs();
        Ok(files.iter().map(|file| file.bytes).sum())
    }
}

impl Fenced<'_> {
    /// Moves the values in the blob files up to a number to new files.
    fn relocate_blobs(&self, through: u64, damaged: &DamagedValues) -> Result<(), EngineError> {
        let is_wanted = |tables: &[LiveFile]| {
            tables.iter().any(|table| refers_through(table, through))
                && !tables.iter().any(|table| damaged.may_be_in(table))
        };

        for level in 1..=LAST_LEVEL {
            let mut rest = keys::everything();
            while let Some(step) = self.layout().rewrite(level, &rest, is_wanted) {
                // Only this step may relocate values, because any other may meet a damaged one.
                let relocated = self.set_relocation(Some(through)).and_then(|()| self.run(&step));
                self.set_relocation(None)?;
                relocated?;

                rest.from = step.next_key.expect("a rewrite prepares no other step");
                self.drain_level0(LEVEL0_FILES_MAX)?;
            }
        }
        Ok(())
    }

    /// Makes compactions relocate the values in the blob files up to a number, or none.
    fn set_relocation(&self, through: Option<u64>) -> Result<(), EngineError> {
        // RocksDB takes a share of the files, and rounds down.
        let all = live_blobs(self.database);
        let count = all.partition_point(|file| Some(file.name.number()) <= through);
        let share = ((count as f64 + 0.01) / all.len() as f64).min(1.0).to_string();

        let is_enabled = through.is_some().to_string();
        let options = [
            ("enable_blob_garbage_collection", is_enabled.as_str()),
            ("blob_garbage_collection_age_cutoff", share.as_str()),
        ];
        let set =
            self.database.inner.db.set_options_cf(self.database.family(Family::Data), &options);
        set.map_err(|error| EngineError(error.into_string()))
    }
}

impl DamagedValues {
    /// Checks the blob files up to a number, as far as a round would read them.
    fn find(database: &Database, layout: &Layout, through: u64) -> Result<Self, Obstacle> {
        let mut found = Self::default();
        let fences = database.fences();
        for (name, fence) in &fences {
            if let FileName::Blob(number) = name {
                // Until its dependents are known, the file would hold back every round's files.
                fence.needed.as_ref().ok_or(Obstacle::DamagedBlob)?;
                found.0.push((*number, fence.clone()));
            }
        }

        let rewritten = layout.intact_tables().filter(|table| !found.may_be_in(table));
        let oldest = rewritten.filter_map(|table| table.oldest_blob).min().unwrap_or(u64::MAX);
        let is_read = |file: &LiveFile| (oldest..=through).contains(&file.name.number());
        for file in live_blobs(database).into_iter().filter(is_read) {
            if database.is_stopping() {
                return Err(Obstacle::Stopping);
            }
            if blob_gc::is_intact(database, &file)? {
                continue;
            }

            if !fences.contains_key(&file.name) && !database.blob_dependents(&file)?.is_empty() {
                database.record_damaged_file(file.name);
                return Err(Obstacle::DamagedBlob);
            }
            let referrers = database.blob_referrers(&file)?;
            found.0.push((file.name.number(), Fence::needed_by(&referrers)));
        }
        Ok(found)
    }

    fn may_be_in(&self, table: &LiveFile) -> bool {
        self.0.iter().any(|(number, fence)| {
            refers_through(table, *number) && fence.is_needed_in(&table.first_key, &table.last_key)
        })
    }
}

/// Returns whether a table file refers to a blob file up to a number.
fn refers_through(table: &LiveFile, number: u64) -> bool {
    table.oldest_blob.is_some_and(|oldest| oldest <= number)
}

/// Oldest first.
fn live_blobs(database: &Database) -> Vec<LiveFile> {
    let mut files = database.live_files();
    files.retain(|file| matches!(file.name, FileName::Blob(_)));
    files
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::support::{Fixture, record, varied_bytes};

    #[test]
    fn a_blob_file_that_is_flushed_during_a_round_is_left_for_the_next_round() {
        const PACE: Option<u64> = Some(64 << 10);

        let mut fixture = Fixture::at_newest_level();
        let database = fixture.database.clone();
        let paused = [("disable_auto_compactions", "true")];
        database.inner.db.set_options_cf(database.family(Family::Data), &paused).unwrap();

        fixture.put(1, b"before", record(1, &varied_bytes(0, 8 << 10)));
        // The rate limiter may have granted 8 MiB already. Merging the rest takes a minute at the pace.
        for number in 0..6000_u64 {
            fixture.put(1, &number.to_be_bytes(), record(1, &varied_bytes(2 * number, 2000)));
        }
        fixture.flush();

        let mut collector = FencedCollector::default();
        let space = Space { available: 1 << 30, headroom: 1 << 30, is_short: false };
        database.pace_reclaiming(PACE);
        std::thread::scope(|scope| {
            let round = scope.spawn(|| collector.round(&database, u64::MAX, u64::MAX, space));
            while database.pace_reclaiming(PACE) == 0 && !round.is_finished() {
                std::thread::yield_now();
            }

            fixture.put(1, b"during", record(1, &varied_bytes(2, 8 << 10)));
            database.flush(&[Family::Data]);
            assert!(!round.is_finished(), "the flush came too late");
            database.pace_reclaiming(None);
            assert!(round.join().unwrap().unwrap() > 0);
        });

        let stored: u64 = live_blobs(&database).iter().map(|file| file.bytes).sum();
        assert_eq!(collector.bytes(&database).total, stored);
    }
}
