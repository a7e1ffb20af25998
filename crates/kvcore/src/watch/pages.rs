//! The pages of missed events that a node has read last.
//!
//! Watchers tend to resume together, from similar positions. A replica must read all events of a range to
//! find those of a prefix, so a page is read for the prefixes of all watchers, and then serves them all.
//! Within one history, events never change.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::time::Duration;

use placement::PartitionId;

use super::Item;
use crate::partition::Prefixes;
use crate::{Time, Version};

/// The limits for all pages of a node. A watcher that is behind looks at each page.
const BYTES_MAX: usize = 1 << 20;
const COUNT_MAX: usize = 16;
/// How long a page is used, and how long pages are read for one prefix after a crowded page.
const LIFETIME: Duration = Duration::from_secs(10);
/// A page is crowded if it has more events than this for other prefixes than its reader's.
const OTHER_EVENTS_MAX: usize = 1000;

/// The recent pages, oldest first, so that each can continue the earlier ones.
#[derive(Debug, Default)]
pub(super) struct Pages {
    pages: VecDeque<Page>,
    bytes: usize,
    crowded_until: Time,
}

#[derive(Debug)]
pub(super) struct Page {
    /// `None` for all keys.
    pub prefixes: Option<Prefixes>,
    pub spans: Vec<Span>,
    pub read_at: Time,
}

/// The events of one partition that match the page's prefixes.
#[derive(Debug)]
pub(super) struct Span {
    pub partition: PartitionId,
    /// The span has the events after the start, up to the end.
    pub read: RangeInclusive<Version>,
    pub items: Box<[Item]>,
}

impl Pages {
    pub fn recent(&self, now: Time) -> impl Iterator<Item = &Page> {
        self.pages.iter().filter(move |page| now < page.read_at + LIFETIME)
    }

    /// Returns whether a busy prefix would fill a page that is read for all watchers.
    pub fn is_crowded(&self, now: Time) -> bool {
        now < self.crowded_until
    }

    /// Keeps a page that a watcher of `prefix` has read, unless it would displace most others.
    pub fn keep(&mut self, page: Page, prefix: &[u8]) {
        let others = page.items().filter(|item| !item.event.key.starts_with(prefix));
        if others.count() > OTHER_EVENTS_MAX {
            self.crowded_until = page.read_at + LIFETIME;
        }

        let bytes = page.bytes();
        if bytes > BYTES_MAX / 2 {
            return;
        }
        self.bytes += bytes;
        self.pages.push_back(page);

        while self.bytes > BYTES_MAX || self.pages.len() > COUNT_MAX {
            let oldest = self.pages.pop_front().expect("only pages exceed the limits");
            self.bytes -= oldest.bytes();
        }
    }
}

impl Page {
    /// Returns whether the page has all events for a watcher of this prefix.
    pub fn covers(&self, prefix: &[u8]) -> bool {
        self.prefixes.as_ref().is_none_or(|prefixes| prefixes.covers(prefix))
    }

    fn items(&self) -> impl Iterator<Item = &Item> {
        self.spans.iter().flat_map(|span| span.items.iter())
    }

    fn bytes(&self) -> usize {
        let prefixes = self.prefixes.iter().flat_map(Prefixes::iter);
        let prefix_bytes: usize = prefixes.map(|it| size_of_val(it) + it.len()).sum();
        let item_bytes: usize = self.items().map(Item::bytes).sum();
        prefix_bytes + item_bytes + size_of_val(&self.spans[..])
    }
}
