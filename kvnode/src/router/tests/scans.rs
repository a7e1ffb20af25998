//! Scans while one of a partition's replicas hangs.

use super::*;

/// Scans a partition whose first owners are nodes 2 and 3.
async fn scan(router: &Router) -> Result<(), RequestError> {
    let prefix = [&b"{"[..], &key_of(router, &[2, 3]), b"}"].concat().into();
    let range = KeyRange { prefix, keys_max: 10, bytes_max: 1000, ..KeyRange::default() };
    router.scan(range, ScanOrder::Key, &BTreeSet::new(), Instant::now() + LONG).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_asks_a_busy_leader_again_before_a_node_that_is_known_to_hang() {
    let busy = Script::new([Reaction::Reject(Rejection::DeadlineExceeded), Reaction::Apply]);
    let setup = setup([Script::default(), busy, Script::new([Reaction::Hang])]).await;
    setup.router.unresponsive.set(NodeId::from_u128(3), true);
    scan(&setup.router).await.unwrap();
    assert_eq!(setup.scripts[2].requests(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_hangs_after_an_election_does_not_use_up_a_scans_deadline() {
    let rejections = |count| (0..count).map(|_| Reaction::NotLeader(None));
    let elected = Script::new(rejections(4).chain([Reaction::Apply]));
    let hanging = Script::new(rejections(3).chain([Reaction::Hang]));
    let setup = setup([Script::default(), elected, hanging]).await;
    scan(&setup.router).await.unwrap();
    assert_eq!(setup.scripts[2].requests(), 4);
}

#[tokio::test]
async fn a_scan_waits_for_a_slow_leader_that_confirms_its_leadership() {
    let _clock = TestClock::idle_time_of_all_threads();

    for (delay, expected) in [(LONG / 4, Ok(())), (2 * LONG, Err(RequestError::TimedOut))] {
        let confirmations = (0..20).map(|_| Reaction::Apply);
        let slow = Script::new([Reaction::Delay(delay)].into_iter().chain(confirmations));
        let setup = setup([Script::default(), slow, Script::default()]).await;

        assert_eq!(scan(&setup.router).await, expected);
        assert_eq!(setup.scripts[2].requests(), 0);
    }
}
