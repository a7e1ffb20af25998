//! Reads stored events for a watcher that is behind, because it has resumed or was too slow.
//!
//! When its queue is empty, the watcher requests a page from each origin. In the queue, the page is
//! charged and can be dropped, even if the watcher stops reading. The [recent pages](super::pages) serve
//! other watchers too.

use std::collections::BTreeSet;
use std::time::Duration;

use placement::NodeId;

use super::events::{EventCursor, EventsFound};
use super::feed::Feed;
use super::pages::{Page, Span};
use super::queue::Cursor;
use super::{Feeds, Item, Pool, Queue};
use crate::partition::Prefixes;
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

/// A request for one page of missed events.
#[derive(Debug)]
pub struct PageRequest {
    pub node: NodeId,
    /// Ordered by partition.
    pub cursors: Vec<EventCursor>,
    /// `None` for all keys.
    pub prefixes: Option<Prefixes>,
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

    /// Queues the events that the recent pages have for a source's partitions. Returns the request for
    /// the rest, if that is to be read now.
    pub fn next_read<P: Pool>(
        &self,
        queue: &mut Queue<P>,
        source: Source,
        now: Time,
    ) -> Option<PageRequest> {
        for page in self.pages.recent(now) {
            if !page.covers(queue.prefix()) || !self.queue_page(queue, page, Some(source), now) {
                continue;
            }
            self.offer_first_token(queue, now);

            // The watcher continues once it has sent these events.
            if queue.pools.queues.is_full() {
                return None;
            }
        }

        let cursors = queue.cursors.iter().filter_map(|(partition, cursor)| {
            let feed = self.feeds.get(partition)?;
            (Source::of(cursor, feed) == Some(source))
                .then(|| feed.cursor(cursor.after, LogIndex(0)))
        });
        let cursors: Vec<_> = cursors.collect();
        if cursors.is_empty() {
            return None;
        }

        let mut prefixes = match self.pages.is_crowded(now) {
            true => Prefixes::default(),
            false => self.poll_prefixes().cloned().unwrap_or_default(),
        };
        prefixes.insert(queue.prefix());
        let prefixes = Some(prefixes).filter(|prefixes| !prefixes.covers(b""));
        Some(PageRequest { node: source.node, cursors, prefixes })
    }

    /// Queues the page that a node has returned, and keeps it for other watchers.
    pub fn apply_page<P: Pool>(
        &mut self,
        queue: &mut Queue<P>,
        PageRequest { node: source, cursors: requested, prefixes }: PageRequest,
        found: EventsFound,
        now: Time,
    ) {
        // The page may be from an earlier history.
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

        let mut spans = Vec::with_capacity(found.updates.len());
        for update in found.updates {
            let partition = update.partition;
            let Some(after) = requested_after(partition) else { continue };
            let anchor = found.anchors.get(&partition).copied();
            let items = update.events.into_iter();
            let items = items.map(|event| Item { partition, event, anchor, source }).collect();
            spans.push(Span { partition, read: after..=update.through, items });
        }
        let page = Page { prefixes, spans, read_at: now };

        // A full page may omit partitions, so only an empty page indicates a failure.
        if self.queue_page(queue, &page, None, now) {
            self.pages.keep(page, queue.prefix());
        } else {
            for EventCursor { partition, .. } in &requested {
                queue.cursors.entry(*partition).and_modify(|cursor| cursor.has_failed = true);
            }
        }
        self.offer_first_token(queue, now);
    }

    /// Advances a watcher's cursors over a page, in all partitions or in those of one source. Returns
    /// whether any cursor has advanced.
    fn queue_page<P: Pool>(
        &self,
        queue: &mut Queue<P>,
        page: &Page,
        source: Option<Source>,
        now: Time,
    ) -> bool {
        let mut items = Vec::new();
        let mut has_advanced = false;
        for span in &page.spans {
            let Some(cursor) = queue.cursors.get(&span.partition) else { continue };
            let Some(feed) = self.feeds.get(&span.partition) else { continue };
            if source.is_some() && Source::of(cursor, feed) != source {
                continue;
            }
            let Some((after, through)) =
                queue.advance(span.partition, span.read.clone(), feed.through)
            else {
                continue;
            };

            has_advanced = true;
            let is_next =
                |item: &&Item| after < item.event.version && item.event.version <= through;
            items.extend(span.items.iter().filter(is_next).cloned());
        }
        queue.push_own(items, now);
        has_advanced
    }
}

#[cfg(test)]
mod tests;
