//! Finds the generations that need a damaged file, and removes the file once none does.
//!
//! A generation needs a table file only if some of its rows there are unreadable. The rows of the
//! other generations are [written again](super::rewrite), so one bad block in a level 0 file does not
//! cost a snapshot of every partition. A generation that is installed after the damage was recorded
//! lies above a range deletion of its own, and never needs the file.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use placement::PartitionId;

use super::verify::FileFault;
use super::{Cause, DamagedFile, GenerationId, Stage, is_damage};
use crate::database::Database;
use crate::error::{StorageError, chain};
use crate::internals::{EngineError, FileName, LiveFile, TableItem};
use crate::keys::{self, Family, KeyRange};

const REREAD_INTERVAL: Duration = Duration::from_secs(5);

/// What a table file has in a range.
struct Contents {
    keys: Vec<Vec<u8>>,
    /// The range deletions that overlap the range.
    deleted: Vec<KeyRange>,
}

impl Database {
    /// Advances the removal of each damaged file, which may take long. Returns the partitions that
    /// have turned out to need a snapshot, with the reasons.
    pub(crate) fn remove_damaged_files(&self) -> Vec<(PartitionId, String)> {
        let damaged = self.inner.damage.files.lock().clone();
        if damaged.is_empty() {
            return Vec::new();
        }

        let live: BTreeMap<_, _> = self.live_files().into_iter().map(|it| (it.name, it)).collect();
        let mut unreadable = Vec::new();
        for (name, before) in damaged {
            let after = match live.get(&name) {
                Some(file) => self.advance(file, before.clone(), &mut unreadable),
                None => Ok(None),
            };
            match after {
                Ok(Some(after)) => {
                    let has_changed = before.stage == Stage::Recorded;
                    self.inner.damage.files.lock().insert(name, after);
                    if has_changed {
                        self.publish_damage();
                    }
                }
                Ok(None) => {
                    self.inner.damage.files.lock().remove(&name);
                    self.publish_damage();
                }
                Err(error) => tracing::debug!(%name, %error, "cannot remove a damaged file yet"),
            }
        }
        unreadable
    }

    /// Takes a file's next step. Returns `None` once the file needs no more attention.
    fn advance(
        &self,
        file: &LiveFile,
        damaged: DamagedFile,
        unreadable: &mut Vec<(PartitionId, String)>,
    ) -> Result<Option<DamagedFile>, EngineError> {
        let DamagedFile { dependents, stage } = damaged;
        match stage {
            Stage::Recorded => match self.assess(file, dependents)? {
                Some(assessed) => self.advance(file, assessed, unreadable),
                None => Ok(None),
            },
            Stage::Needed { mut reported, assessed } => {
                let in_use = self.generations_in_use().map_err(engine_error)?;
                let needing: BTreeSet<_> =
                    dependents.iter().flatten().filter(|it| in_use.contains(it)).copied().collect();
                for current in self.generations() {
                    if needing.contains(&current) && reported.insert(current) {
                        unreadable.push((current.0, format!("the file {} is damaged", file.name)));
                    }
                }

                let stage = match needing.is_empty() {
                    true => {
                        // The replacements must not be lost when the file already is.
                        self.sync_or_exit();
                        Stage::Unused { mark: self.inner.readers.mark(), since: Instant::now() }
                    }
                    false => Stage::Needed { reported, assessed },
                };
                Ok(Some(DamagedFile { dependents, stage }))
            }
            Stage::Unused { mark, .. } if !self.inner.readers.any_before(mark) => {
                self.remove(file)?;
                Ok(None)
            }
            Stage::Irreplaceable { read_at, .. } if read_at.elapsed() >= REREAD_INTERVAL => {
                Ok(self.find_fault(file)?.map(|_| irreplaceable(true)))
            }
            Stage::Unused { .. } | Stage::Log | Stage::Irreplaceable { .. } => {
                Ok(Some(DamagedFile { dependents, stage }))
            }
        }
    }

    /// Reads a file, and finds the generations that need it. After a restart, only the `earlier`
    /// dependents can.
    fn assess(
        &self,
        file: &LiveFile,
        earlier: Option<BTreeSet<GenerationId>>,
    ) -> Result<Option<DamagedFile>, EngineError> {
        let fault = self.find_fault(file)?;
        let cause = fault.as_ref().map_or("a read has failed".to_owned(), ToString::to_string);
        self.report_finding(format!("the file {} is damaged: {cause}", file.name));
        if file.family == Family::Log {
            return Ok(fault.map(|_| DamagedFile { dependents: None, stage: Stage::Log }));
        }
        if file.family != Family::Data {
            return Ok(fault.map(|_| irreplaceable(Cause::of_message(&cause) != Cause::Media)));
        }

        let is_suspect = |it: &GenerationId| earlier.as_ref().is_none_or(|list| list.contains(it));
        let mut dependents = BTreeSet::new();
        match file.name {
            FileName::Blob(_) if fault.is_none() => return Ok(None),
            FileName::Blob(_) => dependents = self.blob_dependents(file)?,
            FileName::Table(_) => {
                let in_use = self.generations_in_use().map_err(engine_error)?;
                for generation in in_use.into_iter().filter(is_suspect) {
                    if !self.release(file, generation, fault.as_ref())? {
                        dependents.insert(generation);
                    }
                }
            }
        }

        self.store_rewrite_record().map_err(engine_error)?;
        // The list must not outlive the rows that were written again.
        self.sync_or_exit();
        let stage =
            Stage::Needed { reported: BTreeSet::new(), assessed: self.inner.readers.mark() };
        Ok(Some(DamagedFile { dependents: Some(dependents), stage }))
    }

    /// Makes a generation independent of a table file. Returns `false` if that needs a snapshot.
    fn release(
        &self,
        table: &LiveFile,
        (partition, generation): GenerationId,
        fault: Option<&FileFault>,
    ) -> Result<bool, EngineError> {
        let ranges = [generation, generation.system()].map(|it| keys::data_range(partition, it));
        let mut rows = Vec::new();
        for range in ranges.iter().filter(|range| table.overlaps(range)) {
            if matches!(fault, Some(FileFault::Checksum)) {
                // Any block may be the wrong one.
                return Ok(false);
            }
            let Some(Contents { keys, deleted }) = self.contents_in(table, range)? else {
                return Ok(false);
            };
            rows.extend(keys);

            // Any deletion other than a bucket's may hide an earlier replica's rows.
            for range in &deleted {
                if !self.repeat_bucket_deletion(range).map_err(engine_error)? {
                    return Ok(false);
                }
            }
        }
        if rows.is_empty() {
            return Ok(true);
        }

        match self.record_rewrite(partition, || self.rewrite_rows(&rows)) {
            Ok(()) => Ok(true),
            Err(error) if is_damage(&chain(&error)) => Ok(false),
            Err(error) => Err(engine_error(error)),
        }
    }

    /// Returns what a table file has in a range. Returns `None` if some of that is unreadable.
    fn contents_in(
        &self,
        table: &LiveFile,
        range: &KeyRange,
    ) -> Result<Option<Contents>, EngineError> {
        let mut found: Vec<Vec<u8>> = Vec::new();
        let mut deleted = Vec::new();
        let mut is_needed = false;
        let visited = self.files().visit_table(table, &range.from, &mut |item| {
            match item {
                TableItem::DeletedRange { from, to } => {
                    if from < &range.to[..] && to > &range.from[..] {
                        deleted.push(KeyRange { from: from.to_vec(), to: to.to_vec() });
                    }
                }
                TableItem::Unreadable { from, .. } => {
                    is_needed |= from < &range.to[..];
                    return ControlFlow::Break(());
                }
                TableItem::Key(key) if key >= &range.to[..] => return ControlFlow::Break(()),
                TableItem::Key(key) => found.push(key.to_vec()),
            }
            ControlFlow::Continue(())
        });
        found.dedup();

        match visited {
            Ok(()) => Ok((!is_needed).then_some(Contents { keys: found, deleted })),
            Err(error) if error.is_unreadable_table() => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn remove(&self, file: &LiveFile) -> Result<(), EngineError> {
        if let FileName::Blob(number) = file.name {
            self.rewrite_blobs_through(number);
            return Ok(());
        }

        // No snapshot may be installed while deleted generations are visible again.
        let incoming = self.incoming_lock();
        self.remove_table(file)?;
        self.mark_manifest(&incoming);
        if let Err(error) = self.delete_unused_generations(&incoming) {
            tracing::warn!(%error, "obsolete data stays on the disk until the next start");
        }
        drop(incoming);

        if self.has_blobs() {
            self.rewrite_blobs_later();
        }
        self.delete_obsolete_files();
        tracing::info!("removed the damaged file {}", file.name);
        Ok(())
    }
}

fn irreplaceable(is_confirmed: bool) -> DamagedFile {
    let stage = Stage::Irreplaceable { is_confirmed, read_at: Instant::now() };
    DamagedFile { dependents: None, stage }
}

fn engine_error(error: StorageError) -> EngineError {
    EngineError(chain(&error))
}
