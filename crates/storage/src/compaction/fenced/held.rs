//! Tells the survey which garbage no compaction can reclaim while a table file is damaged.

use crate::damage::Fence;
use crate::database::Database;
use crate::inspect::KeyVersion;
use crate::internals::{FileName, LiveFile};
use crate::keys::Family;

/// The versions that the damaged table files of `data` keep on disk.
#[derive(Debug, Default)]
pub(in crate::compaction) struct HeldRows(Vec<(LiveFile, Fence)>);

impl HeldRows {
    pub fn of(database: &Database) -> Self {
        let mut fences = database.fences();
        fences.retain(|name, _| matches!(name, FileName::Table(_)));
        if fences.is_empty() {
            return Self::default();
        }

        let tables = database.live_files().into_iter().filter(|it| it.family == Family::Data);
        let with_fence = |table: LiveFile| {
            let fence = fences.get(&table.name)?.clone();
            Some((table, fence))
        };
        Self(tables.filter_map(with_fence).collect())
    }

    /// Returns whether a version is in a damaged file, must stay below one, or is a tombstone above one.
    pub fn contains(&self, version: &KeyVersion<'_>) -> bool {
        let KeyVersion { key, sequence, is_tombstone, .. } = *version;
        let holds = |(table, fence): &(LiveFile, Fence)| {
            if key < &table.first_key[..] || key > &table.last_key[..] {
                false
            } else if sequence > table.last_sequence {
                is_tombstone
            } else {
                let can_be_lifted = fence.is_rest_shadowed && !fence.is_needed_in(key, key);
                sequence >= table.first_sequence || !can_be_lifted
            }
        };
        self.0.iter().any(holds)
    }
}
