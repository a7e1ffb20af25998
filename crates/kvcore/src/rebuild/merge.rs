//! Combines the pages of several replicas into the rows of one generation.

use bytes::Bytes;
use placement::NodeId;

use super::{Outcome, Overlay, Page, Rebuilt, RowKey, RowRange, Task};
use crate::partition::Recount;

/// The last listed range is widened to cover any further ones.
const RANGES_MAX: usize = 8;

/// One pass over a partition's rows.
///
/// For each [`Merge::position`], the driver reads the local page, and completes its
/// [overlay](Merge::overlay) from the sources. It stores the rows that [`Merge::add`] returns.
#[derive(Debug)]
pub struct Merge {
    task: Task,
    stage: Stage,
    position: RowKey,
    unreadable: Vec<RowRange>,
    copied_from: Option<NodeId>,
    /// Present while rows are being discarded.
    recount: Option<Recount>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// Tries the first range that was unreadable, which is cheaper than a pass that fails again.
    Probing,
    Copying,
    /// The attempt has failed. It continues only to list the unreadable ranges.
    Listing,
}

impl Merge {
    #[must_use]
    pub fn new(task: Task) -> Self {
        let (stage, position) = match task.unreadable.first().filter(|_| !task.is_discarding) {
            Some(first) => (Stage::Probing, first.from.clone()),
            None => (Stage::Copying, RowKey::START),
        };
        let loses = |from: &[u8], to: &[u8]| {
            let rows = RowRange { from: RowKey::new(true, from), to: RowKey::new(true, to) };
            task.unreadable.iter().any(|range| range.overlaps(&rows))
        };
        let recount = task.is_discarding.then(|| Recount::new(task.basis.state, loses));
        Self { task, stage, position, unreadable: Vec::new(), copied_from: None, recount }
    }

    #[must_use]
    pub fn task(&self) -> &Task {
        &self.task
    }

    /// Returns where the next page starts, or `None` at the end.
    #[must_use]
    pub fn position(&self) -> Option<&RowKey> {
        Some(&self.position).filter(|position| **position < RowKey::END)
    }

    /// Takes the local page at the position.
    #[must_use]
    pub fn overlay(&self, own: Page) -> Overlay {
        Overlay::new(&self.task.basis, self.position.clone(), own)
    }

    /// Advances past a page. Returns the rows to store, in order.
    pub fn add(&mut self, overlay: Overlay) -> Vec<(RowKey, Bytes)> {
        self.copied_from = self.copied_from.or(overlay.copied_from());
        let page = overlay.into_page();
        let range = RowRange { from: self.position.clone(), to: page.to.clone() };
        self.position = page.to.clone();

        match (self.stage, page.is_complete()) {
            (Stage::Probing, true) => {
                self.stage = Stage::Copying;
                self.position = RowKey::START;
                return Vec::new();
            }
            (Stage::Probing, false) => {
                self.stage = Stage::Listing;
                self.position = RowKey::END;
                self.unreadable.clone_from(&self.task.unreadable);
            }
            (Stage::Copying | Stage::Listing, true) => {}
            (Stage::Copying | Stage::Listing, false) => self.note_unreadable(range),
        }
        if self.stage == Stage::Listing {
            return Vec::new();
        }

        let rows = page.rows.into_iter();
        let mut rows: Vec<_> = rows.filter_map(|(key, value)| Some((key, value?))).collect();

        // A range deletion names no rows, so an earlier source may have supplied some that it covers.
        let state = &self.task.basis.state;
        rows.retain(|(key, _)| !(key.is_system() && state.is_in_removed_bucket(key.key())));

        if let Some(recount) = &mut self.recount {
            rows.retain(|(key, value)| recount.admit(key.is_system(), key.key(), value));
        }
        rows
    }

    fn note_unreadable(&mut self, range: RowRange) {
        let is_discarded =
            self.task.is_discarding && self.task.unreadable.iter().any(|it| it.covers(&range));
        if !is_discarded {
            self.stage = Stage::Listing;
        }

        let is_full = self.unreadable.len() == RANGES_MAX;
        match self.unreadable.last_mut() {
            Some(last) if is_full || last.to == range.from => last.to = range.to,
            Some(_) | None => self.unreadable.push(range),
        }
    }

    /// Returns the outcome after the last page. The driver makes the generation durable before it
    /// reports [`Outcome::Rebuilt`].
    #[must_use]
    pub fn finish(self) -> Outcome {
        assert!(self.position().is_none(), "a merge ends after its last page");
        let state = match self.recount {
            _ if self.stage == Stage::Listing => return Outcome::Unreadable(self.unreadable),
            // Everything was readable after all, so nothing may be left out.
            Some(_) if self.unreadable.is_empty() => return Outcome::Unreadable(Vec::new()),
            Some(recount) => recount.finish(),
            None => self.task.basis.state,
        };

        let index = self.task.basis.index;
        let copied_from = self.copied_from;
        Outcome::Rebuilt(Box::new(Rebuilt {
            index,
            state,
            copied_from,
            discarded: self.unreadable,
        }))
    }
}
