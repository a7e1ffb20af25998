//! Reads stored events for a watcher that is behind, because it has resumed or was too slow.
//!
//! When its queue is empty, the watcher requests a page from each origin. In the queue, the page is
//! charged and can be dropped, even if the watcher stops reading.

use std::collections::BTreeSet;
use std::time::Duration;

use placement::NodeId;

use super::events::{EventCursor, EventsFound};
use super::feed::Feed;
use super::queue::Cursor;
use super::{Feeds, Item, Pool, Queue};
use crate::{LogIndex, Time, Version};

/// Delay before a failed read is retried.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Identifies the partitions that one request reads. Failed partitions are read separately from the
/// others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Source {
    pub node: NodeId,
    is_retry: bool,
}

impl Source {
    /// Returns how long to wait before the request, if at all.
    #[must_use]
    pub fn delay(self) -> Option<Duration> {
        self.is_retry.then_some(RETRY_DELAY)
    }

    /// Returns `None` if the watcher is not behind, or must wait until the partition is available.
    fn of<E>(cursor: &Cursor, feed: &Feed<E>) -> Option<Self> {
        let is_parked = cursor.has_failed && feed.is_unavailable();
        (cursor.after < feed.through && !is_parked)
            .then_some(Self { node: feed.origin, is_retry: cursor.has_failed })
    }
}

impl<E> Feeds<E> {
    /// Returns the sources from which a watcher can read its missed events.
    pub fn sources<P: Pool>(&self, queue: &Queue<P>) -> BTreeSet<Source> {
        let cursors = queue.cursors.iter();
        cursors.filter_map(|(id, cursor)| Source::of(cursor, self.feeds.get(id)?)).collect()
    }

    /// Returns the cursors to read from a source, ordered by partition.
    pub fn cursors<P: Pool>(&self, queue: &Queue<P>, source: Source) -> Vec<EventCursor> {
        let cursors = queue.cursors.iter().filter_map(|(partition, cursor)| {
            let feed = self.feeds.get(partition)?;
            (Source::of(cursor, feed) == Some(source))
                .then(|| feed.cursor(cursor.after, LogIndex(0)))
        });
        cursors.collect()
    }

    /// Queues a page that `source` has returned for the `requested` cursors.
    pub fn apply_page<P: Pool>(
        &mut self,
        queue: &mut Queue<P>,
        (source, requested): (NodeId, &[EventCursor]),
        found: EventsFound,
        now: Time,
    ) {
        if queue.is_over {
            return;
        }

        let requested_after = |partition| {
            let index =
                requested.binary_search_by_key(&partition, |cursor| cursor.partition).ok()?;
            Some(requested[index].after)
        };
        for partition in found.truncated {
            if let Some(after) = requested_after(partition)
                && let Some(feed) = self.feeds.get_mut(&partition)
            {
                // The next request with this position gets 410 without a read.
                feed.kept_after = feed.kept_after.max(Version(after.get().saturating_add(1)));
                queue.is_over = true;
            }
        }

        let mut items = Vec::new();
        let mut has_advanced = false;
        for update in found.updates {
            let partition = update.partition;
            let Some(start) = requested_after(partition) else { continue };
            let Some(feed) = self.feeds.get(&partition) else { continue };
            let Some((after, through)) =
                queue.advance(partition, start..=update.through, feed.through)
            else {
                continue;
            };

            has_advanced = true;
            let anchor = found.anchors.get(&partition).copied();
            let events = update.events.into_iter();
            let events = events.filter(|event| after < event.version && event.version <= through);
            items.extend(events.map(|event| Item { partition, event, anchor, source }));
        }
        queue.push_own(items, now);

        // A full page may omit partitions, so only an empty page indicates a failure.
        if !has_advanced {
            for EventCursor { partition, .. } in requested {
                queue.cursors.entry(*partition).and_modify(|cursor| cursor.has_failed = true);
            }
        }
        self.offer_first_token(queue, now);
    }
}
