//! The feeds of one node.

use std::collections::BTreeMap;
use std::time::Duration;

use placement::{NodeId, PartitionId};

use super::feed::Feed;
use super::filter::Filter;
use super::freshness::Behind;
use super::pages::Pages;
use super::{HistoryId, Position, Scope};
use crate::Time;

/// A partition is still followed for this long after its last watcher leaves, in case the watcher
/// reconnects.
const LINGER: Duration = Duration::from_secs(60);

/// The partitions that a node follows. `E` is the error of a renewal.
#[derive(Debug)]
pub struct Feeds<E> {
    /// The history that versions refer to. `None` before the first watch.
    pub(super) history: Option<HistoryId>,
    pub(super) feeds: BTreeMap<PartitionId, Feed<E>>,
    pub(super) filter: Filter,
    pub(super) behind: Behind,
    pub(super) pages: Pages,

    pub(super) last_poll: u64,
    /// When the regular polls end. The shared deadline lets a node's partitions merge into one poll
    /// again.
    pub(super) wait_until: Time,
    pub(super) next_leader_search: Time,
}

impl<E> Default for Feeds<E> {
    fn default() -> Self {
        Self {
            history: None,
            feeds: BTreeMap::new(),
            filter: Filter::default(),
            behind: Behind::default(),
            pages: Pages::default(),
            last_poll: 0,
            wait_until: Time::ZERO,
            next_leader_search: Time::ZERO,
        }
    }
}

impl<E> Feeds<E> {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.feeds.is_empty()
    }

    /// Stops following all partitions. All watches must end.
    pub fn clear(&mut self) {
        self.feeds.clear();
        self.pages = Pages::default();
    }

    /// Sets the history that versions refer to. Returns whether it has changed: all feeds are then
    /// dropped, and all watches must end.
    #[must_use]
    pub fn set_history(&mut self, history: HistoryId) -> bool {
        let has_changed = self.history.replace(history).is_some_and(|before| before != history);
        if has_changed {
            self.clear();
        }
        has_changed
    }

    /// Returns the node that has last served a partition, and whether the partition is unavailable.
    #[must_use]
    pub fn origin(&self, partition: PartitionId) -> Option<(NodeId, bool)> {
        self.feeds.get(&partition).map(|feed| (feed.origin, feed.is_unavailable()))
    }

    /// Drops the feeds that nobody has watched for a while.
    pub fn drop_unwatched(&mut self, is_watched: impl Fn(PartitionId) -> bool, now: Time) {
        self.feeds.retain(|partition, feed| {
            if is_watched(*partition) {
                feed.unwatched_since = None;
                return true;
            }
            now < *feed.unwatched_since.get_or_insert(now) + LINGER
        });
    }

    /// Returns the position at the heads of a scope's feeds.
    pub(super) fn position(&self, scope: Scope) -> Position {
        let through = |partition| self.feeds.get(&partition).map(|feed| feed.through);
        Position {
            history: self.history.expect("the first watch sets the history"),
            first: scope.first(),
            versions: scope.partitions().map(|it| through(it).unwrap_or_default()).collect(),
            anchors: self.anchors(scope),
        }
    }
}
