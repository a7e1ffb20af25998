//! Decides which compaction is due, and runs it.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kvcore::flow::Pressure;
use kvcore::message::FreeSpace;
use placement::PartitionId;
use retry::Backoff;

use super::blob_gc::{self, Tolerance};
use super::conditions::{Load, LoadMeter};
use super::deletions::{
    Allowance, COMPACT_INTERVAL, Deletions, FLUSH_INTERVAL, Pattern, SKIPPED_TOMBSTONES_MAX,
    TOMBSTONES_MIN,
};
use super::fenced::{Fenced, FencedCollector};
use super::survey::Survey;
use super::{Obstacle, SLICE_BYTES_MIN, slice_bytes};
use crate::database::Database;
use crate::guard::DiskGuard;
use crate::inspect;
use crate::keys::{self, Family, KeyRange};
use crate::options::{BASE_LEVEL_BYTES, COMPACTION_BYTES_MAX};
use crate::stats::FLUSH_BYTES_MIN;

/// In a store smaller than this, a few deletions do not trigger a compaction.
const STORE_BYTES_MIN: u64 = 4 << 20;
/// The cost of the flushes and syncs around a compaction, expressed in bytes.
const OVERHEAD_BYTES: u64 = 16 << 20;
/// How often a compaction that was too expensive is reconsidered.
const RECONSIDER_INTERVAL: Duration = Duration::from_secs(5);
/// Backoff after garbage collection hits an obstacle.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(3600));

/// Runs the compactions that RocksDB does not start automatically. Needs a dedicated thread.
#[derive(Debug)]
pub struct Compactor {
    database: Database,
    disk: Arc<DiskGuard>,
    allowance: Allowance,
    deletions_not_before: Instant,
    meter: LoadMeter,
    survey: Survey,
    /// RocksDB's super version number when the blobs were last measured.
    measured_super_version: u64,
    have_files_changed: bool,
    /// Whether files have changed since the node was last quiet.
    may_have_obsolete_files: bool,
    /// Blob files up to this number are rewritten regardless of their known garbage.
    rewrite_through: Option<u64>,
    /// Collects blob garbage while `data` is fenced.
    fenced_blobs: FencedCollector,
    blobs_not_before: Instant,
    backoff: Backoff,
}

impl Compactor {
    #[must_use]
    pub fn new(database: Database, disk: Arc<DiskGuard>) -> Self {
        let now = Instant::now();
        Self {
            database,
            disk,
            allowance: Allowance::new(now),
            deletions_not_before: now,
            meter: LoadMeter::new(now),
            survey: Survey::new(now),
            measured_super_version: 0,
            have_files_changed: true,
            may_have_obsolete_files: false,
            rewrite_through: None,
            fenced_blobs: FencedCollector::default(),
            blobs_not_before: now,
            backoff: BACKOFF,
        }
    }

    /// Runs the work that is due at `now`, which may take a long time. Call it a few times a
    /// second. Returns the partitions whose replicas were found to be corrupt, with the errors.
    pub fn step(&mut self, now: Instant) -> Vec<(PartitionId, String)> {
        self.measure(now);
        self.maintain_fenced_families();
        let is_requested = self.database.compaction_work().requested.running;
        let outcome = if is_requested { self.run_requested() } else { self.run_due(now) };
        if outcome.is_err() {
            self.database.inner.compactions.is_collecting.store(false, Ordering::Relaxed);
        }
        self.database.remove_damaged_files()
    }

    fn measure(&mut self, now: Instant) {
        let super_version =
            self.database.property(Family::Data, "rocksdb.current-super-version-number");
        let are_ages_outdated = &self.database.inner.damage.are_ages_outdated;
        if std::mem::replace(&mut self.measured_super_version, super_version) != super_version {
            self.database.measure_blobs();
            self.have_files_changed = true;
            self.may_have_obsolete_files = true;
            are_ages_outdated.store(true, Ordering::Relaxed);
        }
        if let Err(error) = self.database.track_ages(now) {
            tracing::debug!(%error, "cannot record the ages of the files");
        }
        if self.meter.update(&self.database, now) {
            if self.meter.load() != Load::Busy && std::mem::take(&mut self.may_have_obsolete_files)
            {
                self.database.delete_obsolete_files();
            }
            if (std::mem::take(&mut self.have_files_changed)
                || self.disk.free_space() != FreeSpace::Enough)
                && let Err(error) = self.database.discard_incomplete_blob_files()
            {
                tracing::debug!(%error, "cannot delete incomplete blob files");
            }
        }
    }

    /// Takes the place of RocksDB's own compactions where they are paused.
    fn maintain_fenced_families(&self) {
        for family in Family::ALL {
            if self.database.is_fenced(family)
                && self.check_obstacles().is_ok()
                && let Err(error) = Fenced::lock(&self.database, family).maintain()
            {
                tracing::debug!(%family, %error, "cannot compact around a damaged file");
            }
        }
    }

    fn run_due(&mut self, now: Instant) -> Result<(), Obstacle> {
        self.compact_deletions(now)?;
        self.flush_tombstones(now)?;
        self.compact_surveyed_garbage(now)?;
        if now < self.blobs_not_before {
            return Ok(());
        }
        let collected = self.collect_garbage();
        if let Err(obstacle) = &collected {
            tracing::warn!("cannot reclaim the space in blob files: {obstacle}");
            self.blobs_not_before = now + self.backoff.next_delay();
        }
        let cannot_wait =
            self.database.is_short_of_space() && matches!(collected, Err(Obstacle::InUse));
        if collected.is_ok() || cannot_wait {
            self.backoff.reset();
        }
        collected
    }

    fn compact_surveyed_garbage(&mut self, now: Instant) -> Result<(), Obstacle> {
        if self.check_obstacles().is_err() {
            return Ok(());
        }
        let load = self.meter.load();
        let space = self.database.check_space(&self.disk)?;
        let Some(finding) = self.survey.step(&self.database, load, space, now) else {
            return Ok(());
        };
        let on_disk = self.database.table_bytes(Family::Data, &finding.range);
        let needed = finding.live_table_bytes.min(on_disk).min(COMPACTION_BYTES_MAX);
        if space.available < needed {
            self.survey.postpone(needed);
            return Ok(());
        }
        if load == Load::Idle {
            // This also frees the WAL.
            self.flush(&Family::ALL);
        }
        self.database.compact(Family::Data, &finding.range, None);
        self.database.measure_blobs();
        Ok(())
    }

    fn compact_deletions(&mut self, now: Instant) -> Result<(), Obstacle> {
        let is_short = self.disk.free_space() != FreeSpace::Enough;
        let deletions = {
            let uncompacted = &mut self.database.compaction_work().uncompacted;
            let is_due = match is_short {
                true => uncompacted.review(FLUSH_INTERVAL, now).is_some(),
                false => {
                    uncompacted.review(COMPACT_INTERVAL, now) == Some(Pattern::Burst)
                        && now >= self.deletions_not_before
                }
            };
            if !is_due {
                return Ok(());
            }
            uncompacted.clone()
        };

        self.check_obstacles()?;
        if !is_short && !self.is_worth_compacting(&deletions, now) {
            self.deletions_not_before = now + RECONSIDER_INTERVAL;
            return Ok(());
        }

        let deletions = std::mem::take(&mut self.database.compaction_work().uncompacted);
        let outcome = self.compact_partitions(&deletions.partitions, |_| {});
        if outcome.is_err() {
            let mut work = self.database.compaction_work();
            work.uncompacted.record(deletions.count, now);
            work.uncompacted.partitions.extend(deletions.partitions);
        }
        outcome
    }

    /// Flushes tombstones that slow listings down, or that the allowance can pay for. RocksDB then
    /// compacts the file, which spans all partitions, with the whole base level.
    fn flush_tombstones(&mut self, now: Instant) -> Result<(), Obstacle> {
        let (pattern, deletions) = {
            let unflushed = &mut self.database.compaction_work().unflushed;
            match unflushed.review(FLUSH_INTERVAL, now) {
                Some(pattern) if unflushed.count >= TOMBSTONES_MIN => (pattern, unflushed.clone()),
                Some(_) | None => return Ok(()),
            }
        };

        self.check_obstacles()?;
        let skipped = self.database.inner.compactions.skipped_tombstones.load(Ordering::Relaxed);
        let rewritten = self.database.all_table_bytes(Family::Data).min(BASE_LEVEL_BYTES);
        let freed = self.freed_bytes(&deletions);
        if skipped >= SKIPPED_TOMBSTONES_MAX
            || (pattern == Pattern::Burst && self.allowance.take(rewritten, freed, now))
        {
            self.flush(&[Family::Data]);
        }
        Ok(())
    }

    fn stored_bytes(&self) -> u64 {
        let database = &self.database;
        let tables = database.all_table_bytes(Family::Data);
        tables + database.blob_bytes().live() + database.memtable_bytes(Family::Data)
    }

    fn freed_bytes(&self, deletions: &Deletions) -> u64 {
        let rows = self.database.property(Family::Data, "rocksdb.estimate-num-keys");
        deletions.freed_bytes(self.stored_bytes() / (rows + deletions.count).max(1))
    }

    fn is_worth_compacting(&mut self, deletions: &Deletions, now: Instant) -> bool {
        let database = &self.database;
        if database.pressure().if_significant() != Pressure::default() {
            return false;
        }
        let tables = database.all_table_bytes(Family::Data);
        if self.stored_bytes() < STORE_BYTES_MIN && deletions.count < TOMBSTONES_MIN {
            return false;
        }
        let freed = self.freed_bytes(deletions);
        let affected: u64 = deletions.partitions.iter().map(|it| self.bytes_of(*it)).sum();
        let rewritten = (affected + BASE_LEVEL_BYTES).min(tables)
            + database.all_table_bytes(Family::Log)
            + OVERHEAD_BYTES;
        // The survey finds the rare single value that is large enough to matter.
        if deletions.count == 1 && rewritten > SLICE_BYTES_MIN {
            return false;
        }
        self.allowance.take(rewritten, freed, now)
    }

    /// Compacts the partitions and the Raft logs, which hold the same values a second time. Calls
    /// `report` with the table file bytes of each finished slice.
    fn compact_partitions(
        &self,
        partitions: &BTreeSet<PartitionId>,
        report: impl Fn(u64),
    ) -> Result<(), Obstacle> {
        self.check_obstacles()?;
        self.flush(&Family::ALL);
        let data = self.slices(partitions).into_iter().map(|it| (Family::Data, it));
        let others = [Family::Log, Family::Meta]
            .map(|family| (family, (keys::everything(), self.database.all_table_bytes(family))));
        // Compact the logs first: they are mostly garbage, so this frees space for the rest.
        for (family, (range, bytes)) in others.into_iter().chain(data) {
            self.check_obstacles()?;
            self.database.compact(family, &range, None);
            self.database.measure_blobs();
            report(bytes);
        }
        Ok(())
    }

    /// Returns ranges that cover the partitions, with their table file bytes. A range may span
    /// other partitions if they are small.
    fn slices(&self, partitions: &BTreeSet<PartitionId>) -> Vec<(KeyRange, u64)> {
        let bytes_max = match self.disk.free_space() {
            FreeSpace::Enough => slice_bytes(&self.database),
            // A slice's output must fit on disk alongside its input.
            FreeSpace::Low | FreeSpace::Full => self.disk.reserve() / 4,
        };
        let mut slices: Vec<(KeyRange, u64)> = Vec::new();
        for &partition in partitions {
            let own = keys::partitions_range(partition, partition);
            let bytes = self.bytes_of(partition);
            if let Some((slice, total)) = slices.last_mut() {
                let gap = KeyRange { from: slice.to.clone(), to: own.from.clone() };
                let gap = self.database.table_bytes(Family::Data, &gap);
                if gap <= SLICE_BYTES_MIN && *total + gap + bytes <= bytes_max {
                    slice.to = own.to;
                    *total += gap + bytes;
                    continue;
                }
            }
            slices.push((own, bytes));
        }
        slices
    }

    fn collect_garbage(&mut self) -> Result<(), Obstacle> {
        let database = &self.database;
        let is_fenced = database.is_fenced(Family::Data);
        if !is_fenced {
            self.fenced_blobs = FencedCollector::default();
        }

        // RocksDB deletes a file with unrecorded garbage only after all older files, and a damaged file
        // keeps some of those.
        let requested = database.compaction_work().rewrite_through.take_if(|_| !is_fenced);
        if let Some(through) = requested {
            let existing = database.blob_files()?.last().map(|file| file.number.min(through));
            self.rewrite_through = self.rewrite_through.max(existing);
        }
        if let Some(through) = self.rewrite_through.filter(|_| !is_fenced) {
            if self.blob_round(through, u64::MAX)? == 0 {
                self.rewrite_through = None;
            }
            return Ok(());
        }

        let blobs =
            if is_fenced { self.fenced_blobs.bytes(database) } else { database.blob_bytes() };
        let space = database.check_space(&self.disk)?;
        let (tolerance, bytes_max) = match self.meter.load() == Load::Busy && space.headroom > 0 {
            // The values in the newer half have had little time to be overwritten.
            true => (Tolerance::Busy { headroom: space.headroom }, blobs.total / 2),
            false => (Tolerance::Tight, u64::MAX),
        };

        let is_collecting = &database.inner.compactions.is_collecting;
        let is_due = blobs.garbage > 0 && {
            let tables = database.all_table_bytes(Family::Data);
            blob_gc::is_due(blobs, tables, tolerance, is_collecting.load(Ordering::Relaxed))
        };
        is_collecting.store(is_due, Ordering::Relaxed);

        if !is_due {
            return Ok(());
        }

        if is_fenced {
            self.check_obstacles()?;
            self.fenced_blobs.round(database, u64::MAX, bytes_max, space)?;
        } else {
            self.blob_round(u64::MAX, bytes_max)?;
        }
        self.survey.reset_after_compaction(&self.database);
        Ok(())
    }

    /// Runs a round of garbage collection, and waits until its input files are deleted.
    fn blob_round(&self, through: u64, bytes_max: u64) -> Result<u64, Obstacle> {
        /// A round skips table files that a concurrent compaction writes, so they keep their blob
        /// references.
        const ATTEMPTS: usize = 3;
        for attempt in 0..ATTEMPTS {
            self.check_obstacles()?;
            self.check_damage(&[Family::Data])?;
            self.database.discard_incomplete_blob_files()?;
            let Some(oldest) = self.database.blob_files()?.into_iter().next() else { return Ok(0) };
            let space = self.database.check_space(&self.disk)?;
            let bytes = blob_gc::round(&self.database, through, bytes_max, space, attempt > 0)?;
            // If table files still reference the oldest blob file, waiting for readers would not
            // help.
            let is_obsolete = !inspect::blob_garbage(&self.database).contains_key(&oldest.number);
            if bytes == 0 || (is_obsolete && self.wait_until_deleted(&oldest.path)?) {
                return Ok(bytes);
            }
        }
        Err(Obstacle::InUse)
    }

    /// Waits for a blob file to be deleted. Returns `false` if it remains although no reader of an
    /// older state is left.
    fn wait_until_deleted(&self, file: &Path) -> Result<bool, Obstacle> {
        /// An iterator pins the files that it may read. Most iterators end far sooner than this.
        const READERS_TIMEOUT: Duration = Duration::from_secs(60);
        /// Time for RocksDB's background thread to delete a file.
        const DELETION_DELAY: Duration = Duration::from_secs(1);
        const POLL: Duration = Duration::from_millis(100);
        let readers = &self.database.inner.readers;
        let started = Instant::now();
        let mark = readers.mark();
        while file.exists() {
            self.check_obstacles()?;
            self.check_damage(&[Family::Data])?;
            self.database.discard_incomplete_blob_files()?;
            if started.elapsed() > DELETION_DELAY && !readers.any_before(mark) {
                self.database.delete_obsolete_files();
                return Ok(!file.exists());
            }
            if started.elapsed() > READERS_TIMEOUT {
                return Err(Obstacle::InUse);
            }
            std::thread::sleep(POLL);
        }
        Ok(true)
    }

    fn run_requested(&mut self) -> Result<(), Obstacle> {
        let outcome = self.compact_everything();
        let after = self.disk_bytes();
        let mut work = self.database.compaction_work();
        let progress = &mut work.requested;
        progress.running = false;
        progress.disk_bytes_after = after;
        match &outcome {
            Ok(()) => progress.bytes_done = progress.bytes_total,
            Err(obstacle) => progress.error = Some(obstacle.to_string()),
        }
        let before = progress.disk_bytes_before;
        drop(work);
        match &outcome {
            Ok(()) => tracing::info!(before, after, "the requested compaction has finished"),
            Err(obstacle) => tracing::warn!("the requested compaction failed: {obstacle}"),
        }
        outcome
    }

    fn compact_everything(&self) -> Result<(), Obstacle> {
        let database = &self.database;
        let before = self.disk_bytes();
        database.compaction_work().requested.disk_bytes_before = before;
        self.check_obstacles()?;
        self.flush(&Family::ALL);
        let blobs = database.blob_files()?;
        let tables: u64 = Family::ALL.into_iter().map(|it| database.all_table_bytes(it)).sum();
        let total = tables + blobs.iter().map(|file| file.bytes).sum::<u64>();
        database.compaction_work().requested.bytes_total = total;
        let report = |bytes: u64| {
            let progress = &mut database.compaction_work().requested;
            progress.bytes_done = (progress.bytes_done + bytes).min(total);
        };
        self.compact_partitions(&self.all_partitions(), report)?;
        let through = blobs.last().map_or(0, |file| file.number);
        let mut fenced_blobs = FencedCollector::default();
        let mut round = || match database.is_fenced(Family::Data) {
            true => {
                let space = database.check_space(&self.disk)?;
                fenced_blobs.round(database, through, u64::MAX, space)
            }
            false => self.blob_round(through, u64::MAX),
        };
        while let bytes @ 1.. = round()? {
            report(bytes);
        }
        self.check_obstacles()?;
        self.check_damage(&Family::ALL)
    }

    /// Returns the partitions with a local replica. The data of other partitions is compacted when
    /// it is swept.
    fn all_partitions(&self) -> BTreeSet<PartitionId> {
        self.database.generations().into_iter().map(|(it, _)| it).collect()
    }

    fn bytes_of(&self, partition: PartitionId) -> u64 {
        self.database.table_bytes(Family::Data, &keys::partitions_range(partition, partition))
    }

    fn flush(&self, families: &[Family]) {
        self.database.compaction_work().unflushed = Deletions::default();
        self.database.inner.compactions.skipped_tombstones.store(0, Ordering::Relaxed);
        self.database.flush(families);
    }

    fn check_obstacles(&self) -> Result<(), Obstacle> {
        if self.database.is_stopping() {
            Err(Obstacle::Stopping)
        } else if self.disk.space()?.available < FLUSH_BYTES_MIN {
            Err(Obstacle::NoSpace)
        } else {
            Ok(())
        }
    }

    /// Fails if a damaged file keeps one of these column families from being compacted completely.
    fn check_damage(&self, families: &[Family]) -> Result<(), Obstacle> {
        if !families.iter().any(|family| self.database.is_fenced(*family)) {
            Ok(())
        } else if self.database.has_damage() {
            Err(Obstacle::DamagedTable)
        } else {
            Err(Obstacle::DamagedBlob)
        }
    }

    /// Returns the size of the store's files, excluding those pending deletion.
    fn disk_bytes(&self) -> u64 {
        let entries = fs::read_dir(self.database.inner.directory.store()).into_iter().flatten();
        let kept = entries.flatten().filter(|entry| !crate::trash::is_trash(&entry.path()));
        kept.filter_map(|entry| entry.metadata().ok()).map(|metadata| metadata.len()).sum()
    }
}
