use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt;
use kvcore::message::{NodeHeartbeat, PeerMessage};
use kvcore::{GroupId, Revision};
use raft::eraftpb::{Entry, Message};

use super::support::soon;
use crate::rpc::messages::PeerRequest;
use crate::runtime::memory::Pool;
use crate::transport::calls::{CallError, NotSent, calls};
use crate::transport::outbox::outbox;

fn large_message(bytes: usize) -> PeerMessage {
    let entry = Entry { data: Bytes::from(vec![0; bytes]), ..Entry::default() };
    let mut message = Message::default();
    message.mut_entries().push(entry);
    PeerMessage::Raft { group: GroupId::from_raw(1), message }
}

#[test]
fn an_outbox_that_is_full_drops_the_newest() {
    let (outbox, task) = outbox(Pool::new(64 << 20));
    let heartbeat = NodeHeartbeat {
        revision: Revision(1),
        disk_ok: true,
        epoch: placement::Epoch::new(1),
        ..NodeHeartbeat::default()
    };
    for _ in 0..5000 {
        outbox.send(vec![PeerMessage::Heartbeat(heartbeat)]);
    }
    assert_eq!(task.queued_batches(), 1024);
}

#[test]
fn peers_that_read_nothing_share_one_pool_and_leave_memory_for_the_others() {
    let pool = Pool::new(32 << 20);
    let stalled: Vec<_> = (0..3).map(|_| outbox(pool.clone())).collect();
    for _ in 0..100 {
        stalled.iter().for_each(|(outbox, _)| outbox.send(vec![large_message(1 << 20)]));
    }
    assert!((24 << 20..30 << 20).contains(&pool.used()), "{}", pool.used());

    let (outbox_of_stalled, task) = &stalled[0];
    let before = task.queued_batches();
    outbox_of_stalled.send(vec![large_message(1 << 20), large_message(0)]);
    assert_eq!(task.queued_batches(), before + 1, "a message without data was dropped");

    let (healthy, task) = outbox(pool.clone());
    (0..2).for_each(|_| healthy.send(vec![large_message(1 << 20)]));
    assert_eq!(task.queued_batches(), 2);
    drop((stalled, healthy, task));
    assert_eq!(pool.used(), 0);
}

#[test]
fn a_few_small_appends_follow_a_value_that_fills_the_pool() {
    let (outbox, task) = outbox(Pool::new(8 << 20));
    (0..2).for_each(|_| outbox.send(vec![large_message(16 << 20)]));
    assert_eq!(task.queued_batches(), 1);
    (0..100).for_each(|_| outbox.send(vec![large_message(32 << 10)]));
    assert!((2..12).contains(&task.queued_batches()), "{}", task.queued_batches());
}

#[tokio::test]
async fn an_abandoned_request_releases_its_memory_while_the_queue_is_stuck() {
    let (calls, _task) = calls();
    let key = Bytes::from(vec![0; 100]);
    let (partition, consistency) = (placement::PartitionId::new(0), kvapi::Consistency::Stale);
    let request = PeerRequest::Read { partition, key: key.clone(), consistency };
    assert!(calls.call(request, soon()).now_or_never().is_none());
    assert!(key.is_unique());
}

#[tokio::test]
async fn a_full_request_queue_rejects_immediately() {
    let (calls, _task) = calls();
    let mut waiting = Vec::new();
    for _ in 0..4096 {
        let mut call = Box::pin(calls.call(PeerRequest::Identify, soon()));
        assert!(call.as_mut().now_or_never().is_none());
        waiting.push(call);
    }
    let rejected = calls.call(PeerRequest::Identify, soon()).now_or_never();
    assert_eq!(rejected, Some(Err(CallError::NotSent(NotSent::Overloaded))));
}

#[tokio::test]
async fn a_request_that_expires_in_the_queue_was_not_sent() {
    let (calls, _task) = calls();
    let deadline = Instant::now() + Duration::from_millis(20);
    let expired = calls.call(PeerRequest::Identify, deadline).await;
    assert_eq!(expired, Err(CallError::NotSent(NotSent::Expired)));
}
