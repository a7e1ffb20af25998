use futures_util::FutureExt;
use futures_util::future::join_all;
use test_clock::TestClock;
use tokio::time::sleep;

use super::*;

const TIMEOUT: Duration = Duration::from_secs(5);
const LOCAL: Timing = Timing { commit: Duration::ZERO, election_timeout: ELECTION_TIMEOUT };

/// Returns the admission of a node with memory for about 16 batches.
fn small_node() -> Admission {
    Admission::new(&Memory::new(512 << 20))
}

fn batch() -> Cost {
    Cost::new(Kind::Batch, 1000, 60_000)
}

fn fill(admission: &Admission) -> Vec<Ticket> {
    std::iter::from_fn(|| admission.try_admit(None, batch(), TIMEOUT)).take(1000).collect()
}

/// Runs 300 concurrent batches. Returns their total time, and the longest time after an admission.
async fn run_burst(admission: &Admission, work: impl AsyncFn()) -> (Duration, Duration) {
    let began = Instant::now();
    let request = async |_| {
        let _ticket = admission.admit(None, batch(), TIMEOUT).await;
        let started = Instant::now();
        work().await;
        started.elapsed()
    };

    let latencies = join_all((0..300).map(request)).await;
    (began.elapsed(), latencies.into_iter().max().unwrap())
}

#[tokio::test]
async fn a_bottleneck_of_any_speed_stays_busy_and_has_a_short_queue() {
    let _clock = TestClock::fast_forward();

    for service_time in [5, 20, 200].map(Duration::from_millis) {
        let bottleneck = Semaphore::new(1);
        let work = async || {
            let _turn = bottleneck.acquire().await;
            sleep(service_time).await;
        };

        let (total, slowest) = run_burst(&Admission::new(&Memory::default()), work).await;
        // Timers round up.
        let service_time = service_time + Duration::from_millis(2);
        assert!(total <= 300 * service_time, "{total:?}");
        assert!(slowest <= BULK_DELAY + 2 * service_time, "{slowest:?} at {service_time:?}");
    }
}

#[tokio::test]
async fn very_slow_requests_run_one_at_a_time() {
    let _clock = TestClock::fast_forward();

    let admission = small_node();
    let running = fill(&admission);
    sleep(10 * BULK_DELAY).await;
    drop(running);

    assert_eq!(fill(&admission).len(), 1);
}

#[tokio::test]
async fn a_request_that_would_miss_its_deadline_is_passed_over() {
    let _clock = TestClock::fast_forward();
    let admission = small_node();
    let running = fill(&admission);

    let mut older = Box::pin(admission.admit(None, batch(), TIMEOUT));
    assert!((&mut older).now_or_never().is_none());
    sleep(Duration::from_millis(1900)).await;
    let mut newer = Box::pin(admission.admit(None, batch(), TIMEOUT));
    assert!((&mut newer).now_or_never().is_none());

    drop(running);

    let admitted = newer.now_or_never();
    assert!(admitted.is_some() && older.now_or_never().is_none());
}

fn transfer() -> Cost {
    Cost::new(Kind::Transaction, 2, 0)
}

fn fill_with_transfers(admission: &Admission, timeout: Duration) -> Vec<Ticket> {
    std::iter::from_fn(|| admission.try_admit(None, transfer(), timeout)).take(1000).collect()
}

#[tokio::test]
async fn a_small_request_that_would_miss_its_short_deadline_is_passed_over() {
    let _clock = TestClock::fast_forward();
    let timeout = Duration::from_millis(300);
    let admission = small_node();
    let mut running = fill_with_transfers(&admission, timeout);

    let mut older = Box::pin(admission.admit(None, transfer(), timeout));
    assert!((&mut older).now_or_never().is_none());
    sleep(Duration::from_millis(130)).await;
    let mut newer = Box::pin(admission.admit(None, transfer(), timeout));
    assert!((&mut newer).now_or_never().is_none());

    running.pop();

    let admitted = newer.now_or_never();
    assert!(admitted.is_some() && older.now_or_never().is_none());
}

#[tokio::test]
async fn a_backlog_rejects_only_its_own_token_and_timeout_after_a_waiter_has_timed_out() {
    let _clock = TestClock::fast_forward();
    let timeout = Duration::from_millis(300);
    let admission = small_node();
    let running = fill_with_transfers(&admission, timeout);

    let wait = |_| Box::pin(admission.admit(None, transfer(), timeout));
    let mut waiting: Vec<_> = (0..2 * running.len()).map(wait).collect();
    assert!(waiting.iter_mut().all(|waiter| waiter.now_or_never().is_none()));
    assert!(!admission.is_backlogged(None, transfer(), timeout), "it may be a burst");

    admission.note_timeout(transfer(), timeout);
    assert!(admission.is_backlogged(None, transfer(), timeout));
    assert!(!admission.is_backlogged(token(1), transfer(), timeout));
    assert!(!admission.is_backlogged(None, transfer(), TIMEOUT));

    drop(waiting);
    admission.tick(LOCAL);
    assert!(!admission.is_backlogged(None, transfer(), timeout), "the queue is empty");
}

#[tokio::test]
async fn small_requests_may_take_longer_than_bulk_work() {
    let _clock = TestClock::fast_forward();
    let admission = small_node();
    let work = async || {
        let _ticket = admission.admit(None, transfer(), TIMEOUT).await;
        sleep(3 * BULK_DELAY).await;
    };

    // The initial window alone would need 23 rounds.
    let began = Instant::now();
    join_all((0..1000).map(|_| work())).await;
    assert!(began.elapsed() < 15 * 3 * BULK_DELAY, "{:?}", began.elapsed());
}

#[tokio::test]
async fn the_window_grows_for_small_requests_that_need_a_third_of_their_timeout() {
    let _clock = TestClock::fast_forward();
    let timeout = Duration::from_millis(900);
    let admission = small_node();

    let mut sizes = Vec::new();
    for _ in 0..2 {
        let running = fill_with_transfers(&admission, timeout);
        sizes.push(running.len());
        sleep(timeout / 3).await;
    }

    assert!(sizes[1] > sizes[0], "{sizes:?}");
}

#[tokio::test]
async fn distance_is_no_overload() {
    let _clock = TestClock::fast_forward();

    let commit = Duration::from_millis(80);
    let admission = Admission::new(&Memory::default());
    admission.tick(Timing { commit, ..LOCAL });

    let (total, _) = run_burst(&admission, async || sleep(2 * commit).await).await;
    assert!(total < TIMEOUT / 2, "{total:?}");
}

#[tokio::test]
async fn a_full_lane_delays_no_request_of_another_kind_or_size() {
    let _clock = TestClock::fast_forward();

    let admission = small_node();
    let running = fill(&admission);
    assert_eq!(running.len(), 2);

    for cost in
        [Cost::new(Kind::Batch, 3, 0), Cost::new(Kind::Batch, 100, 0), Cost::of_listing(1000, 16)]
    {
        assert!(admission.try_admit(None, cost, TIMEOUT).is_some(), "{cost:?}");
    }
}

#[tokio::test]
async fn requests_for_a_sick_partition_leave_the_window_and_keep_a_share_of_the_memory() {
    let _clock = TestClock::fast_forward();

    let admission = small_node();
    let mut waiting = Vec::new();
    for _ in 0..100 {
        let ticket = admission.try_admit(None, batch(), TIMEOUT).unwrap();
        ticket.note_waiting();
        if ticket.may_wait_in_outage() {
            waiting.push(ticket);
        }
    }

    assert_eq!(waiting.len(), 4);
}

#[tokio::test]
async fn slow_requests_are_not_taken_for_stuck_ones() {
    let _clock = TestClock::fast_forward();

    for (latency, is_stuck) in [(AGE_MAX * 3 / 2, false), (TIMEOUT, true)] {
        let admission = small_node();
        let first = fill(&admission);
        sleep(latency).await;
        admission.tick(LOCAL);
        drop(first);

        let running = fill(&admission);
        let allowed = kvcore::routing::Ticket::time_allowed(&running[0]);
        assert_eq!(allowed < latency, is_stuck, "{allowed:?}");

        sleep(AGE_MAX * 3 / 2).await;
        admission.tick(LOCAL);
        assert_eq!(admission.try_admit(None, batch(), TIMEOUT).is_some(), is_stuck, "{latency:?}");
    }
}

#[tokio::test]
async fn stuck_requests_stop_counting_until_they_fill_the_memory() {
    let _clock = TestClock::fast_forward();

    let admission = small_node();
    let mut stuck = Vec::new();
    for _ in 0..20 {
        stuck.extend(fill(&admission));
        sleep(2 * AGE_MAX).await;
        admission.tick(LOCAL);
    }
    assert_eq!(stuck.len(), 17);

    let mut next = Box::pin(admission.admit(None, batch(), TIMEOUT));
    assert!((&mut next).now_or_never().is_none());
    stuck.pop();
    assert!(next.now_or_never().is_some());
}

#[tokio::test]
async fn parts_and_cancelled_waiters_leave_nothing_behind() {
    let _clock = TestClock::fast_forward();

    let admission = small_node();
    let running = fill(&admission);
    assert!(admission.admit(None, batch(), TIMEOUT).now_or_never().is_none());

    let part = running[0].split(1, 3);
    drop(running);
    assert!(admission.0.memory.used() > 0);

    drop(part);
    sleep(TARGET_MAX).await;
    assert_eq!(admission.0.memory.used(), 0);
    assert_eq!(admission.waiting(), 0);
    assert_eq!(fill(&admission).len(), 2);
}

fn token(number: u64) -> Client {
    Some(AccessTokenId(number))
}

#[tokio::test]
async fn a_request_counts_only_while_it_runs_or_calls_a_disk_or_a_peer() {
    let _clock = TestClock::fast_forward();
    let admission = small_node();
    let has_room = || {
        let state = admission.0.state.lock();
        admission.fits(&state, None, batch(), TIMEOUT)
    };

    let mut running = fill(&admission);
    let quota = Semaphore::new(0);
    let peer = Semaphore::new(0);
    let ticket = running.pop().unwrap();
    let mut request = Box::pin(ticket.run(async {
        let _share = quota.acquire().await;
        let _working = ticket.working();
        let _response = peer.acquire().await;
    }));
    assert!(!has_room(), "it has not started");

    assert!((&mut request).now_or_never().is_none());
    assert!(has_room(), "it waits for its quota");

    sleep(AGE_MAX / 4 * 3).await;
    quota.add_permits(1);
    assert!((&mut request).now_or_never().is_none());
    assert!(!has_room(), "it waits for a peer");

    peer.add_permits(1);
    request.await;
    drop(ticket);
    let state = admission.0.state.lock();
    let latency = state.lanes[&batch().class()].latency_max(Instant::now());
    assert!(latency < BULK_DELAY, "the wait for the quota counts: {latency:?}");
}

#[tokio::test]
async fn tokens_take_turns_however_many_requests_each_has_queued() {
    let _clock = TestClock::fast_forward();
    let admission = small_node();
    let running = fill(&admission);

    let order = Mutex::new(Vec::new());
    let request = async |number| {
        let _ticket = admission.admit(token(number), batch(), TIMEOUT).await;
        order.lock().push(number);
        sleep(2 * BULK_DELAY).await;
    };
    let requests = join_all([1, 1, 1, 1, 1, 1, 2, 2].map(request));
    tokio::join!(biased; requests, async { drop(running) });

    assert_eq!(order.lock().iter().take(4).filter(|number| **number == 2).count(), 2);
}

#[tokio::test]
async fn one_tokens_waiting_requests_leave_memory_for_another_token() {
    let _clock = TestClock::fast_forward();
    let admission = small_node();
    let mut waiting = Vec::new();
    let mut add_waiting = |client| {
        let tickets = std::iter::from_fn(|| admission.try_admit(client, batch(), TIMEOUT));
        let before = waiting.len();
        for ticket in tickets {
            let mut request = Box::pin(ticket.run(std::future::pending::<()>()));
            assert!((&mut request).now_or_never().is_none());
            waiting.push(request);
        }
        waiting.len() - before
    };

    assert_eq!([1, 2, 1].map(|number| add_waiting(token(number))), [17, 6, 0]);
}
