//! Compacts a column family around its damaged files, while RocksDB's own compactions are paused.
//!
//! A damaged table file stays in the store with its number and its bytes, so its rows fail as before,
//! and are readable again if the error passes. [`layout`] chooses compactions that do not read it. All
//! state is in the manifest, and any release can open the result (ADR 51).

mod blobs;
mod held;
mod layout;

use std::time::{Duration, Instant};

use parking_lot::RwLockWriteGuard;

use crate::database::Database;
use crate::internals::{EngineError, LiveFile};
use crate::keys::{Family, KeyRange};
use crate::options::{COMPACTION_BYTES_MAX, FILE_BYTES};
use layout::{LAST_LEVEL, Layout, Step};

pub(super) use blobs::FencedCollector;
pub(super) use held::HeldRows;

/// As in RocksDB's options.
const LEVEL0_FILES_MAX: usize = 4;
/// [`Fenced::maintain`] starts no compaction after this time, so that repairs get their turn.
const CALL_MAX: Duration = Duration::from_secs(1);

/// The exclusive right to compact a column family. All methods block until they are done.
pub(super) struct Fenced<'a> {
    database: &'a Database,
    family: Family,
    _running: RwLockWriteGuard<'a, ()>,
}

impl<'a> Fenced<'a> {
    pub fn lock(database: &'a Database, family: Family) -> Self {
        let _running = database.inner.compactions.running[family as usize].write();
        Self { database, family, _running }
    }

    /// Keeps level 0 short, and each other level a fraction of the next one.
    pub fn maintain(&self) -> Result<(), EngineError> {
        let started = Instant::now();
        self.drain_level0(LEVEL0_FILES_MAX)?;
        while started.elapsed() < CALL_MAX
            && let Some(step) = self.layout().balance()
        {
            self.run(&step)?;
        }
        Ok(())
    }

    /// Reclaims the garbage in a range, except what the damaged files hold back.
    pub fn compact(&self, range: &KeyRange) -> Result<(), EngineError> {
        self.database.flush(&[self.family]);
        let newest = self.layout().newest_table();
        self.merge_levels(range)?;

        // These files may have versions that were kept for a read point.
        let is_old = |tables: &[LiveFile]| tables.iter().all(|it| it.name.number() <= newest);
        for level in 1..=LAST_LEVEL {
            self.for_each(range, |layout, rest| layout.rewrite(level, rest, is_old))?;
        }
        Ok(())
    }

    /// Brings the versions of each key in a range together.
    fn merge_levels(&self, range: &KeyRange) -> Result<(), EngineError> {
        self.drain_level0(1)?;
        self.lower_all(range)?;
        if self.for_each(range, Layout::lift)? {
            self.lower_all(range)?;
        }
        Ok(())
    }

    fn lower_all(&self, range: &KeyRange) -> Result<(), EngineError> {
        for level in 1..LAST_LEVEL {
            self.for_each(range, |layout, rest| layout.lower(level, rest))?;
        }
        Ok(())
    }

    /// Runs the steps that `plan` finds in a range, in key order. Returns whether there were any.
    fn for_each(
        &self,
        range: &KeyRange,
        plan: impl Fn(&Layout, &KeyRange) -> Option<Step>,
    ) -> Result<bool, EngineError> {
        let mut rest = range.clone();
        let mut has_run = false;
        while rest.from < rest.to
            && let Some(step) = plan(&self.layout(), &rest)
        {
            self.run(&step)?;
            has_run = true;
            if let Some(next_key) = step.next_key {
                rest.from = next_key;
                self.drain_level0(LEVEL0_FILES_MAX)?;
            }
        }
        Ok(has_run)
    }

    /// If level 0 has this many files, removes them from it. Later flushes wait for the next call.
    fn drain_level0(&self, files_min: usize) -> Result<(), EngineError> {
        let mut layout = self.layout();
        if layout.level0().len() < files_min {
            return Ok(());
        }

        let newest = layout.newest_table();
        while layout.level0().iter().any(|table| table.name.number() <= newest)
            && let Some(step) = layout.drain_level0()
        {
            self.run(&step)?;
            layout = self.layout();
        }
        Ok(())
    }

    fn layout(&self) -> Layout {
        let mut files = self.database.live_files();
        files.retain(|file| file.family == self.family);
        // A step needs free space for its output.
        let is_short = self.database.is_short_of_space();
        let step_bytes_max = if is_short { FILE_BYTES } else { COMPACTION_BYTES_MAX };
        Layout::new(files, self.database.fences(), step_bytes_max)
    }

    fn run(&self, step: &Step) -> Result<(), EngineError> {
        if self.database.is_stopping() {
            return Err(EngineError("the node is stopping".to_owned()));
        }
        match step.is_move {
            true => self.database.move_tables(self.family, &step.tables, step.level),
            false => self.database.merge_tables(self.family, &step.tables, step.level),
        }
    }
}
