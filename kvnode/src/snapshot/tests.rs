//! Tests of transfer rates in simulated time, and of the budgets that transfers share.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use kvcore::cluster::TransferLimits;
use placement::NodeId;
use storage::{Database, DiskGuard, StorageSettings};
use tokio::sync::watch;

use super::disk::{DiskClaims, Fit, disk_bytes_left};
use super::limits::Slots;
use super::memory::chunk_memory;
use super::stalled::StalledSources;
use super::throttle::{Bucket, Direction, Throttle, Verdict};
use crate::runtime::memory::{Memory, Purpose};

const CHUNK: u64 = 1 << 20;
const STEP: Duration = Duration::from_millis(1);

/// Returns the bytes that pass the bucket in `steps` steps, with `rate` giving the rate at each
/// step.
fn moved(mut bucket: Bucket, start: Instant, steps: u32, rate: impl Fn(u32) -> u64) -> u64 {
    let mut moved = 0;
    for step in 0..steps {
        while bucket.try_acquire(start + STEP * step, rate(step), CHUNK) == Verdict::Proceed {
            moved += CHUNK;
        }
    }
    moved
}

#[test]
fn twice_the_rate_moves_twice_the_bytes() {
    let start = Instant::now();
    let at = |rate: u64| moved(Bucket::new(start, rate), start, 10_000, |_| rate);
    let (slow, fast) = (at(10 << 20), at(20 << 20));
    // The rate over ten seconds, plus a burst of at most one chunk.
    assert!((100 * CHUNK..=101 * CHUNK).contains(&slow), "{slow}");
    assert!((200 * CHUNK..=201 * CHUNK).contains(&fast), "{fast}");
}

#[test]
fn a_rate_of_less_than_a_chunk_a_second_is_kept_too() {
    let start = Instant::now();
    let rate = CHUNK / 4;
    let slow = moved(Bucket::new(start, rate), start, 60_000, |_| rate);
    assert!((15 * CHUNK..=16 * CHUNK).contains(&slow), "{slow}");
}

#[test]
fn nothing_moves_while_paused_and_no_burst_follows() {
    let start = Instant::now();
    let rate = 10 << 20;
    // Two seconds running, eight paused, and two running.
    let paused = |step| if (2000..10_000).contains(&step) { 0 } else { rate };
    let with_a_pause = moved(Bucket::new(start, rate), start, 12_000, paused);
    let without = moved(Bucket::new(start, rate), start, 4000, |_| rate);
    assert!(with_a_pause.abs_diff(without) <= CHUNK, "{with_a_pause} and {without}");
    let mut bucket = Bucket::new(start, 0);
    assert_eq!(bucket.try_acquire(start + Duration::from_secs(3600), 0, CHUNK), Verdict::Paused);
}

#[test]
fn charges_add_debt_and_refunds_remove_it() {
    let start = Instant::now();
    let mut bucket = Bucket::new(start, CHUNK);
    assert_eq!(bucket.try_acquire(start, CHUNK, CHUNK), Verdict::Proceed);
    bucket.charge(CHUNK);
    assert_eq!(bucket.try_acquire(start, CHUNK, 0), Verdict::Wait(Duration::from_secs(2)));
    bucket.refund(CHUNK);
    assert_eq!(bucket.try_acquire(start, CHUNK, 0), Verdict::Wait(Duration::from_secs(1)));
    assert_eq!(bucket.try_acquire(start, 2 * CHUNK, 0), Verdict::Wait(Duration::from_millis(500)));
}

fn limits(bytes_per_second: u64, moves_per_node: u32) -> TransferLimits {
    TransferLimits { bytes_per_second, moves_per_node }
}

/// Yields until the other tasks on this thread are blocked.
async fn settle() {
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn a_paused_waiter_continues_immediately_when_resumed() {
    let (sender, receiver) = watch::channel(limits(0, 1));
    let throttle = Arc::new(Throttle::new(Direction::In, receiver));
    let waiting = tokio::spawn({
        let throttle = Arc::clone(&throttle);
        async move { throttle.acquire(CHUNK).await }
    });
    settle().await;
    assert!(!waiting.is_finished());
    sender.send_replace(limits(CHUNK, 1));
    waiting.await.unwrap();

    // Raising the rate also wakes a waiter that would have waited for years at the old rate.
    sender.send_replace(limits(1, 1));
    throttle.charge(CHUNK << 10);
    let waiting = tokio::spawn({
        let throttle = Arc::clone(&throttle);
        async move { throttle.acquire(CHUNK).await }
    });
    settle().await;
    assert!(!waiting.is_finished());
    sender.send_replace(limits(u64::MAX, 1));
    waiting.await.unwrap();
}

#[tokio::test]
async fn concurrent_transfers_follow_the_current_limit() {
    let (sender, receiver) = watch::channel(limits(1, 1));
    let slots = Slots::new(receiver);
    let first = slots.take().await;
    let next = |slots: &Slots| {
        let slots = slots.clone();
        tokio::spawn(async move { slots.take().await })
    };
    let second = next(&slots);
    settle().await;
    assert!(!second.is_finished());
    sender.send_replace(limits(1, 2));
    let second = second.await.unwrap();

    sender.send_replace(limits(1, 1));
    let third = next(&slots);
    drop(first);
    settle().await;
    assert!(!third.is_finished(), "one still runs");
    drop(second);
    let third = third.await.unwrap();
    let fourth = next(&slots);
    settle().await;
    assert!(!fourth.is_finished());
    drop(third);
    drop(fourth.await.unwrap());
}

#[tokio::test]
async fn chunks_take_turns_in_their_share_of_the_memory_and_the_largest_one_fits() {
    let memory = Memory::new(128 << 20);
    let (receiving, serving) = (chunk_memory(&memory), chunk_memory(&memory));
    let first = receiving.reserve_in_order(1 << 20).await;
    let mut large = Box::pin(receiving.reserve_in_order(17 << 20));
    assert!((&mut large).now_or_never().is_none());
    assert!(receiving.reserve_in_order(1).now_or_never().is_none(), "it must not overtake");
    assert!(serving.reserve_in_order(1 << 20).now_or_never().is_some());
    drop(first);
    let large = large.await;
    assert_eq!(memory.pool(Purpose::Transfers).used(), 17 << 20);
    drop(large);
    assert_eq!(memory.pool(Purpose::Transfers).used(), 0);
}

#[tokio::test]
async fn a_stalled_source_holds_one_slot_until_it_recovers() {
    let (_sender, receiver) = watch::channel(limits(1, 2));
    let (slots, sources) = (Slots::new(receiver), StalledSources::default());
    let (stalled, healthy) = (NodeId::from_u128(1), NodeId::from_u128(2));
    sources.insert(stalled);
    let (_slot, probe) = sources.admit(stalled, &slots).await;
    assert!(probe.is_some());
    let mut second = Box::pin(sources.admit(stalled, &slots));
    assert!((&mut second).now_or_never().is_none());
    assert!(sources.admit(healthy, &slots).now_or_never().is_some());
    sources.remove(stalled);
    assert!(second.await.1.is_none());
}

#[test]
fn transfers_that_do_not_fit_together_run_one_after_the_other() {
    let directory = tempfile::tempdir().unwrap();
    let (database, ..) = Database::open(directory.path(), StorageSettings::default()).unwrap();
    let disk = Arc::new(DiskGuard::new(directory.path(), 0));
    let most = disk.space().unwrap().available / 3 * 2;
    let claims = DiskClaims::new(database, disk);
    let (mut first, mut second) =
        (claims.claim(super::Allowance::Ordinary), claims.claim(super::Allowance::Ordinary));
    assert_eq!(first.resize(3 * most, true).unwrap(), Fit::No);
    assert_eq!(first.resize(most, true).unwrap(), Fit::Now);
    assert_eq!(second.resize(most, true).unwrap(), Fit::Later);
    assert_eq!(second.resize(most, false).unwrap(), Fit::No);
    drop(first);
    assert_eq!(second.resize(most, true).unwrap(), Fit::Now);
}

#[test]
fn a_snapshot_that_compresses_well_claims_little_disk_space() {
    assert_eq!(disk_bytes_left(401 * CHUNK, CHUNK, CHUNK / 16), 25 * CHUNK);
}
