//! The prefixes for which this node polls.
//!
//! Invariant: a feed advances only by polls that cover the prefixes of all registered watchers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvcore::Level;
use kvcore::partition::Prefixes;
use tokio::time::timeout;

use super::{Scope, Shared, State};
use crate::core_handle::watched::PREFIX_LIFETIME;

/// How long a new prefix waits for the feeds. After that, its watch may start with earlier changes.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(super) struct Filter {
    prefixes: Prefixes,
    /// The prefixes of the watches that were opened since the last report.
    opened: Prefixes,
    /// When the leaders were last told. `None` if the prefixes have grown since.
    reported_at: Option<Instant>,
}

impl State {
    /// Adds a watcher's prefix, and abandons the polls that lack it.
    pub(super) fn add_prefix(&mut self, prefix: &[u8]) {
        self.filter.opened.insert(prefix);
        if !self.filter.prefixes.insert(prefix) {
            return;
        }

        self.filter.reported_at = None;
        for feed in self.feeds.values_mut().filter(|feed| feed.is_started) {
            feed.poll.add_prefix();
        }
    }

    /// Drops the prefixes of closed watches.
    fn narrow_filter(&mut self) {
        let mut needed = std::mem::take(&mut self.filter.opened);
        for watcher in self.watchers.values() {
            needed.insert(watcher.queue().prefix());
        }

        // A full set shortens its prefixes, and may then have keys that the polls in progress lack.
        if needed.iter().all(|prefix| self.filter.prefixes.covers(prefix)) {
            self.filter.prefixes = needed;
        }
    }

    fn is_refreshing(&self, scope: Scope) -> bool {
        self.feeds
            .range(scope.range())
            .any(|(_, feed)| feed.poll.needs_refresh && !feed.is_unavailable())
    }
}

impl Shared {
    /// Adds a prefix, and lets the feeds pass its past changes, which have woken no poll.
    pub(super) async fn prepare_prefix(&self, prefix: &[u8], scope: Scope) {
        self.state().add_prefix(prefix);
        self.changed.notify_one();

        let refreshed = async {
            loop {
                let progressed = self.progressed.notified();
                if !self.state().is_refreshing(scope) {
                    return;
                }
                progressed.await;
            }
        };
        let _ = timeout(REFRESH_TIMEOUT, refreshed).await;
    }

    /// Returns the prefixes for the next polls, or `None` for all keys. Reports them if that is due.
    pub(super) fn poll_prefixes(&self, state: &mut State, now: Instant) -> Option<Prefixes> {
        if !self.router.store().has_level(Level::FILTERED_EVENTS) {
            return None;
        }

        let is_expiring =
            state.filter.reported_at.is_some_and(|at| now - at >= PREFIX_LIFETIME / 2);
        if is_expiring {
            state.narrow_filter();
        }

        let prefixes = &state.filter.prefixes;
        if is_expiring || state.filter.reported_at.is_none() {
            state.filter.reported_at = Some(now);
            let router = Arc::clone(&self.router);
            let reported = prefixes.clone();
            tokio::spawn(async move { router.report_watched(reported).await });
        }
        (!prefixes.covers(b"")).then(|| prefixes.clone())
    }
}
