//! The prefixes for which a node polls.
//!
//! Invariant: a feed advances only by polls that cover the prefixes of all registered watchers.

use std::time::Duration;

use super::{Feeds, Scope};
use crate::Time;
use crate::partition::Prefixes;

/// A leader keeps a watched prefix for at least this long after it was last reported.
pub const PREFIX_LIFETIME: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Filter {
    prefixes: Prefixes,
    /// The prefixes of the watches that were opened since the last report.
    opened: Prefixes,
    /// When the leaders were last told. `None` if the prefixes have grown since.
    reported_at: Option<Time>,
}

impl<E> Feeds<E> {
    /// Adds a watcher's prefix, and abandons the polls that lack it.
    pub fn add_prefix(&mut self, prefix: &[u8]) {
        self.filter.opened.insert(prefix);
        if !self.filter.prefixes.insert(prefix) {
            return;
        }

        self.filter.reported_at = None;
        for feed in self.feeds.values_mut().filter(|feed| feed.is_started) {
            feed.poll.add_prefix();
        }
    }

    /// Returns whether an available feed has yet to pass the earlier changes of a new prefix.
    #[must_use]
    pub fn is_refreshing(&self, scope: Scope) -> bool {
        self.feeds
            .range(scope.range())
            .any(|(_, feed)| feed.poll.needs_refresh && !feed.is_unavailable())
    }

    /// Returns the prefixes to report to the leaders, if that is due. `add_watched` inserts the
    /// prefixes of all registered watchers, so that those of closed watches can be dropped.
    pub fn due_report(
        &mut self,
        add_watched: impl FnOnce(&mut Prefixes),
        now: Time,
    ) -> Option<Prefixes> {
        let filter = &mut self.filter;
        if let Some(reported_at) = filter.reported_at {
            if now.since(reported_at) < PREFIX_LIFETIME / 2 {
                return None;
            }

            let mut needed = std::mem::take(&mut filter.opened);
            add_watched(&mut needed);
            // A full set shortens its prefixes, and may then have keys that the polls in progress lack.
            if needed.iter().all(|prefix| filter.prefixes.covers(prefix)) {
                filter.prefixes = needed;
            }
        }

        filter.reported_at = Some(now);
        Some(filter.prefixes.clone())
    }

    /// Returns the prefixes for the next polls, or `None` for all keys.
    pub(super) fn poll_prefixes(&self) -> Option<&Prefixes> {
        Some(&self.filter.prefixes).filter(|prefixes| !prefixes.covers(b""))
    }
}
