//! The pacer's control algorithm: background work may make 1% of requests clearly slower than the
//! baseline 99th percentile.
//!
//! The rate grows a little after each window with fewer slow requests, and falls by up to half
//! after each window with more. The baseline is learned while no background work runs, or while it
//! runs at the floor rate.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::latencies::Latencies;

const MIB: f64 = 1024.0 * 1024.0;
/// The minimum rate of background work in bytes per second. `URGENT_FLOOR` applies while replicas
/// move, so that a repair finishes soon under any load.
const FLOOR: f64 = 12.0 * MIB;
const URGENT_FLOOR: f64 = 32.0 * MIB;
/// The initial rate while there are clients. Above it, the rate grows only if the work uses it.
const START: f64 = 64.0 * MIB;
/// The most unused time that work is credited for. Without it, time spent working or waiting for a
/// CPU would lower the effective rate.
const CATCH_UP: Duration = Duration::from_millis(100);
/// The share of requests that may be slow.
const SLOW_SHARE: f64 = 0.01;
/// The relative increase of the rate after a window without slow requests.
const GAIN: f64 = 0.05;
/// A request is slow if it exceeds the baseline both by this factor and by this duration.
const SLOWER_FACTOR: f64 = 1.25;
const SLOWER_BY: Duration = Duration::from_millis(3);
/// The baseline is the median of the 99th percentiles of the last `PERIODS` periods.
const PERIODS: usize = 15;
const PERIOD: Duration = Duration::from_secs(1);
/// Clients count as present, and work as in progress, for this long after their last activity.
const LINGER: Duration = Duration::from_secs(2);

/// The number of slow samples, and of all samples.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SlowCount {
    pub slow: u32,
    pub all: u32,
}

/// The client measurements since the last adjustment.
#[derive(Debug, Default)]
pub(super) struct MeasurementWindow {
    /// The latencies of writes, and of disk reads.
    pub latencies: [Latencies; 2],
    pub timers: SlowCount,
    pub has_clients: bool,
    /// Whether a transfer or a cut-over waits for background work.
    pub is_urgent: bool,
}

/// The rate, and the state from which it is computed.
#[derive(Debug, Default)]
pub(super) struct Controller {
    /// Bytes per second, or `None` while there is no work.
    rate: Option<f64>,
    baseline: [Baseline; 2],
    /// The baseline from before the work became urgent. Latencies at the higher floor must not stay
    /// in the baseline afterward.
    saved_baseline: Option<[Baseline; 2]>,
    clients_until: Option<Instant>,
    urgent_until: Option<Instant>,
    /// The time at which all charged bytes are paid off.
    paid_at: Option<Instant>,
    /// When the last chunk of a transfer was allowed to continue.
    transfer_paid_at: Option<Instant>,
    /// When the last digest that a cut-over waits for was allowed to continue.
    digest_paid_at: Option<Instant>,
    /// Bytes charged since the last adjustment.
    bytes: u64,
    adjusted_at: Option<Instant>,
}

#[derive(Clone, Debug, Default)]
struct Baseline {
    period: (Latencies, Duration),
    p99s: VecDeque<Duration>,
}

impl Controller {
    /// Returns whether background work has run recently.
    pub fn is_working(&self) -> bool {
        self.rate.is_some()
    }

    /// Returns the rate limit in bytes per second, or `None` if there are no clients.
    pub fn limit(&self, now: Instant) -> Option<f64> {
        self.clients_until.filter(|until| now < *until).map(|_| self.rate.unwrap_or(START))
    }

    /// Charges bytes, and returns the time until they are paid off.
    pub fn charge(&mut self, bytes: u64, now: Instant) -> Duration {
        self.rate.get_or_insert(START);
        self.bytes = self.bytes.saturating_add(bytes);
        let paid_at = self.due(bytes, now);
        self.paid_at = Some(paid_at);
        paid_at.saturating_duration_since(now)
    }

    /// Like `charge`, for a snapshot chunk. Transfers keep their floor rate however much other work
    /// is waiting.
    pub fn charge_transfer(&mut self, bytes: u64, now: Instant) -> Duration {
        let at_floor = after(self.transfer_paid_at, bytes, URGENT_FLOOR, now);
        let in_turn = self.due(bytes, now);
        // A chunk that goes ahead of its turn counts half, so that the other work does not starve.
        self.charge(if at_floor < in_turn { bytes / 2 } else { bytes }, now);
        let paid_at = at_floor.min(in_turn);
        self.transfer_paid_at = Some(paid_at);
        paid_at.saturating_duration_since(now)
    }

    /// Like `charge`, for a digest that a cut-over waits for. A single thread computes digests, and
    /// would get only one turn among many transfers. So digests get half of the rate and the same
    /// floor, and verification keeps up with the transfers.
    pub fn charge_digest(&mut self, bytes: u64, now: Instant) -> Duration {
        let own_rate = (self.rate.unwrap_or(START) / 2.0).max(URGENT_FLOOR);
        let at_own_rate = after(self.digest_paid_at, bytes, own_rate, now);
        let in_turn = self.due(bytes, now);
        // Transfers and reclaiming can take the whole rate without waiting. Charging more would
        // pile up debt.
        self.charge(if at_own_rate < in_turn { 0 } else { bytes }, now);
        let paid_at = at_own_rate.min(in_turn);
        self.digest_paid_at = Some(paid_at);
        paid_at.saturating_duration_since(now)
    }

    /// Returns when `bytes` more bytes would be paid off.
    fn due(&self, bytes: u64, now: Instant) -> Instant {
        self.limit(now).map_or(now, |rate| after(self.paid_at, bytes, rate, now))
    }

    pub fn adjust(&mut self, window: &MeasurementWindow, now: Instant) {
        let length = self.adjusted_at.replace(now).map_or(PERIOD, |at| now.duration_since(at));
        let was_paced = self.limit(now).is_some();

        if window.has_clients {
            self.clients_until = Some(now + LINGER);
        }
        if window.is_urgent {
            self.urgent_until = Some(now + LINGER);
        }

        let is_urgent = self.urgent_until.is_some_and(|until| now < until);
        let floor = if is_urgent { URGENT_FLOOR } else { FLOOR };
        if is_urgent {
            self.saved_baseline.get_or_insert_with(|| self.baseline.clone());
        } else if let Some(before) = self.saved_baseline.take() {
            self.baseline = before;
        }

        let used = std::mem::take(&mut self.bytes) as f64 / length.as_secs_f64().max(0.001);
        let has_worked = used > 0.0 || self.paid_at.is_some_and(|at| now < at);
        let signals = self.baseline.iter_mut().zip(&window.latencies);
        let mut slow = window.timers.ratio();
        for (baseline, latencies) in signals {
            let share =
                SlowCount { slow: latencies.above(baseline.slow_above()), all: latencies.count() };
            slow = slow.max(share.ratio());
            if self.rate.is_none_or(|rate| rate <= floor && was_paced) {
                baseline.learn(latencies, length);
            }
        }

        if let Some(rate) = self.rate.as_mut().filter(|_| was_paced && has_worked) {
            let factor = (1.0 + GAIN * (1.0 - slow / SLOW_SHARE)).max(0.5);
            let is_unused = *rate > START.max(4.0 * used);
            let factor = if is_unused { factor.min(1.0) } else { factor };
            *rate = (*rate * factor).max(floor);
        }

        if self.paid_at.is_none_or(|at| at + LINGER <= now) {
            self.rate = None;
        }
    }
}

/// Returns when `bytes` are paid off at `rate`, following the debt that is paid off at `paid_at`.
fn after(paid_at: Option<Instant>, bytes: u64, rate: f64, now: Instant) -> Instant {
    let earliest = now.checked_sub(CATCH_UP).unwrap_or(now);
    paid_at.unwrap_or(now).max(earliest) + Duration::from_secs_f64(bytes as f64 / rate)
}

impl SlowCount {
    fn ratio(self) -> f64 {
        f64::from(self.slow) / f64::from(self.all.max(1))
    }
}

impl Baseline {
    fn learn(&mut self, latencies: &Latencies, length: Duration) {
        self.period.0.add(latencies);
        self.period.1 += length;
        if self.period.1 >= PERIOD
            && let Some(p99) = std::mem::take(&mut self.period).0.p99()
        {
            self.p99s.truncate(PERIODS - 1);
            self.p99s.push_front(p99);
        }
    }

    fn slow_above(&self) -> Duration {
        let mut p99s: Vec<Duration> = self.p99s.iter().copied().collect();
        p99s.sort_unstable();
        let baseline = p99s.get(p99s.len() / 2).copied().unwrap_or_default();
        baseline.mul_f64(SLOWER_FACTOR).max(baseline + SLOWER_BY)
    }
}

#[cfg(test)]
mod tests {
    use super::super::latencies::Recorder;
    use super::*;

    const WINDOW: Duration = Duration::from_millis(100);

    /// A simulated node whose background work uses its whole rate.
    struct Node {
        control: Controller,
        now: Instant,
        is_urgent: bool,
    }

    impl Node {
        /// Creates a node whose writes have taken `millis` milliseconds for a few seconds.
        fn with_baseline(millis: u64) -> Self {
            let mut node =
                Self { control: Controller::default(), now: Instant::now(), is_urgent: true };
            (0..50).for_each(|_| node.window(|_| millis));
            node
        }

        fn window(&mut self, millis: impl Fn(u32) -> u64) {
            let writes = Recorder::default();
            (0..200).for_each(|number| writes.record(Duration::from_millis(millis(number))));
            self.now += WINDOW;
            let latencies = [writes.take(), Latencies::default()];
            let Self { is_urgent, now, .. } = *self;
            let window =
                MeasurementWindow { latencies, has_clients: true, is_urgent, ..Default::default() };
            self.control.adjust(&window, now);
        }

        /// Runs background work for `windows` windows, with latency as a function of the rate in
        /// MiB/s. Returns the final rate.
        fn work(&mut self, windows: usize, millis: impl Fn(f64, u32) -> u64) -> f64 {
            for _ in 0..windows {
                let mut at = self.now;
                while at < self.now + WINDOW {
                    at += self.control.charge(1 << 20, at);
                }
                let rate = self.rate();
                self.window(|number| millis(rate, number));
            }
            self.rate()
        }

        fn rate(&self) -> f64 {
            self.control.limit(self.now).expect("there are clients") / MIB
        }
    }

    #[test]
    fn work_waits_only_while_there_are_clients() {
        let mut node = Node::with_baseline(2);
        assert_eq!(node.control.charge(64 << 20, node.now), Duration::from_secs(1));
        assert_eq!(node.control.charge(1 << 30, node.now + LINGER), Duration::ZERO);
    }

    #[test]
    fn the_time_that_work_takes_counts_toward_its_pause() {
        let mut node = Node::with_baseline(2);
        let mut at = node.now;
        for _ in 0..64 {
            at += Duration::from_millis(10);
            at += node.control.charge(1 << 20, at);
        }
        assert!(at - node.now < Duration::from_millis(1050), "{:?}", at - node.now);
    }

    #[test]
    fn transfers_keep_their_floor_behind_other_work() {
        let mut node = Node::with_baseline(2);
        assert!(node.control.charge(1 << 30, node.now) > Duration::from_secs(10));
        assert_eq!(node.control.charge_transfer(16 << 20, node.now), Duration::from_millis(500));
        assert_eq!(node.control.charge_transfer(16 << 20, node.now), Duration::from_secs(1));
    }

    #[test]
    fn digests_for_a_cut_over_do_not_queue_behind_transfers() {
        let mut node = Node::with_baseline(2);
        assert!(node.control.charge_transfer(1 << 30, node.now) > Duration::from_secs(10));
        let debt = node.control.charge(0, node.now);
        assert_eq!(node.control.charge_digest(16 << 20, node.now), Duration::from_millis(500));
        assert_eq!(node.control.charge_digest(16 << 20, node.now), Duration::from_secs(1));
        assert_eq!(node.control.charge(0, node.now), debt);
    }

    #[test]
    fn the_rate_settles_where_clients_begin_to_notice() {
        let mut node = Node::with_baseline(2);
        let rate = node.work(200, |rate, number| if rate > 300.0 && number < 10 { 20 } else { 2 });
        assert!((200.0..330.0).contains(&rate), "{rate}");
    }

    #[test]
    fn the_rate_backs_off_within_half_a_second_but_not_below_the_floor() {
        let mut node = Node::with_baseline(2);
        assert!(node.work(45, |_, _| 2) > 500.0);
        assert!((node.work(5, |_, _| 50) - URGENT_FLOOR / MIB).abs() < 0.01);
        assert!((node.work(20, |_, _| 50) - URGENT_FLOOR / MIB).abs() < 0.01);
    }

    #[test]
    fn the_floor_is_lower_while_no_replica_moves() {
        let mut node = Node { is_urgent: false, ..Node::with_baseline(2) };
        assert!((node.work(25, |_, _| 50) - FLOOR / MIB).abs() < 0.01);
        node.is_urgent = true;
        assert!((node.work(1, |_, _| 50) - URGENT_FLOOR / MIB).abs() < 0.01);
    }

    #[test]
    fn latency_during_a_move_does_not_stay_in_the_baseline() {
        let mut node = Node::with_baseline(2);
        let millis = |rate, _| {
            if rate > 40.0 {
                90
            } else if rate > 20.0 {
                30
            } else {
                2
            }
        };
        assert!(node.work(200, millis) > 30.0);
        node.is_urgent = false;
        assert!(node.work(30, millis) < 22.0);
    }

    #[test]
    fn clients_that_are_slow_anyway_do_not_lower_the_rate() {
        assert!(Node::with_baseline(40).work(30, |_, _| 42) > 200.0);
        // The same holds if the clients became slow during the work.
        assert!(Node::with_baseline(2).work(150, |_, _| 42) > 200.0);
    }
}
