use placement::NodeId;

use super::*;
use crate::http::tests::fake::first_view;
use crate::watch::freshness::Freshness;
use crate::watch::token::History;

const FIRST: PartitionId = PartitionId::new(0);
const SECOND: PartitionId = PartitionId::new(1);

/// A watcher of the keys that start with `a`, in two partitions.
struct Fixture {
    budget: Budget,
    watcher: Watcher,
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
        let budget = Budget::new(&Pool::new(1 << 20));
        let watcher =
            Watcher::new(Scope { first: 0, count: 2 }, subscription, Instant::now(), &budget);
        for &(partition, after, head) in cursors {
            let cursor = Cursor { after: Version(after), target: Version(head), has_failed: false };
            watcher.queue().cursors.insert(partition, cursor);
        }
        Self { budget, watcher }
    }

    /// Advances a feed over events with these versions.
    fn live(&self, partition: PartitionId, versions: RangeInclusive<u64>) {
        let advance = Version(versions.start() - 1)..=Version(*versions.end());
        let items = versions.map(|version| item(partition, version)).collect();
        let batch = Batch::new(items, &self.budget.queues);
        self.watcher.update(|it| it.push_live(&batch, &Advances::from([(partition, advance)])));
    }

    /// Pops the events before the next token, and returns their versions.
    fn events(&self) -> Vec<u64> {
        let next = || match self.watcher.queue().pop() {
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
        let (history, versions) = (History::of(&first_view()), heads.map(Version).to_vec());
        let heads = Position { history, first: FIRST, versions, anchors: Vec::new() };
        let mut queue = self.watcher.queue();
        let freshness = Freshness { confirmed_at, ..Freshness::default() };
        queue.push_token(&heads, &Token::new(&heads, freshness, &self.budget.queues));
        let Next::Send(Notification::Progress(progress)) = queue.pop() else { panic!("no token") };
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
    assert_eq!(fixture.watcher.queue().pop(), Next::Send(Notification::Event(item(FIRST, 1))));
    fixture.watcher.update(Queue::rewind);
    assert_eq!(fixture.budget.pool.used(), CURSOR_BYTES);
    assert_eq!(fixture.watcher.queue().pop(), Next::CatchUp);
    assert_eq!(fixture.token([100, 0]), [1, 0]);
}

#[test]
fn a_watcher_that_has_fallen_behind_is_not_as_fresh_as_its_feeds() {
    let (earlier, later) = (Some(Time::from_nanos(1)), Some(Time::from_nanos(2)));
    let fixture = Fixture::new(&[]);
    assert_eq!(fixture.progress([0, 0], earlier).freshness.confirmed_at, earlier);
    fixture.live(FIRST, 1..=3);
    fixture.watcher.update(Queue::rewind);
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
    assert!(fixture.watcher.queue().cursors.is_empty());
}

#[test]
fn a_token_does_not_go_back_while_this_node_is_behind_the_watcher() {
    let fixture = Fixture::new(&[(FIRST, 5, 3)]);
    assert!(fixture.watcher.queue().is_token_due(|_| false));
    assert_eq!(fixture.token([3, 9]), [5, 9]);
}

#[test]
fn catching_up_leaves_no_gap_and_stops_at_the_head() {
    let fixture = Fixture::new(&[(FIRST, 2, 9)]);
    let advance = |after, through| {
        let read = Version(after)..=Version(through);
        let queued = fixture.watcher.queue().advance(FIRST, read, Version(9));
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
    let mut queue = fixture.watcher.queue();
    assert!(!queue.is_token_due(|_| true), "a surviving replica may have the events");
    queue.postpone(&item(FIRST, 3));
    assert!(!queue.is_token_due(|_| false));
    assert!(queue.is_token_due(|_| true));
}

#[test]
fn the_first_token_of_a_full_resume_waits_for_an_unavailable_partition() {
    let subscription = Subscription { needs_full_resume: true, ..Subscription::default() };
    let fixture = Fixture::with_subscription(&[(FIRST, 2, 9)], subscription);
    let mut queue = fixture.watcher.queue();
    queue.postpone(&item(FIRST, 3));
    assert!(!queue.is_token_due(|_| true));
}

#[test]
fn a_watcher_whose_cursors_do_not_fit_is_ended() {
    let fixture = Fixture::new(&[]);
    let _others = fixture.budget.cursors.charge(fixture.budget.cursors.limit());
    fixture.live(FIRST, 1..=3);
    fixture.watcher.update(Queue::rewind);
    fixture.live(FIRST, 4..=5);
    assert_eq!(fixture.watcher.queue().pop(), Next::End);
}
