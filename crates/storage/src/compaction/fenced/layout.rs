//! Chooses compactions that read no damaged table file. Does no I/O.
//!
//! A damaged file separates the newer versions of its keys from the older ones:
//! - Level 0 is compacted into a level above all damaged files. A damaged file in level 0 is first moved
//!   down, after the older files.
//! - A file is lowered unless it would meet a damaged file. Below level 0, a file has one generation, so
//!   the other partitions pass by.
//! - A damaged file from level 0 spans all partitions. Once its rows of a generation have been written
//!   again, no read takes them from that file. The generation's older files are then lifted above it.

use std::collections::BTreeMap;

use crate::compaction::LEVELS;
use crate::damage::Fence;
use crate::internals::{FileName, LiveFile};
use crate::keys::{self, KeyRange};
use crate::options::BASE_LEVEL_BYTES;

pub(super) const LAST_LEVEL: usize = LEVELS - 1;
/// A damaged file from level 0 is moved at least this far down if possible, so that the newer rows have
/// several levels.
const DAMAGED_LEVEL_MIN: usize = 4;
/// As in RocksDB's options.
const LEVEL_GROWTH: u64 = 10;

/// The table files of a column family.
#[derive(Debug)]
pub(super) struct Layout {
    levels: [Vec<LiveFile>; LEVELS],
    fences: BTreeMap<FileName, Fence>,
    step_bytes_max: u64,
}

/// Puts table files into a level.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Step {
    pub tables: Vec<u64>,
    pub level: usize,
    /// Whether the files stay as they are. Otherwise they are merged with the files that they overlap.
    pub is_move: bool,
    /// Where the search for the next step continues. `None` if this step only prepares another one.
    pub next_key: Option<Vec<u8>>,
}

impl Step {
    fn merging(tables: &[LiveFile], level: usize) -> Self {
        let next_key = tables.last().map(|table| [&table.last_key[..], &[0]].concat());
        let tables = tables.iter().map(|table| table.name.number()).collect();
        Self { tables, level, is_move: false, next_key }
    }

    fn moving(tables: &[LiveFile], level: usize) -> Self {
        Self { is_move: true, ..Self::merging(tables, level) }
    }
}

impl Layout {
    /// Takes the files in the order in which RocksDB lists them.
    pub fn new(
        files: Vec<LiveFile>,
        fences: BTreeMap<FileName, Fence>,
        step_bytes_max: u64,
    ) -> Self {
        let mut levels: [Vec<LiveFile>; LEVELS] = Default::default();
        for file in files.into_iter().filter(|file| matches!(file.name, FileName::Table(_))) {
            levels[file.level].push(file);
        }
        Self { levels, fences, step_bytes_max }
    }

    /// Newest first.
    pub fn level0(&self) -> &[LiveFile] {
        &self.levels[0]
    }

    pub fn intact_tables(&self) -> impl Iterator<Item = &LiveFile> {
        self.levels.iter().flatten().filter(|table| !self.is_damaged(table))
    }

    pub fn newest_table(&self) -> u64 {
        self.levels.iter().flatten().map(|table| table.name.number()).max().unwrap_or(0)
    }

    /// Returns the next step that takes files out of level 0, oldest first. If the damaged files leave no
    /// level for that, it merges the newest files with each other.
    pub fn drain_level0(&self) -> Option<Step> {
        let tables = self.level0();
        let oldest_damaged = tables.iter().rposition(|table| self.is_damaged(table));
        let older = &tables[oldest_damaged.map_or(0, |index| index + 1)..];
        let step = match older.is_empty() {
            false => self.landing_level().map(|level| Step::merging(older, level)),
            true => self.sink(&tables[oldest_damaged?..]),
        };

        let newest = tables.split(|table| self.is_damaged(table)).next()?;
        step.or_else(|| (newest.len() > 1).then(|| Step::merging(newest, 0)))
    }

    /// Lowers some files of the first level that is too large.
    pub fn balance(&self) -> Option<Step> {
        let is_too_large = |level: &usize| {
            let target = bytes(&self.levels[level + 1]) / LEVEL_GROWTH;
            bytes(&self.levels[*level]) > target.max(BASE_LEVEL_BYTES)
        };
        let lower_oldest = |level: usize| {
            let oldest = self.levels[level].iter().min_by_key(|table| table.name)?;
            let rest = KeyRange { from: oldest.first_key.clone(), ..keys::everything() };
            self.lower(level, &rest).or_else(|| self.lower(level, &keys::everything()))
        };
        (1..LAST_LEVEL).filter(is_too_large).find_map(lower_oldest)
    }

    /// Takes the first files in a range that can go to the next level.
    pub fn lower(&self, level: usize, range: &KeyRange) -> Option<Step> {
        let below = |tables: &[LiveFile]| self.overlapping(level + 1, tables);
        let is_allowed =
            |tables: &[LiveFile]| self.is_intact(tables) && self.is_intact(below(tables));
        let fits =
            |tables: &[LiveFile]| bytes(tables) + bytes(below(tables)) <= self.step_bytes_max;
        let tables = self.first_run(level, range, is_allowed, fits)?;

        Some(match below(tables).is_empty() {
            true => Step::moving(tables, level + 1),
            false => Step::merging(tables, level + 1),
        })
    }

    /// Rewrites the first wanted files in a range, within their level.
    pub fn rewrite(
        &self,
        level: usize,
        range: &KeyRange,
        is_wanted: impl Fn(&[LiveFile]) -> bool,
    ) -> Option<Step> {
        let is_allowed = |tables: &[LiveFile]| self.is_intact(tables) && is_wanted(tables);
        let fits = |tables: &[LiveFile]| bytes(tables) <= self.step_bytes_max;
        self.first_run(level, range, is_allowed, fits).map(|tables| Step::merging(tables, level))
    }

    /// Takes the first files of the last level in a range that can go above the damaged files over them.
    /// The newer files there go up first.
    pub fn lift(&self, range: &KeyRange) -> Option<Step> {
        let is_allowed = |tables: &[LiveFile]| self.level_to_lift_to(tables).is_some();
        let tables = self.first_run(LAST_LEVEL, range, is_allowed, |_| true)?;
        let level = self.level_to_lift_to(tables)?;

        Some(match self.overlapping(level, tables) {
            [] => Step::moving(tables, level),
            newer => Step { next_key: None, ..Step::moving(newer, level - 1) },
        })
    }

    fn level_to_lift_to(&self, tables: &[LiveFile]) -> Option<usize> {
        let has_damage = |level: &usize| !self.is_intact(self.overlapping(*level, tables));
        let level = (1..LAST_LEVEL).find(has_damage)? - 1;

        let (first, last) = span(tables);
        let is_shadowed = |table: &LiveFile| {
            let fence = self.fences.get(&table.name);
            fence.is_some_and(|fence| fence.is_rest_shadowed && !fence.is_needed_in(first, last))
        };
        let mut passed = (level + 1..LAST_LEVEL).flat_map(|level| self.overlapping(level, tables));
        if level < 2 || !self.is_intact(tables) || !passed.all(is_shadowed) {
            return None;
        }

        let newer = self.overlapping(level, tables);
        (newer.is_empty() || self.overlapping(level - 1, newer).is_empty()).then_some(level)
    }

    /// Returns the level that level 0 is compacted into.
    fn landing_level(&self) -> Option<usize> {
        let top = self.top_level().min(LAST_LEVEL);
        let tables = &self.levels[top];
        match (self.is_intact(tables), top > 1) {
            (true, true) if bytes(tables) > 2 * BASE_LEVEL_BYTES => Some(top - 1),
            (true, _) => Some(top),
            (false, true) => Some(top - 1),
            (false, false) => None,
        }
    }

    /// Moves the oldest file of level 0 to an empty level, or empties a level for it.
    fn sink(&self, oldest: &[LiveFile]) -> Option<Step> {
        let top = self.top_level();
        if top <= DAMAGED_LEVEL_MIN
            && let Some(step) = self.lower(top, &keys::everything())
        {
            return Some(step);
        }
        // The newer files need a level too.
        (top > 2).then(|| Step::moving(oldest, top - 1))
    }

    /// Returns the first level below level 0 that has files, or [`LEVELS`].
    fn top_level(&self) -> usize {
        (1..LEVELS).find(|level| !self.levels[*level].is_empty()).unwrap_or(LEVELS)
    }

    /// Returns the first consecutive files of a level in a range that are allowed together, as many as
    /// fit. Files that share a key are never separated.
    fn first_run(
        &self,
        level: usize,
        range: &KeyRange,
        is_allowed: impl Fn(&[LiveFile]) -> bool,
        fits: impl Fn(&[LiveFile]) -> bool,
    ) -> Option<&[LiveFile]> {
        let tables = &self.levels[level];
        let mut run = 0..0;
        for group in tables.chunk_by(share_a_key) {
            let end = run.end + group.len();
            let longer = &tables[run.start..end];
            let is_valid = group.iter().any(|table| table.overlaps(range)) && is_allowed(longer);
            if run.is_empty() && !is_valid {
                run = end..end;
            } else if run.is_empty() || (is_valid && fits(longer)) {
                run.end = end;
            } else {
                break;
            }
        }
        (!run.is_empty()).then(|| &tables[run])
    }

    /// Returns the files of a level below level 0 that RocksDB would merge with these consecutive files.
    fn overlapping(&self, level: usize, with: &[LiveFile]) -> &[LiveFile] {
        let (first, last) = span(with);
        let tables = &self.levels[level];
        let mut start = tables.partition_point(|table| &table.last_key[..] < first);
        let mut end = tables.partition_point(|table| &table.first_key[..] <= last);
        if start >= end {
            return &[];
        }

        while start > 0 && share_a_key(&tables[start - 1], &tables[start]) {
            start -= 1;
        }
        while end < tables.len() && share_a_key(&tables[end - 1], &tables[end]) {
            end += 1;
        }
        &tables[start..end]
    }

    fn is_damaged(&self, table: &LiveFile) -> bool {
        self.fences.contains_key(&table.name)
    }

    fn is_intact(&self, tables: &[LiveFile]) -> bool {
        !tables.iter().any(|table| self.is_damaged(table))
    }
}

/// Returns the first and the last key of consecutive files. There must be at least one file.
fn span(tables: &[LiveFile]) -> (&[u8], &[u8]) {
    (&tables[0].first_key, &tables[tables.len() - 1].last_key)
}

fn share_a_key(table: &LiveFile, next: &LiveFile) -> bool {
    table.last_key == next.first_key
}

fn bytes(tables: &[LiveFile]) -> u64 {
    tables.iter().map(|table| table.bytes).sum()
}
