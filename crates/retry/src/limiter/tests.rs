use std::collections::VecDeque;

use super::interval::LENGTH_MIN;
use super::*;

const TIMEOUT_MS: u64 = 250;
const SECOND: Duration = Duration::from_secs(1);

/// Offers requests for ten seconds to a server that completes ten per millisecond. Returns the
/// percentages of its capacity that were in time, late and rejected in the second half.
fn offer(per_milli: usize, base_ms: u64, stuck: usize) -> [usize; 3] {
    let start = Instant::now();
    let ms = Duration::from_millis;
    let mut limiter = Limiter::default();
    let mut queue = VecDeque::new();
    let mut counts = [0; 3];
    for now in 0..10_000 {
        // A light load comes first.
        let (per_milli, stuck) =
            if now < 1000 { (usize::from(now % 10 == 0), 0) } else { (per_milli, stuck) };
        counts = if now == 5000 { [0; 3] } else { counts };
        for _ in 0..10 {
            let Some(sent) = queue.pop_front_if(|it| *it + base_ms <= now) else { break };
            limiter.record(1, ms(now - sent), stuck + queue.len(), start + ms(now));
            counts[usize::from(now - sent > TIMEOUT_MS)] += 1;
        }
        for _ in 0..per_milli {
            match limiter.admits(stuck + queue.len(), ms(TIMEOUT_MS), start + ms(now)) {
                true => queue.push_back(now),
                false => counts[2] += 1,
            }
        }
    }
    counts.map(|it: usize| (it + 250) / 500)
}

#[test]
fn an_overloaded_server_keeps_its_throughput() {
    assert_eq!(offer(30, 2, 0), [100, 0, 200]);
    assert_eq!(offer(100, 2, 0), [100, 0, 900]);
    assert_eq!(offer(30, 150, 0), [100, 0, 200]);
}

/// The results of a minute's writes.
#[derive(Debug, Default)]
struct Writes {
    in_time: usize,
    late: usize,
    rejected: usize,
}

impl Writes {
    fn percent_late(&self) -> usize {
        100 * self.late / (self.in_time + self.late)
    }
}

/// Offers `per_second` writes for two minutes. All waiting writes share the next sync, whose
/// length `sync_time` computes from their number and the elapsed time.
fn offer_with_shared_syncs(
    per_second: u64,
    timeout: Duration,
    sync_time: impl Fn(u32, Duration) -> Duration,
) -> [Writes; 2] {
    let start = Instant::now();
    let mut limiter = Limiter::default();
    let mut waiting = VecDeque::new();
    let mut syncing: VecDeque<Instant> = VecDeque::new();
    let mut synced_at = start;
    let mut minutes = <[Writes; 2]>::default();

    for number in 0..120 * per_second {
        // The client stalls at the start of every second, and then catches up.
        let due = Duration::from_micros(number * 1_000_000 / per_second);
        let now = start + due.max(Duration::from_secs(due.as_secs()) + timeout / 8);
        let writes = &mut minutes[due.as_secs() as usize / 60];

        if now >= synced_at {
            while let Some(began) = syncing.pop_front() {
                match now - began > timeout {
                    true => writes.late += 1,
                    false => writes.in_time += 1,
                }
                limiter.record(1, now - began, syncing.len() + waiting.len(), now);
            }
            syncing = std::mem::take(&mut waiting);
            synced_at = now + sync_time(syncing.len() as u32, due);
        }

        let in_flight = syncing.len() + waiting.len();
        match limiter.admits(in_flight, timeout, now)
            && limiter.admits_large(in_flight, timeout, now)
        {
            true => waiting.push_back(now),
            false => writes.rejected += 1,
        }
    }
    minutes
}

#[test]
fn shedding_continues_during_long_syncs() {
    for per_second in (600..=900).step_by(50) {
        for timeout in [2, 3, 5].map(Duration::from_secs) {
            let sync_time = |writes, _| writes * SECOND / 300;
            let [first, _] = offer_with_shared_syncs(per_second, timeout, sync_time);
            assert!(first.percent_late() <= 15, "{first:?} at {per_second}/s and {timeout:?}");
        }
    }
}

#[test]
fn a_disk_that_is_too_slow_for_the_usual_minimum_completes_writes_in_time() {
    for capacity in [8, 12, 20, 30, 40, 60] {
        for load in [2, 3] {
            let per_second = u64::from(load * capacity);
            let sync_time = |writes, _| writes * SECOND / capacity;
            let [_, second] = offer_with_shared_syncs(per_second, 2 * SECOND, sync_time);

            let case = format!("{second:?} at {load} times {capacity}/s");
            assert!(second.percent_late() <= 5, "{case}");
            assert!(second.in_time >= 60 * capacity as usize * 4 / 5, "{case}");
        }
    }
}

/// Runs clients against three leaders whose writes share a disk, which writes `capacity` per second.
/// A client sends its next write after a response or a timeout. Returns the second minute's results.
fn run_impatient_clients(clients: usize, capacity: u32, timeout: Duration) -> Writes {
    const PAUSE: Duration = Duration::from_millis(100);

    struct Write {
        client: usize,
        leader: usize,
        began: Instant,
    }

    let start = Instant::now();
    let mut limiters = <[Limiter; 3]>::default();
    let mut in_flight = [0; 3];
    let mut leaders = (0..3).cycle();
    let mut sends_at = vec![start; clients];
    let mut waiting = Vec::new();
    let mut syncing: Vec<Write> = Vec::new();
    let mut synced_at = start;
    let mut minutes = <[Writes; 2]>::default();

    for millis in (0..120_000).step_by(10) {
        let now = start + Duration::from_millis(millis);
        let writes = &mut minutes[millis as usize / 60_000];

        if now >= synced_at {
            for Write { client, leader, began } in syncing {
                limiters[leader].record(1, now - began, in_flight[leader], now);
                in_flight[leader] -= 1;
                if now - began > timeout {
                    writes.late += 1;
                } else {
                    writes.in_time += 1;
                    sends_at[client] = now;
                }
            }
            syncing = std::mem::take(&mut waiting);
            synced_at = now + syncing.len() as u32 * SECOND / capacity;
        }

        for (client, at) in sends_at.iter_mut().enumerate().filter(|(_, at)| **at <= now) {
            let leader = leaders.next().unwrap();
            let limiter = &mut limiters[leader];
            if limiter.admits(in_flight[leader], timeout, now)
                && limiter.admits_large(in_flight[leader], timeout, now)
            {
                in_flight[leader] += 1;
                waiting.push(Write { client, leader, began: now });
                *at = now + timeout + PAUSE;
            } else {
                writes.rejected += 1;
                *at = now + PAUSE;
            }
        }
    }

    let [_, second] = minutes;
    second
}

#[test]
fn clients_that_retry_after_a_timeout_do_not_keep_a_slow_disk_late() {
    for (clients, capacity, seconds) in [(48, 16, 2), (48, 8, 2), (100, 32, 2), (24, 3, 5)] {
        let writes = run_impatient_clients(clients, capacity, seconds * SECOND);

        let case = format!("{writes:?} for {clients} clients at {capacity}/s");
        assert!(writes.in_time >= 60 * capacity as usize * 4 / 5, "{case}");
        assert!(writes.percent_late() <= 15, "{case}");
    }
}

#[test]
fn shedding_ends_when_a_slow_disk_recovers() {
    for later_sync in [1, 300, 500].map(Duration::from_millis) {
        let sync_time = |writes, elapsed| match elapsed < 30 * SECOND {
            true => writes * SECOND / 12,
            false => later_sync,
        };
        let [first, second] = offer_with_shared_syncs(30, 2 * SECOND, sync_time);

        assert!(first.rejected > 0);
        assert_eq!(second.rejected, 0, "{second:?} with syncs of {later_sync:?}");
    }
}

#[test]
fn a_high_latency_without_a_queue_does_not_shrink_the_limit() {
    let sync_time = |writes, elapsed| match elapsed < 30 * SECOND {
        true => writes * SECOND / 12,
        false => SECOND * 9 / 10,
    };

    let [_, second] = offer_with_shared_syncs(30, 2 * SECOND, sync_time);
    assert!(second.in_time >= 400 && second.percent_late() <= 5, "{second:?}");
}

#[test]
fn the_limit_on_large_requests_ends_despite_stuck_requests_while_none_is_late() {
    const STUCK: usize = 30;

    for latency in [100, 900].map(Duration::from_millis) {
        let (mut limiter, mut now) = after_rounds(2, 20, 2 * SECOND);
        assert!(!limiter.admits_large(STUCK, SECOND, now));

        for _ in 0..2000 {
            now += latency;
            limiter.record(1, latency, STUCK, now);
            limiter.admits_large(STUCK, SECOND, now);
        }
        assert!(limiter.admits_large(10 * IN_FLIGHT_MIN, SECOND, now), "{latency:?}");
    }
}

#[test]
fn one_stall_does_not_lower_the_minimum() {
    let sync_time = |_, elapsed: Duration| match elapsed.as_secs() {
        10 | 11 => 4 * SECOND,
        _ => SECOND * 7 / 10,
    };

    let [first, _] = offer_with_shared_syncs(12, 2 * SECOND, sync_time);
    assert!(first.late > 0 && first.rejected == 0, "{first:?}");
}

#[test]
fn idle_time_does_not_lower_the_estimated_capacity() {
    let start = Instant::now();
    let latency = Duration::from_secs(1);
    let mut limiter = Limiter::default();
    limiter.record(1, Duration::from_millis(1), 0, start);

    let completed = start + 10 * latency;
    for in_flight in (0..1000).rev() {
        limiter.record(1, latency, in_flight, completed);
    }

    let now = completed + LENGTH_MIN;
    assert!(limiter.admits(1500, 5 * latency, now));
    assert!(!limiter.admits(2500, 5 * latency, now));
}

#[test]
fn a_few_fast_requests_do_not_make_the_others_look_queued() {
    let (mut limiter, start, ms) = (Limiter::default(), Instant::now(), Duration::from_millis);
    for now in 121..5000 {
        let in_flight = if now < 1000 { 50 } else { 120 };
        limiter.record(1, ms(if now % 10 == 0 { 0 } else { 120 }), in_flight, start + ms(now));
        assert!(limiter.admits(in_flight, ms(TIMEOUT_MS), start + ms(now)), "{now}");
    }
}

#[test]
fn the_latency_of_an_initial_burst_is_not_taken_for_distance() {
    let (mut limiter, start, timeout) =
        (Limiter::default(), Instant::now(), Duration::from_millis(TIMEOUT_MS));
    for round in 1..=2 {
        (0..1000)
            .rev()
            .for_each(|in_flight| limiter.record(1, timeout, in_flight, start + timeout * round));
    }
    assert!(!limiter.admits(500, timeout, start + timeout * 2 + LENGTH_MIN));
}

#[test]
fn rejecting_a_short_timeout_does_not_make_stuck_requests_a_queue() {
    let (mut limiter, start, ms) = (Limiter::default(), Instant::now(), Duration::from_millis);
    for now in 0..1000 {
        limiter.record(1, ms(20), 5000, start + ms(now));
        assert!(
            !limiter.admits(5000, ms(10), start + ms(now))
                || now < 2 * LENGTH_MIN.as_millis() as u64
        );
        assert!(limiter.admits(5000, ms(5000), start + ms(now)), "{now}");
    }
}

#[test]
fn distance_and_stuck_requests_are_no_overload() {
    assert_eq!(offer(9, 200, 0), [90, 0, 0]);
    assert_eq!(offer(9, 60, 5000), [90, 0, 0]);
}

/// Returns a limiter after `rounds` rounds in which `requests` requests of 1,000 units have completed
/// together, and the time just after the last round.
fn after_rounds(rounds: u32, requests: usize, latency: Duration) -> (Limiter, Instant) {
    let start = Instant::now();
    let mut limiter = Limiter::default();
    for round in 1..=rounds {
        for in_flight in (0..requests).rev() {
            limiter.record(1000, latency, in_flight, start + round * latency);
        }
    }
    (limiter, start + rounds * latency + LENGTH_MIN)
}

#[test]
fn a_slow_server_limits_only_the_timeouts_that_it_misses() {
    let (mut limiter, now) = after_rounds(2, 20, 2 * SECOND);

    assert!(!limiter.admits_large(50, SECOND, now));
    assert!(limiter.admits_large(50, 5 * SECOND, now));
    assert!(limiter.admits_large(50, SECOND, now + 20 * SECOND), "the measurement has expired");
}

#[test]
fn waiting_for_a_batch_is_no_overload() {
    let (mut limiter, now) = after_rounds(100, 1000, BATCHING_TIME * 4 / 5);

    for timeout in [2 * BATCHING_TIME, SECOND] {
        assert!(limiter.admits(1000, timeout, now), "{timeout:?}");
    }
    assert!(!limiter.admits(2000, 2 * BATCHING_TIME, now));
}

#[test]
fn the_limit_on_units_falls_only_while_requests_are_slow_and_rejected() {
    const INITIAL: usize = 1_000_000;
    let units_max = |latency, was_full| {
        let (mut limiter, now) = after_rounds(1, 10, latency);
        limiter.rejections.was_full = was_full;
        limiter.units_max(SECOND / 2, INITIAL, now)
    };

    assert_eq!(units_max(SECOND, true), 5000);
    assert_eq!(units_max(SECOND, false), INITIAL);
    assert_eq!(units_max(SECOND / 10, true), INITIAL);
}

#[test]
fn the_limit_on_units_grows_with_the_throughput_and_outlasts_its_measurement() {
    let (mut limiter, now) = after_rounds(2, 10, SECOND / 8);

    assert_eq!(limiter.units_max(SECOND / 2, 1, now), 40_000);
    assert_eq!(limiter.units_max(SECOND / 2, 1, now + 2 * SECOND), 40_000);
}

#[test]
fn a_few_fast_requests_do_not_open_a_window_for_a_burst() {
    let has_space = |period: Duration| {
        let start = Instant::now();
        let mut limiter = Limiter::default();
        for number in 1..=200 {
            limiter.record(1, SECOND / 1000, 0, start + number * period);
        }

        let work = Work { requests: 50, units: 50 };
        limiter.has_space(work, SECOND / 10, 0, start + 200 * period)
    };

    assert!(has_space(SECOND / 1000));
    assert!(!has_space(SECOND / 100));
}
