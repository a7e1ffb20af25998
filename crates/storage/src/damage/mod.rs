//! Tracks damaged table and blob files until they are gone.
//!
//! RocksDB rejects all writes after a compaction hits damage, so compactions pause while a damaged
//! table file is in use. [`removal`] finds the generations that need such a file, and removes it once
//! snapshots have replaced them. Ordinary compactions do not read blob files.

mod ages;
mod blob;
mod classify;
mod list;
mod log;
mod readable;
mod removal;
mod rewrite;
mod row_reader;
mod verify;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use kvcore::Generation;
use parking_lot::Mutex;
use placement::PartitionId;

use crate::database::Database;
use crate::internals::FileName;
use crate::keys::Family;
use crate::read_point::Mark;

pub(crate) use ages::Ages;
pub(crate) use classify::{Cause, is_damage, is_inconclusive, is_io_damage, unless_damaged};
pub(crate) use list::{damaged_file_in, persist_for_next_start};
pub use log::DamagedLog;
pub use readable::ReadRowsError;
pub(crate) use rewrite::PendingRewrites;
pub(crate) use row_reader::RowReader;
pub(crate) use verify::drop_cached_pages;

/// The most findings that wait to be reported.
const FINDINGS_MAX: usize = 16;

/// One installation of a partition.
pub(crate) type GenerationId = (PartitionId, Generation);

/// What the store knows about damage.
#[derive(Debug, Default)]
pub(crate) struct DamageState {
    files: Mutex<BTreeMap<FileName, DamagedFile>>,
    /// Held while the list is written and compactions are switched, which may wait for the disk.
    publishing: Mutex<()>,
    findings: Mutex<Vec<String>>,
    /// The partitions whose last scrub has left a file unchecked, with the causes.
    unchecked: Mutex<BTreeMap<PartitionId, String>>,
    /// For each damaged file that a rebuild has checked, whether reads of it can return wrong rows.
    staleness: Mutex<BTreeMap<FileName, bool>>,
    /// Whether the files or a replica's generation have changed since the files' ages were recorded.
    pub are_ages_outdated: AtomicBool,
    sampler: Mutex<ages::AgeSampler>,
    pub rewrites: PendingRewrites,
}

#[derive(Clone, Debug, Default)]
struct DamagedFile {
    /// The generations that need the file. `None` until that is known.
    dependents: Option<BTreeSet<GenerationId>>,
    stage: Stage,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum Stage {
    /// This process has not read the file yet.
    #[default]
    Recorded,
    /// The file waits for its dependents to be replaced. These have been reported as unreadable.
    Needed { reported: BTreeSet<GenerationId> },
    /// Only read points from before this mark still need the file.
    Unused(Mark),
    /// The file has Raft logs, and waits for [`log`] to remove it.
    Log,
    /// The file has votes, which no other node can supply. It is read again and again,
    /// because a read error can pass. Only the second such error confirms the damage.
    Irreplaceable { is_confirmed: bool, read_at: Instant },
}

impl DamageState {
    pub fn load(directory: &Path) -> Self {
        let files = list::load(directory)
            .into_iter()
            .map(|(name, dependents)| (name, DamagedFile { dependents, stage: Stage::Recorded }));
        Self { files: Mutex::new(files.collect()), ..Self::default() }
    }

    /// Adds a file, and returns whether it is new.
    pub fn insert(&self, name: FileName) -> bool {
        let mut files = self.files.lock();
        let is_new = !files.contains_key(&name);
        files.entry(name).or_default();
        is_new
    }

    /// Returns the numbers of the damaged table files.
    pub fn tables(&self) -> Vec<u64> {
        let files = self.files.lock();
        let tables = files.keys().filter(|name| matches!(name, FileName::Table(_)));
        tables.map(|name| name.number()).collect()
    }
}

impl Database {
    /// Records the file that the error message of a failed read names, if the file is damaged.
    pub fn record_damage(&self, message: &str) {
        if let Some((name, _)) = damaged_file_in(message) {
            self.record_damaged_file(name);
        }
    }

    pub(crate) fn record_damaged_file(&self, name: FileName) {
        if self.inner.damage.insert(name) {
            self.publish_damage();
        }
    }

    /// Returns whether a damaged table file is recorded, in which case compactions are paused.
    pub(crate) fn has_damage(&self) -> bool {
        self.inner.damage.files.lock().keys().any(|name| matches!(name, FileName::Table(_)))
    }

    /// Returns the names of the damaged files that are still in use.
    #[must_use]
    pub fn damaged_files(&self) -> Vec<String> {
        self.inner.damage.files.lock().keys().map(FileName::to_string).collect()
    }

    /// Returns a damaged file with votes. Only replacing the node repairs that.
    #[must_use]
    pub fn irreplaceable_file(&self) -> Option<String> {
        let files = self.inner.damage.files.lock();
        let is_lost =
            |stage: &Stage| matches!(stage, Stage::Irreplaceable { is_confirmed: true, .. });
        let (name, _) = files.iter().find(|(_, file)| is_lost(&file.stage))?;
        Some(name.to_string())
    }

    /// Returns whether a read of a generation failed on a damaged file that holds none of its rows.
    /// A scan also reads the block that follows its range.
    #[must_use]
    pub fn is_damage_elsewhere(&self, message: &str, generation: GenerationId) -> bool {
        let Some((name, _)) = damaged_file_in(message) else { return false };
        let files = self.inner.damage.files.lock();
        let dependents = files.get(&name).and_then(|file| file.dependents.as_ref());
        dependents.is_some_and(|dependents| !dependents.contains(&generation))
    }

    /// Returns the damage that was found since the last call, for an alarm.
    #[must_use]
    pub fn take_findings(&self) -> Vec<String> {
        std::mem::take(&mut self.inner.damage.findings.lock())
    }

    pub(crate) fn report_finding(&self, finding: String) {
        let mut findings = self.inner.damage.findings.lock();
        if findings.len() < FINDINGS_MAX && !findings.contains(&finding) {
            findings.push(finding);
        }
    }

    /// Pauses or resumes compactions, and stores the list for the next start.
    pub(crate) fn publish_damage(&self) {
        let _guard = self.inner.damage.publishing.lock();
        let options =
            [("disable_auto_compactions", if self.has_damage() { "true" } else { "false" })];
        for family in Family::ALL {
            if let Err(error) = self.inner.db.set_options_cf(self.family(family), &options) {
                tracing::warn!(%family, %error, "cannot pause or resume compactions");
            }
        }

        let files = self.inner.damage.files.lock().clone();
        let list = files.into_iter().map(|(name, file)| (name, file.dependents)).collect();
        if let Err(error) = list::save(self.path(), &list, self.inner.directory.level()) {
            tracing::warn!(%error, "cannot store the list of damaged files");
        }
    }
}
