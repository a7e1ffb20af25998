//! Tests of reads and watches on a single-node cluster.

use std::cell::Cell;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvcore::LogIndex;
use kvcore::partition::{Action, Condition, Lifetime, Write};
use kvcore::routing::writes::{Mode, WriteRequest};
use kvcore::watch::events::EventCursor;
use kvredis::Reply;
use kvredis::operation::{Lookup, PartialRead};
use tempfile::TempDir;

use super::{Node, TIMEOUT, address, config, options, read, ready, wait_for, within, write};
use crate::router::reads::{Item, Part, Read, ReadConsistency};
use crate::runtime::clock;
use crate::watch::{Notification, Position, Subscription, WatchHandle};

pub(super) async fn single_node(dir: &TempDir) -> Node {
    let node = Node::start(config("n1", dir.path())).await.unwrap();
    node.init(vec![address(&node)], options()).await.unwrap();
    ready(&[&node]).await;
    node
}

/// Writes a key `times` times.
async fn put(node: &Node, key: &'static str, lifetime: Lifetime, times: usize) {
    let action = Action::Put { value: "v".into(), content_type: None, lifetime };
    let write =
        Write { key: key.into(), action, condition: Condition::Always, idempotency_key: None };
    let request = WriteRequest::new(Mode::Independent, vec![write; times]);
    node.router().write(request, within(TIMEOUT)).await.unwrap();
}

async fn next(watching: &mut WatchHandle) -> Notification {
    tokio::time::timeout(TIMEOUT, watching.next()).await.unwrap().expect("the watch is still open")
}

/// Collects the versions of the events that precede the next event for `key`.
async fn versions_before(watching: &mut WatchHandle, key: &str) -> Vec<u64> {
    let mut versions = Vec::new();
    let deadline = within(TIMEOUT).deadline;
    loop {
        assert!(Instant::now() < deadline, "nothing of {key} after {} events", versions.len());
        match next(watching).await {
            Notification::Event(item) if item.event.key == key => return versions,
            Notification::Event(item) => versions.push(item.event.version.get()),
            Notification::Progress(_) | Notification::Freshness(_) => {}
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watcher_that_catches_up_over_several_pages_receives_each_change_once() {
    let dir = TempDir::new().unwrap();
    let node = single_node(&dir).await;
    let watch = async |from| {
        let interest = Subscription { prefix: "{t}".into(), ..Subscription::default() };
        node.watches().open(interest, from, within(TIMEOUT).deadline).await.unwrap()
    };
    let mut early = watch(None).await;
    let Notification::Progress(first) = next(&mut early).await else {
        panic!("a token comes first")
    };
    for _ in 0..12 {
        put(&node, "{t}k", Lifetime::Unlimited, 100).await;
    }
    write(&node, "{t}before", b"v").await;
    assert_eq!(versions_before(&mut early, "{t}before").await.len(), 1200);

    let mut late = watch(Position::decode(&first.token)).await;
    // The second page is read after this.
    write(&node, "{t}meanwhile", b"v").await;
    assert_eq!(versions_before(&mut late, "{t}meanwhile").await.len(), 1201);
    write(&node, "{t}after", b"v").await;
    let again = versions_before(&mut late, "{t}after").await;
    assert!(again.is_empty(), "{again:?}");
    drop((early, late));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_for_events_sleeps_until_its_partition_is_written() {
    let dir = TempDir::new().unwrap();
    let node = single_node(&dir).await;
    let partition = node.view().load().unwrap().ring.partition_of(b"k");
    let (kept, _) =
        node.router().keep_events(partition, false, within(TIMEOUT).deadline).await.unwrap();
    let (store, since) = (node.router().store(), kept.since);
    let mut cursor = EventCursor { partition, after: since, kept_since: since, seen: LogIndex(0) };
    wait_for("a current replica", async || {
        store.has_current_events(partition).then_some(()).ok_or(())
    })
    .await;

    let polls = Cell::new(0);
    let mut idle =
        Box::pin(store.events(vec![cursor], None, Instant::now() + Duration::from_millis(500)));
    let counted = std::future::poll_fn(|context| {
        polls.set(polls.get() + 1);
        idle.as_mut().poll(context)
    });
    let found = counted.await;
    assert!(polls.get() < 10 && found.unserved.is_empty(), "{} polls: {found:?}", polls.get());
    drop(idle);

    // A write races with each request. A lost wake-up would return no event.
    for _ in 0..50 {
        let events = store.events(vec![cursor], None, within(TIMEOUT).deadline);
        let (found, _) = tokio::join!(events, write(&node, "k", b"v"));
        assert_eq!(found.updates[0].events.len(), 1, "{found:?}");
        (cursor.after, cursor.seen) = (found.updates[0].through, found.updates[0].seen);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expired_value_is_absent_although_nothing_was_logged_since() {
    let dir = TempDir::new().unwrap();
    let node = single_node(&dir).await;
    let partition = node.view().load().unwrap().ring.partition_of(b"k");
    let replica = node.groups().load().of_partition(partition).unwrap().replica.clone().unwrap();
    // Repeat, because the leader may happen to delete the expired key first.
    for _ in 0..10 {
        put(&node, "k", Lifetime::Millis(5), 1).await;
        let expired_ms = replica.gate.applied_clock_ms() + 10;
        wait_for("its expiry", async || {
            let now_ms = replica.gate.clock_ms(clock::now());
            if now_ms >= expired_ms { Ok(()) } else { Err(now_ms) }
        })
        .await;
        assert_eq!(read(&node, "k").await, None);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_of_several_keys_hides_an_expired_value_although_nothing_was_logged_since() {
    let dir = TempDir::new().unwrap();
    let node = single_node(&dir).await;
    let partition = node.view().load().unwrap().ring.partition_of(b"{t}");
    let replica = node.groups().load().of_partition(partition).unwrap().replica.clone().unwrap();
    put(&node, "{t}kept", Lifetime::Millis(600_000), 1).await;
    // Repeat, because the leader may happen to delete the expired key first.
    for with_values in [false, true].repeat(5) {
        put(&node, "{t}expired", Lifetime::Millis(5), 1).await;
        let expired_ms = replica.gate.applied_clock_ms() + 10;
        wait_for("its expiry", async || {
            let now_ms = replica.gate.clock_ms(clock::now());
            if now_ms >= expired_ms { Ok(()) } else { Err(now_ms) }
        })
        .await;
        let lookup = if with_values { Lookup::ValueIfString } else { Lookup::Exists };
        let read = Read {
            part: Part::Reply(PartialRead::Lookup(lookup)),
            consistency: ReadConsistency::Snapshot,
            ..Read::of(["{t}expired".into(), "{t}kept".into()])
        };
        let expected = match with_values {
            true => [Reply::Null, Reply::text("v")],
            false => [Reply::flag(false), Reply::flag(true)],
        };
        let items = node.router().read_list(read, within(TIMEOUT)).await.unwrap().value;
        assert_eq!(items[..], expected.map(Item::Reply));
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_read_leaves_expiring_keys_to_the_leader() {
    let dir = TempDir::new().unwrap();
    let node = single_node(&dir).await;
    let key = Bytes::from("k");
    let partition = node.view().load().unwrap().ring.partition_of(&key);
    for (lifetime, is_served) in [(Lifetime::Unlimited, true), (Lifetime::Millis(600_000), false)] {
        put(&node, "k", lifetime, 1).await;
        let response = node.router().store().read_as_follower(partition, &key, LogIndex(0)).await;
        assert_eq!(response.is_some(), is_served, "{lifetime:?}");
    }
    node.stop().await;
}
