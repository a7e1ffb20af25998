//! Lays the pages of several replicas over each other, until every row of a range is known.
//!
//! The rows that are still unknown have not changed since some index. Any replica that has reached
//! that index can supply them, even if its later writes are unreadable. A replica that can read only
//! its later writes moves the index back.

use std::collections::VecDeque;

use placement::NodeId;

use super::{Basis, Page, RowKey, RowQuery, RowRange, Source, SourcePage};
use crate::ids::LogIndex;

/// One page of a rebuild. The driver sends each [`Overlay::next_query`], and [adds](Overlay::add) the
/// response, if there is one.
#[derive(Debug)]
pub struct Overlay {
    index: LogIndex,
    own: Option<Source>,
    /// All replicas that may supply rows.
    sources: Vec<Source>,
    /// The sources that have not been queried since the unknown rows' index last changed.
    untried: VecDeque<Source>,
    from: RowKey,
    page: Page,
    copied_from: Option<NodeId>,
}

impl Overlay {
    /// Starts with the local page at `from`.
    #[must_use]
    pub fn new(basis: &Basis, from: RowKey, own: Page) -> Self {
        Self {
            index: basis.index,
            own: basis.own,
            sources: basis.own.iter().chain(&basis.sources).copied().collect(),
            untried: basis.sources.iter().copied().collect(),
            from,
            page: own,
            copied_from: None,
        }
    }

    /// Returns the next replica to read, which may be the local one. Returns `None` once the page is
    /// complete, or no replica can add to it.
    pub fn next_query(&mut self) -> Option<(Source, RowQuery)> {
        let unchanged_since = self.page.unchanged_since?;
        let source = self.untried.pop_front()?;
        let range = RowRange { from: self.from.clone(), to: self.page.to.clone() };
        Some((source, RowQuery { range, unchanged_since: Some(unchanged_since) }))
    }

    /// Adds the response to the last query. Returns whether it was usable.
    pub fn add(&mut self, SourcePage { source, applied, page }: SourcePage) -> bool {
        let Some(since) = self.page.unchanged_since else { return false };
        let is_usable = (since..=self.index).contains(&applied)
            && self.sources.contains(&source)
            && page.to > self.from;
        if !is_usable {
            return false;
        }

        if Some(source) != self.own {
            self.copied_from.get_or_insert(source.member.node);
        }
        if page.to < self.page.to {
            self.page.to = page.to;
        }
        for (key, row) in page.rows {
            self.page.rows.entry(key).or_insert(row);
        }

        self.page.unchanged_since = page.unchanged_since.map(|older| older.min(since));
        if page.unchanged_since.is_some_and(|older| older < since) {
            let others = self.sources.iter().copied().filter(|other| *other != source);
            self.untried = others.chain([source]).collect();
        }
        true
    }

    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.page.is_complete()
    }

    /// Returns the first other node that has supplied rows.
    #[must_use]
    pub fn copied_from(&self) -> Option<NodeId> {
        self.copied_from
    }

    #[must_use]
    pub fn into_page(self) -> Page {
        let Self { from, mut page, .. } = self;
        page.rows.retain(|key, _| from <= *key && *key < page.to);
        page
    }
}
