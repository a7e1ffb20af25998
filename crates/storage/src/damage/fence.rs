//! Tells compactions which files they must not read, and which rows those files hold back.

use std::collections::BTreeMap;

use super::{DamagedFile, GenerationId, Stage};
use crate::database::Database;
use crate::internals::FileName;
use crate::keys::{self, Family, KeyRange};

/// What compactions know about a damaged file.
#[derive(Clone, Debug, Default)]
pub(crate) struct Fence {
    /// The ranges of the generations that need the file. `None` until they are known.
    pub needed: Option<Vec<KeyRange>>,
    /// Whether every reader finds a newer version of the file's rows outside those ranges.
    pub is_rest_shadowed: bool,
}

impl Fence {
    /// Returns whether a generation with keys in `first..=last` may need the file.
    pub fn is_needed_in(&self, first: &[u8], last: &[u8]) -> bool {
        let overlaps = |range: &KeyRange| first < &range.to[..] && last >= &range.from[..];
        self.needed.as_ref().is_none_or(|ranges| ranges.iter().any(overlaps))
    }

    /// Returns the fence of a file that these generations need.
    pub fn needed_by<'a>(generations: impl IntoIterator<Item = &'a GenerationId>) -> Self {
        let ranges = |&(partition, generation): &GenerationId| {
            [generation, generation.system()].map(|it| keys::data_range(partition, it))
        };
        let needed = generations.into_iter().flat_map(ranges).collect();
        Self { needed: Some(needed), is_rest_shadowed: false }
    }
}

impl Database {
    /// Returns whether a column family may have a damaged file.
    pub(crate) fn is_fenced(&self, family: Family) -> bool {
        let files = self.inner.damage.files.lock();
        let families = self.inner.damage.families.lock();
        files.keys().any(|name| families.get(name).is_none_or(|found| *found == family))
    }

    pub(crate) fn fences(&self) -> BTreeMap<FileName, Fence> {
        let files = self.inner.damage.files.lock().clone();
        files.iter().map(|(name, file)| (*name, self.fence_of(file))).collect()
    }

    /// Returns whether a range of `data` may have unreadable rows in a table file.
    pub(crate) fn may_be_damaged(&self, range: &KeyRange) -> bool {
        // The end of the range is the start of the next generation.
        let overlaps = |needed: &KeyRange| needed.from < range.to && needed.to > range.from;
        let mut fences = self.fences();
        fences.retain(|name, _| matches!(name, FileName::Table(_)));
        fences.values().any(|it| it.needed.as_ref().is_none_or(|all| all.iter().any(overlaps)))
    }

    /// Looks up the column families of the damaged files.
    pub(super) fn locate_damaged_files(&self) {
        let mut live = self.live_files();
        let files = self.inner.damage.files.lock();
        live.retain(|file| files.contains_key(&file.name));
        *self.inner.damage.families.lock() = live.iter().map(|it| (it.name, it.family)).collect();
    }

    fn fence_of(&self, file: &DamagedFile) -> Fence {
        let is_rest_shadowed = match file.stage {
            Stage::Needed { assessed, .. } => !self.inner.readers.any_before(assessed),
            Stage::Recorded | Stage::Unused { .. } | Stage::Log | Stage::Irreplaceable { .. } => {
                false
            }
        };
        let fence = file.dependents.as_ref().map(Fence::needed_by).unwrap_or_default();
        Fence { is_rest_shadowed, ..fence }
    }
}
