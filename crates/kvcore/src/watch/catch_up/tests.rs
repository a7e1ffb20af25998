use placement::PartitionId;

use super::*;
use crate::partition::{Change, KeyEvent};
use crate::watch::events::PartitionUpdate;
use crate::watch::{CountingPool, Next, Notification, Pools, Scope, Subscription};

const NOW: Time = Time::ZERO;
const PARTITION: PartitionId = PartitionId::new(0);
/// The versions at which the keys `a` and `b` have changed. All other changes are of the key `hot`.
const A: [u64; 2] = [100, 19_000];
const B: [u64; 1] = [5000];

/// A node that follows one partition.
struct Fixture {
    feeds: Feeds<()>,
    reads: usize,
}

impl Fixture {
    fn new(head: u64, prefixes: &[&str]) -> Self {
        let mut feed = Feed::new(PARTITION, NodeId::from_u128(1), NOW);
        feed.is_started = true;
        feed.through = Version(head);

        let mut feeds = Feeds::default();
        feeds.feeds.insert(PARTITION, feed);
        prefixes.iter().for_each(|prefix| feeds.add_prefix(prefix.as_bytes()));
        Self { feeds, reads: 0 }
    }

    fn head(&mut self) -> &mut Version {
        &mut self.feeds.feeds.get_mut(&PARTITION).unwrap().through
    }

    /// Resumes a watch, and returns the versions of its events.
    fn resume(&mut self, prefix: &'static str, after: u64) -> Vec<u64> {
        self.feeds.add_prefix(prefix.as_bytes());
        let pool = || CountingPool::new(usize::MAX);
        let pools = Pools { queues: pool(), cursors: pool() };
        let subscription = Subscription { prefix: prefix.into(), ..Subscription::default() };
        let mut queue = Queue::new(Scope::single(PARTITION), subscription, pools, (NOW, NOW));

        // No token is queued, so the feeds need no history.
        queue.has_begun = true;
        let cursor = Cursor { after: Version(after), target: *self.head(), has_failed: false };
        queue.cursors.insert(PARTITION, cursor);

        while let Some(source) = self.feeds.sources(&queue).pop_first() {
            let Some(request) = self.feeds.next_read(&mut queue, source, NOW) else { continue };
            let found = self.read(&request);
            self.feeds.apply_page(&mut queue, request, found, NOW);
        }

        let mut versions = Vec::new();
        while let Next::Send(Notification::Event(item)) = queue.pop(NOW) {
            versions.push(item.event.version.get());
        }
        versions
    }

    fn read(&mut self, request: &PageRequest) -> EventsFound {
        self.reads += 1;
        let through = *self.head();

        let event = |version| {
            let key = match version {
                _ if A.contains(&version) => "a",
                _ if B.contains(&version) => "b",
                _ => "hot",
            };
            KeyEvent { version: Version(version), change: Change::Put, key: key.into() }
        };
        let events = (request.cursors[0].after.get() + 1..=through.get()).map(event);
        let is_wanted = |it: &KeyEvent| request.prefixes.as_ref().is_none_or(|all| all.matches(it));
        let events = events.filter(is_wanted).collect();

        let update = PartitionUpdate { partition: PARTITION, events, through, seen: LogIndex(0) };
        EventsFound { updates: vec![update], ..EventsFound::default() }
    }
}

#[test]
fn watchers_of_quiet_prefixes_share_one_read() {
    let mut node = Fixture::new(20_000, &["a", "b"]);
    for _ in 0..200 {
        assert_eq!(node.resume("a", 10), A);
        assert_eq!(node.resume("a", A[0]), A[1..]);
        assert_eq!(node.resume("b", 10), B);
    }
    assert_eq!(node.reads, 1);
}

#[test]
fn a_page_serves_no_other_prefix_and_no_other_versions() {
    let mut node = Fixture::new(10_000, &[]);
    assert_eq!(node.resume("a", 1000), [0; 0]);
    assert_eq!(node.resume("b", 1000), B);
    assert_eq!(node.resume("a", 10), A[..1]);

    *node.head() = Version(20_000);
    assert_eq!(node.resume("a", 10), A);
    assert_eq!(node.reads, 4);
}

#[test]
fn a_busy_prefix_does_not_keep_the_others_from_sharing() {
    for busy in ["hot", ""] {
        let mut node = Fixture::new(20_000, &[busy]);
        for _ in 0..100 {
            assert_eq!(node.resume("a", 10), A);
        }
        assert!(node.reads <= 2, "{} reads", node.reads);
    }
}

#[test]
fn the_kept_pages_are_bounded_and_end_with_their_history() {
    let mut node = Fixture::new(0, &[]);
    for start in (0..20_000).step_by(2000) {
        *node.head() = Version(start + 2000);
        assert_eq!(node.resume("", start).len(), 2000);
    }

    let spans = node.feeds.pages.recent(NOW).flat_map(|page| &page.spans);
    let bytes: usize = spans.flat_map(|span| span.items.iter()).map(Item::bytes).sum();
    assert!((1..=1 << 20).contains(&bytes), "{bytes}");

    node.feeds.clear();
    assert_eq!(node.feeds.pages.recent(NOW).count(), 0);
}
