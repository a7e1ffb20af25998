use std::cell::RefCell;

use placement::NodeId;

use super::*;
use crate::cluster::tests::bootstrapped;
use crate::watch::{CountingPool, Freshness, HistoryId};

const NOW: Time = Time::ZERO;
const POOL_BYTES: usize = 1 << 20;
const FIRST: PartitionId = PartitionId::new(0);
const SECOND: PartitionId = PartitionId::new(1);

/// A watcher of the keys that start with `a`, in two partitions.
struct Fixture {
    pools: Pools<CountingPool>,
    queue: RefCell<Queue<CountingPool>>,
}

impl Fixture {
    /// Each cursor is given as the partition, the watcher's version and the feed's head.
    fn new(cursors: &[(PartitionId, u64, u64)]) -> Self {
        Self::with_subscription(
            cursors,
            Subscription { prefix: "a".into(), ..Subscription::default() },
        )
    }

    fn with_subscription(cursors: &[(PartitionId, u64, u64)], subscription: Subscription) -> Self {
        let pools =
            Pools { queues: CountingPool::new(POOL_BYTES), cursors: CountingPool::new(POOL_BYTES) };
        let scope = Scope { first: 0, count: 2 };
        let mut queue = Queue::new(scope, subscription, pools.clone(), (NOW, NOW));
        for &(partition, after, head) in cursors {
            let cursor = Cursor { after: Version(after), target: Version(head), has_failed: false };
            queue.cursors.insert(partition, cursor);
        }
        Self { pools, queue: RefCell::new(queue) }
    }

    /// Advances a feed over events with these versions.
    fn live(&self, partition: PartitionId, versions: RangeInclusive<u64>) {
        let advance = Version(versions.start() - 1)..=Version(*versions.end());
        let items = versions.map(|version| item(partition, version)).collect();
        let batch = Batch::new(items, &self.pools.queues, NOW);
        self.queue.borrow_mut().push_live(&batch, &Advances::from([(partition, advance)]));
    }

    /// Pops the events before the next token, and returns their versions.
    fn events(&self) -> Vec<u64> {
        let next = || match self.queue.borrow_mut().pop(NOW) {
            Next::Send(Notification::Event(item)) => Some(item.event.version.get()),
            Next::Send(Notification::Progress(_) | Notification::Freshness(_))
            | Next::CatchUp
            | Next::Wait
            | Next::End => None,
        };
        std::iter::from_fn(next).collect()
    }

    /// Returns the versions in the token that the watcher gets when the feeds are at these heads.
    fn token(&self, heads: [u64; 2]) -> Vec<u64> {
        let progress = self.progress(heads, None);
        Position::decode(&progress.token).unwrap().versions.iter().map(|it| it.get()).collect()
    }

    fn progress(&self, heads: [u64; 2], confirmed_at: Option<Time>) -> Arc<Progress> {
        let (history, versions) =
            (HistoryId::of(&bootstrapped(&["a", "b", "c"])), heads.map(Version).to_vec());
        let heads = Position { history, first: FIRST, versions, anchors: Vec::new() };
        let mut queue = self.queue.borrow_mut();
        let freshness = Freshness { confirmed_at, ..Freshness::default() };
        queue.push_token(&heads, &Token::new(&heads, freshness, &self.pools.queues, NOW), NOW);
        let Next::Send(Notification::Progress(progress)) = queue.pop(NOW) else {
            panic!("no token")
        };
        progress
    }
}

fn item(partition: PartitionId, version: u64) -> Item {
    let event = KeyEvent { version: Version(version), change: Change::Put, key: "a".into() };
    Item { partition, event, anchor: None, source: NodeId::from_u128(1) }
}

#[test]
fn a_dropped_queue_frees_its_memory_and_is_read_again_from_the_first_unsent_event() {
    let fixture = Fixture::new(&[]);
    fixture.live(FIRST, 1..=100);
    assert_eq!(
        fixture.queue.borrow_mut().pop(NOW),
        Next::Send(Notification::Event(item(FIRST, 1)))
    );
    fixture.queue.borrow_mut().rewind();
    assert_eq!((fixture.pools.queues.used(), fixture.pools.cursors.used()), (0, CURSOR_BYTES));
    assert_eq!(fixture.queue.borrow_mut().pop(NOW), Next::CatchUp);
    assert_eq!(fixture.token([100, 0]), [1, 0]);
}

#[test]
fn a_watcher_that_has_fallen_behind_is_not_as_fresh_as_its_feeds() {
    let (earlier, later) = (Some(Time::from_nanos(1)), Some(Time::from_nanos(2)));
    let fixture = Fixture::new(&[]);
    assert_eq!(fixture.progress([0, 0], earlier).freshness.confirmed_at, earlier);
    fixture.live(FIRST, 1..=3);
    fixture.queue.borrow_mut().rewind();
    let expected = Freshness { confirmed_at: earlier, behind: vec![FIRST], unavailable: vec![] };
    assert_eq!(fixture.progress([3, 0], later).freshness, expected);
}

#[test]
fn a_watcher_that_is_behind_in_one_partition_gets_live_events_only_of_the_other() {
    let fixture = Fixture::new(&[(FIRST, 2, 5)]);
    fixture.live(FIRST, 6..=7);
    fixture.live(SECOND, 11..=12);
    assert_eq!(fixture.events(), [11, 12]);
}

#[test]
fn events_that_another_node_has_sent_are_not_sent_again() {
    let fixture = Fixture::new(&[(FIRST, 5, 3)]);
    fixture.live(FIRST, 4..=7);
    assert_eq!(fixture.events(), [6, 7]);
    assert!(fixture.queue.borrow_mut().cursors.is_empty());
}

#[test]
fn a_token_does_not_go_back_while_this_node_is_behind_the_watcher() {
    let fixture = Fixture::new(&[(FIRST, 5, 3)]);
    assert!(fixture.queue.borrow_mut().is_token_due(|_| false));
    assert_eq!(fixture.token([3, 9]), [5, 9]);
}

#[test]
fn catching_up_leaves_no_gap_and_stops_at_the_head() {
    let fixture = Fixture::new(&[(FIRST, 2, 9)]);
    let advance = |after, through| {
        let read = Version(after)..=Version(through);
        let queued = fixture.queue.borrow_mut().advance(FIRST, read, Version(9));
        queued.map(|(after, through)| (after.get(), through.get()))
    };
    assert_eq!(advance(3, 6), None);
    assert_eq!(advance(2, 6), Some((2, 6)));
    assert_eq!(advance(2, 12), Some((6, 9)));
    fixture.live(FIRST, 10..=12);
    assert_eq!(fixture.events(), [10, 11, 12]);
}

#[test]
fn the_first_token_waits_for_missed_events_unless_they_cannot_be_read() {
    let fixture = Fixture::new(&[(FIRST, 2, 9)]);
    let mut queue = fixture.queue.borrow_mut();
    assert!(!queue.is_token_due(|_| true), "a surviving replica may have the events");
    queue.postpone(&item(FIRST, 3));
    assert!(!queue.is_token_due(|_| false));
    assert!(queue.is_token_due(|_| true));
}

#[test]
fn the_first_token_of_a_full_resume_waits_for_an_unavailable_partition() {
    let subscription = Subscription { needs_full_resume: true, ..Subscription::default() };
    let fixture = Fixture::with_subscription(&[(FIRST, 2, 9)], subscription);
    let mut queue = fixture.queue.borrow_mut();
    queue.postpone(&item(FIRST, 3));
    assert!(!queue.is_token_due(|_| true));
}

#[test]
fn a_watcher_whose_cursors_do_not_fit_is_ended() {
    let fixture = Fixture::new(&[]);
    let _others = fixture.pools.cursors.charge(POOL_BYTES);
    fixture.live(FIRST, 1..=3);
    fixture.queue.borrow_mut().rewind();
    fixture.live(FIRST, 4..=5);
    assert_eq!(fixture.queue.borrow_mut().pop(NOW), Next::End);
}
