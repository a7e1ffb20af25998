use std::time::Duration;

use futures_util::FutureExt;

use super::*;

const BATCHES: usize = 20;
const MIB: usize = 1 << 20;

fn far_deadline() -> Instant {
    Instant::now() + Duration::from_secs(60)
}

#[tokio::test]
async fn large_requests_wait_in_order_and_small_ones_pass() {
    let quota = Quota::new(4 * MIB);
    let held = quota.try_reserve(3 * MIB).unwrap();
    let mut oversized = Box::pin(quota.reserve(5 * MIB, far_deadline()));
    assert!(oversized.as_mut().now_or_never().is_none());
    assert!(held.is_contended() && quota.try_reserve(MIB).is_none());
    let _small = quota.try_reserve(100).unwrap();
    drop(held);
    assert_eq!(oversized.await.unwrap().count(), 5 * MIB);
    assert_eq!((quota.used(), quota.is_contended()), (100, false));
}

#[test]
fn pipelines_leave_memory_for_each_other_and_for_other_requests() {
    let parent = Quota::new(48 * MIB);
    let fill = |quota: &Arc<Quota>| {
        let mut memory = quota.read_ahead();
        memory.resize(memory.limit());
        memory
    };
    assert_eq!(fill(&parent.child(24 * MIB)).bytes, 12 * MIB);
    let pipelines: Vec<_> = (0..100).map(|_| fill(&parent)).collect();
    assert_eq!((pipelines[0].bytes, pipelines[1].bytes), (24 * MIB, 8 * MIB));
    let held = parent.try_reserve(12 * MIB).unwrap();
    assert!(parent.try_reserve(MIB).is_none());
    drop(held);
    assert!(parent.try_reserve(16 * MIB).is_some(), "one request of any size is admitted");
    drop(pipelines);
    assert_eq!(parent.used(), 0);
}

#[tokio::test]
async fn a_client_at_its_own_limit_blocks_no_other_and_a_cancelled_wait_holds_nothing() {
    let parent = Quota::new(4 * MIB);
    let (greedy, other) = (parent.child(2 * MIB), parent.child(4 * MIB));
    let _held = greedy.try_reserve(2 * MIB).unwrap();
    let mut more = Box::pin(greedy.reserve(MIB, far_deadline()));
    assert!(more.as_mut().now_or_never().is_none());
    assert!(other.try_reserve(MIB).is_some());
    assert!(other.reserve(3 * MIB, far_deadline()).now_or_never().is_none());
    assert_eq!((other.used(), parent.used(), parent.is_contended()), (0, 2 * MIB, false));
}

fn quotas() -> ClientQuotas {
    let request_buffer_bytes = BATCH_BYTES_MAX * BATCHES;
    ClientQuotas::new(&ClientLimits { request_buffer_bytes, ..ClientLimits::default() })
}

fn exhaust(quotas: &Arc<Quotas>) -> Vec<Share> {
    std::iter::from_fn(|| quotas.bodies.take(BATCH_BYTES_MAX / 2)).collect()
}

#[test]
fn one_connection_cannot_exhaust_the_node_quota() {
    let quotas = quotas();
    let (one, other) = (ConnectionQuotas::default(), ConnectionQuotas::default());
    let (one, other) = (quotas.of_request(&one, None), quotas.of_request(&other, None));
    // A connection gets an eighth of 20 batches, which is 5 half batches.
    let mut shares = exhaust(&one);
    assert_eq!(shares.len(), 5);
    let rest = quotas.node_wide().bodies.take(BATCH_BYTES_MAX * (BATCHES - 3));
    assert!(other.bodies.take(BATCH_BYTES_MAX).is_none(), "the node quota is full");
    assert_eq!(other.bodies.used(), 0);
    drop(rest);
    shares.clear();
    assert_eq!((one.bodies.used(), quotas.node_wide().bodies.used()), (0, 0));
}

#[test]
fn one_token_cannot_exhaust_the_node_quota_with_many_connections() {
    let quotas = quotas();
    let (greedy, other) = (Some(AccessTokenId(1)), Some(AccessTokenId(2)));
    let connections: Vec<ConnectionQuotas> = (0..BATCHES).map(|_| Default::default()).collect();
    let per_connection = connections.iter().map(|it| quotas.of_request(it, greedy));
    let mut shares: Vec<Share> = per_connection.flat_map(|it| exhaust(&it)).collect();
    assert_eq!(shares.len(), BATCHES, "a token gets half of the node quota");
    let shared = quotas.of_request(&connections[0], other);
    shares.extend(exhaust(&shared));
    assert_eq!(shares.len(), 2 * BATCHES, "the other token gets the rest");
    assert_eq!(quotas.by_token.lock().unwrap().len(), 2);
    drop((shares, shared, connections));
    quotas.of_request(&ConnectionQuotas::default(), Some(AccessTokenId(3)));
    assert_eq!(quotas.by_token.lock().unwrap().len(), 1, "unused token quotas are removed");
}
