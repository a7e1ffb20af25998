//! The bounded set of entries. Of several reports of one event, the earliest is kept, so nodes agree whatever the order in
//! which they receive them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Entry, Origin};

/// Each kind has its own limit, so that frequent events cannot push out rare ones.
pub(super) const PER_KIND_MAX: usize = 500;
/// The part of that limit that one node or plan can take with one subject.
pub(super) const PER_SUBJECT_MAX: usize = 50;
/// The part that one node can take with its reports about other nodes.
const PER_WITNESS_MAX: usize = 150;
/// Leaves room for the kinds of later releases.
const KINDS_MAX: usize = 80;

/// A position in the sequence of one process's changes to its journal. The default is before all changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    pub(crate) process: u64,
    change: u64,
}

/// Consecutive changes to a journal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalPage {
    pub entries: Vec<Entry>,
    pub next: Cursor,
}

impl JournalPage {
    /// The most entries in one message between nodes.
    pub const ENTRIES_MAX: usize = 200;
}

#[derive(Debug)]
pub(super) struct Entries {
    /// Oldest first, each with the number of its last change.
    by_kind: BTreeMap<String, Vec<(u64, Entry)>>,
    end: Cursor,
}

impl Entries {
    pub fn new() -> Self {
        Self { by_kind: BTreeMap::new(), end: Cursor { process: rand::random(), change: 0 } }
    }

    pub fn iter(&self) -> impl Iterator<Item = &Entry> {
        self.by_kind.values().flatten().map(|(_, entry)| entry)
    }

    /// Returns whether the entry told anything new.
    pub fn insert(&mut self, mut new: Entry) -> bool {
        new.sanitize();
        if self.by_kind.len() >= KINDS_MAX && !self.by_kind.contains_key(&new.kind) {
            return false;
        }

        let entries = self.by_kind.entry(new.kind.clone()).or_default();
        let change = self.end.change + 1;
        let index = entries.partition_point(|(_, it)| it.order() <= new.order());
        if let Some((changed, earlier)) =
            entries[..index].iter_mut().rfind(|(_, it)| it.is_duplicate_of(&new))
        {
            // Only the node that received a command knows who sent it.
            if earlier.requester.is_some() || new.requester.is_none() {
                return false;
            }
            *changed = change;
            earlier.requester = new.requester;
        } else {
            // A node that was away sees several changes as one, and its clock may be behind.
            let mut later = entries.iter().map(|(_, it)| it).filter(|it| it.is_duplicate_of(&new));
            if new.origin != Origin::Witnessed && later.nth(1).is_some() {
                return false;
            }

            while let Some(later) = entries.iter().position(|(_, it)| it.is_duplicate_of(&new)) {
                let (_, duplicate) = entries.remove(later);
                new.requester = new.requester.or(duplicate.requester);
            }

            let excess = oldest_in_excess(entries, &new);
            if excess.is_some_and(|oldest| oldest >= index) {
                return false;
            }

            entries.insert(index, (change, new));
            if let Some(oldest) = excess {
                entries.remove(oldest);
            }
        }

        self.end.change = change;
        true
    }

    pub fn page_after(&self, cursor: Cursor, limit: usize) -> JournalPage {
        if cursor == self.end {
            return JournalPage { entries: Vec::new(), next: cursor };
        }
        let after = if cursor.process == self.end.process { cursor.change } else { 0 };
        let mut changed: Vec<_> =
            self.by_kind.values().flatten().filter(|(change, _)| *change > after).collect();
        changed.sort_unstable_by_key(|(change, _)| *change);
        let next = changed
            .get(limit)
            .map_or(self.end, |(change, _)| Cursor { change: change - 1, ..self.end });
        JournalPage {
            entries: changed.into_iter().take(limit).map(|(_, it)| it.clone()).collect(),
            next,
        }
    }
}

/// Returns the index of the entry that must make room for `new`, if any.
fn oldest_in_excess(entries: &[(u64, Entry)], new: &Entry) -> Option<usize> {
    let is_alike = |(_, it): &(u64, Entry)| {
        (&it.node, it.plan, &it.subject) == (&new.node, new.plan, &new.subject)
    };
    let has_owner = new.node.is_some() || new.plan.is_some();
    // An isolated node reports all other nodes as unreachable.
    let is_same_witness =
        |(_, it): &(u64, Entry)| it.origin == Origin::Witnessed && it.reporter == new.reporter;
    if has_owner && entries.iter().filter(|it| is_alike(it)).count() >= PER_SUBJECT_MAX {
        entries.iter().position(is_alike)
    } else if entries.iter().filter(|it| is_same_witness(it)).count() >= PER_WITNESS_MAX {
        entries.iter().position(is_same_witness)
    } else {
        (entries.len() >= PER_KIND_MAX).then_some(0)
    }
}
