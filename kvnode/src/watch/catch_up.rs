//! Reads stored events for a watcher that is behind, because it has resumed or was too slow.
//!
//! When its queue is empty, the watcher requests a page from each origin. Each read runs in its own
//! task and puts the page into the queue. There the page is charged and can be dropped, even if the
//! watcher stops reading.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvcore::{LogIndex, Version};
use placement::NodeId;
use tokio::time::sleep;

use super::batch::Item;
use super::feed::Feed;
use super::watcher::{Cursor, Queue, Watcher};
use super::{Shared, State};
use crate::rpc::events::{EventCursor, EventsFound, RESPONSE_MARGIN};

/// Delay before a failed read is retried.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Identifies the partitions that one request reads. Failed partitions are read separately from the
/// others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Source {
    node: NodeId,
    is_retry: bool,
}

impl Source {
    /// Returns `None` if the watcher is not behind, or must wait until the partition is available.
    fn of(cursor: &Cursor, feed: &Feed) -> Option<Self> {
        let is_parked = cursor.has_failed && feed.is_unavailable();
        (cursor.after < feed.through && !is_parked)
            .then_some(Self { node: feed.origin, is_retry: cursor.has_failed })
    }
}

/// Reads one page for a watcher, and returns `source`.
pub(super) async fn read_page(
    shared: Arc<Shared>,
    watcher: Arc<Watcher>,
    source: Source,
) -> Source {
    if source.is_retry {
        sleep(RETRY_DELAY).await;
    }
    let _slot = shared.page_reads.acquire(source.node).await;
    // The origins may have changed during the wait.
    let cursors = shared.state().cursors(&watcher, source);
    if !cursors.is_empty() {
        let now = Instant::now();
        let found =
            shared.router.events(source.node, cursors.clone(), None, now, RESPONSE_MARGIN).await;
        let mut state = shared.state();
        state.trim_queues(&shared.budget);
        watcher.update(|queue| state.apply_page(queue, source.node, &cursors, found));
        state.offer_first_token(&watcher, &shared.budget);
    }
    source
}

impl State {
    /// Returns the sources from which a watcher can read its missed events.
    pub(super) fn sources(&self, watcher: &Watcher) -> BTreeSet<Source> {
        let queue = watcher.queue();
        let cursors = queue.cursors.iter();
        cursors.filter_map(|(id, cursor)| Source::of(cursor, self.feeds.get(id)?)).collect()
    }

    /// Returns the cursors to read from a source, ordered by partition.
    fn cursors(&self, watcher: &Watcher, source: Source) -> Vec<EventCursor> {
        let queue = watcher.queue();
        let cursors = queue.cursors.iter().filter_map(|(partition, cursor)| {
            let feed = self.feeds.get(partition)?;
            (Source::of(cursor, feed) == Some(source))
                .then(|| feed.cursor(*partition, cursor.after, LogIndex(0)))
        });
        cursors.collect()
    }

    fn apply_page(
        &mut self,
        queue: &mut Queue,
        source: NodeId,
        requested: &[EventCursor],
        found: EventsFound,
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
        queue.push_own(items);

        // A full page may omit partitions, so only an empty page indicates a failure.
        if !has_advanced {
            for EventCursor { partition, .. } in requested {
                queue.cursors.entry(*partition).and_modify(|cursor| cursor.has_failed = true);
            }
        }
    }
}
