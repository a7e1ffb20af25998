use std::time::Duration;

use futures_util::FutureExt;

use super::*;

const MIB: usize = 1 << 20;

fn far_deadline() -> Instant {
    Instant::now() + Duration::from_secs(60)
}

#[tokio::test]
async fn large_requests_wait_in_order_and_small_ones_pass() {
    let pool = Pool::new(4 * MIB);
    let held = pool.try_admit(3 * MIB).unwrap();
    let mut oversized = Box::pin(pool.admit(5 * MIB, far_deadline()));
    assert!(oversized.as_mut().now_or_never().is_none());
    assert!(held.is_contended() && pool.try_admit(MIB).is_none());
    let _small = pool.try_admit(100).unwrap();
    drop(held);
    assert_eq!(oversized.await.unwrap().bytes(), 5 * MIB);
    assert_eq!((pool.used(), pool.is_contended()), (100, false));
}

#[test]
fn pipelines_leave_memory_for_each_other_and_for_other_requests() {
    let parent = Pool::new(48 * MIB);
    let fill = |pool: &Pool| {
        let mut memory = pool.read_ahead();
        memory.resize(memory.limit());
        memory
    };
    assert_eq!(fill(&parent.child(24 * MIB)).bytes, 12 * MIB);
    let pipelines: Vec<_> = (0..100).map(|_| fill(&parent)).collect();
    assert_eq!((pipelines[0].bytes, pipelines[1].bytes), (24 * MIB, 8 * MIB));
    let held = parent.try_admit(12 * MIB).unwrap();
    assert!(parent.try_admit(MIB).is_none());
    drop(held);
    assert!(parent.try_admit(16 * MIB).is_some(), "one request of any size is admitted");
    drop(pipelines);
    assert_eq!(parent.used(), 0);
}

#[tokio::test]
async fn a_client_at_its_own_limit_blocks_no_other_and_a_cancelled_wait_holds_nothing() {
    let parent = Pool::new(4 * MIB);
    let (greedy, other) = (parent.child(2 * MIB), parent.child(4 * MIB));
    let _held = greedy.try_admit(2 * MIB).unwrap();
    let mut more = Box::pin(greedy.admit(MIB, far_deadline()));
    assert!(more.as_mut().now_or_never().is_none());
    assert!(other.try_admit(MIB).is_some());
    assert!(other.admit(3 * MIB, far_deadline()).now_or_never().is_none());
    assert_eq!((other.used(), parent.used(), parent.is_contended()), (0, 2 * MIB, false));
}

#[test]
fn only_an_empty_pool_admits_more_than_its_limit() {
    let pool = Pool::new(100);
    let small = pool.try_reserve(1).unwrap();
    assert!(pool.try_reserve(100).is_none());
    drop(small);
    let large = pool.try_reserve(1000).unwrap();
    assert!(pool.try_reserve(1).is_none());
    drop(large);
    assert_eq!(pool.used(), 0);
}

#[tokio::test]
async fn a_reservation_waits_until_enough_is_released() {
    let pool = Pool::new(100);
    let mut held = pool.charge(100);
    let mut waiting = Box::pin(pool.reserve(50));
    held.resize(60);
    assert!((&mut waiting).now_or_never().is_none());
    held.resize(50);
    let permit = waiting.now_or_never().unwrap();
    assert_eq!((permit.bytes(), pool.used()), (50, 100));
}
