//! Tracks damaged table and blob files until they are gone.
//!
//! RocksDB rejects all writes after a compaction hits damage. So a column family with a damaged file is
//! *fenced*: RocksDB starts no compactions in it, and the node compacts around the file. [`removal`] finds
//! the generations that need the file, and removes it once snapshots have replaced them.

mod ages;
mod blob;
mod classify;
mod fence;
mod list;
mod log;
mod readable;
mod removal;
mod rewrite;
mod rewrite_record;
mod row_reader;
mod verify;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use kvcore::Generation;
use parking_lot::Mutex;
use placement::PartitionId;

use crate::database::Database;
use crate::held_paths::with_real_paths;
use crate::internals::FileName;
use crate::keys::Family;
use crate::read_point::Mark;

pub(crate) use ages::Ages;
pub(crate) use classify::{Cause, is_damage, is_inconclusive, is_io_damage, unless_damaged};
pub(crate) use fence::Fence;
pub(crate) use list::{damaged_file_in, persist_for_next_start};
pub use log::DamagedLog;
pub use readable::ReadRowsError;
pub(crate) use rewrite::PendingRewrites;
pub(crate) use row_reader::RowReader;
pub(crate) use verify::drop_cached_pages;

/// The most findings that wait to be reported.
const FINDINGS_MAX: usize = 16;
/// How long older read points may keep a damaged file that no replica needs.
const READERS_TIMEOUT: Duration = Duration::from_secs(10);

/// One installation of a partition.
pub(crate) type GenerationId = (PartitionId, Generation);

/// What the store knows about damage.
#[derive(Debug, Default)]
pub(crate) struct DamageState {
    files: Mutex<BTreeMap<FileName, DamagedFile>>,
    /// The column families of the files. A file that is missing here may be in any.
    families: Mutex<BTreeMap<FileName, Family>>,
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
    rewrite_recorder: Mutex<Option<rewrite_record::RewriteRecorder>>,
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
    /// The file waits for its dependents to be replaced.
    Needed {
        /// The dependents that have been reported as unreadable.
        reported: BTreeSet<GenerationId>,
        /// Read points from before this mark also need the file's rows of other generations.
        assessed: Mark,
    },
    /// Only read points from before this mark still need the file.
    Unused { mark: Mark, since: Instant },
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

    /// Returns whether a damaged table file is recorded.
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

    /// Returns whether a read failed on a damaged file that no replica needs, and that is about to be
    /// removed. Scans of a replica's new generation can fail until then.
    #[must_use]
    pub fn is_damage_obsolete(&self, message: &str) -> bool {
        let Some((name, _)) = damaged_file_in(message) else { return false };
        let files = self.inner.damage.files.lock();
        files.get(&name).is_some_and(|file| matches!(file.stage, Stage::Unused { .. }))
    }

    /// Returns whether some read point [delays a repair](crate::ReadPoint::delays_repair).
    #[must_use]
    pub fn is_repair_delayed(&self) -> bool {
        self.overdue_readers().is_some()
    }

    /// Returns a mark before which read points have kept a damaged file for too long.
    pub(crate) fn overdue_readers(&self) -> Option<Mark> {
        let overdue = |file: &DamagedFile| match file.stage {
            Stage::Unused { mark, since } => (since.elapsed() >= READERS_TIMEOUT).then_some(mark),
            Stage::Recorded | Stage::Needed { .. } | Stage::Log | Stage::Irreplaceable { .. } => {
                None
            }
        };
        self.inner.damage.files.lock().values().filter_map(overdue).max()
    }

    /// Returns the damage that was found since the last call, for an alarm.
    #[must_use]
    pub fn take_findings(&self) -> Vec<String> {
        std::mem::take(&mut self.inner.damage.findings.lock())
    }

    pub(crate) fn report_finding(&self, finding: String) {
        let finding = with_real_paths(&finding);
        let mut findings = self.inner.damage.findings.lock();
        if findings.len() < FINDINGS_MAX && !findings.contains(&finding) {
            findings.push(finding);
        }
    }

    /// Pauses or resumes RocksDB's compactions, and stores the list for the next start.
    pub(crate) fn publish_damage(&self) {
        let _guard = self.inner.damage.publishing.lock();
        self.locate_damaged_files();
        for family in Family::ALL {
            let is_paused = if self.is_fenced(family) { "true" } else { "false" };
            let options = [("disable_auto_compactions", is_paused)];
            if let Err(error) = self.inner.db.set_options_cf(self.family(family), &options) {
                tracing::warn!(%family, %error, "cannot pause or resume compactions");
            }
        }

        let files = self.inner.damage.files.lock().clone();
        let list = files.into_iter().map(|(name, file)| (name, file.dependents)).collect();
        if let Err(error) = list::save(self.path(), &list) {
            tracing::warn!(%error, "cannot store the list of damaged files");
        }
    }
}
