//! Limits the rate of snapshot transfers in one direction.
//!
//! The token bucket is our own, because `governor` fixes its rate at construction and has no rate
//! of zero. Here the rate changes, to zero and back, while a transfer waits.

use std::time::{Duration, Instant};

use kvcore::cluster::TransferLimits;
use metrics::histogram;
use parking_lot::Mutex;
use tokio::sync::watch;

/// The direction of a transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    /// To this node.
    In,
    /// From this node.
    Out,
}

impl Direction {
    pub const fn name(self) -> &'static str {
        match self {
            Self::In => "in",
            Self::Out => "out",
        }
    }
}

/// A token bucket that tracks debt. A caller waits until the debt is zero, and then adds its bytes
/// to the debt. So a burst is at most one request, and the long-term rate is exact.
#[derive(Debug)]
pub(super) struct Bucket {
    /// In bytes times 10^9, so that a nanosecond pays off a whole number of units.
    debt: u128,
    /// When `debt` was last updated.
    at: Instant,
    /// The rate since then, in bytes per second.
    rate: u64,
}

/// The result of a request to transfer bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Proceed,
    /// Wait for this long, or until the rate changes.
    Wait(Duration),
    /// Wait until the rate is above zero.
    Paused,
}

const SECOND: u128 = 1_000_000_000;

impl Bucket {
    pub fn new(now: Instant, rate: u64) -> Self {
        Self { debt: 0, at: now, rate }
    }

    /// Tries to acquire `bytes` at `rate`. The bytes are charged only if the result is
    /// [`Verdict::Proceed`].
    pub fn try_acquire(&mut self, now: Instant, rate: u64, bytes: u64) -> Verdict {
        let paid = now.saturating_duration_since(self.at).as_nanos() * u128::from(self.rate);
        self.debt = self.debt.saturating_sub(paid);
        self.at = now;
        self.rate = rate;
        if rate == 0 {
            return Verdict::Paused;
        }
        if self.debt > 0 {
            let nanos = self.debt.div_ceil(u128::from(rate));
            return Verdict::Wait(Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX)));
        }
        self.charge(bytes);
        Verdict::Proceed
    }

    /// Charges bytes that were transferred beyond the acquired amount.
    pub fn charge(&mut self, bytes: u64) {
        self.debt += u128::from(bytes) * SECOND;
    }

    /// Refunds bytes that were acquired but not transferred.
    pub fn refund(&mut self, bytes: u64) {
        self.debt = self.debt.saturating_sub(u128::from(bytes) * SECOND);
    }
}

/// The longest sleep before a waiter checks again.
const SLEEP_MAX: Duration = Duration::from_secs(1);

/// Keeps the transfers in one direction below the current rate limit.
#[derive(Debug)]
pub(crate) struct Throttle {
    direction: Direction,
    limits: watch::Receiver<TransferLimits>,
    bucket: Mutex<Bucket>,
}

impl Throttle {
    pub fn new(direction: Direction, limits: watch::Receiver<TransferLimits>) -> Self {
        let rate = limits.borrow().bytes_per_second;
        let bucket = Mutex::new(Bucket::new(Instant::now(), rate));
        Self { direction, limits, bucket }
    }

    /// Waits, without a timeout, until `bytes` may be transferred, and charges them.
    pub async fn acquire(&self, bytes: u64) {
        let mut limits = self.limits.clone();
        loop {
            let rate = limits.borrow_and_update().bytes_per_second;
            let began = Instant::now();
            let wait = match self.with(|bucket| bucket.try_acquire(began, rate, bytes)) {
                Verdict::Proceed => return,
                Verdict::Wait(wait) => wait.min(SLEEP_MAX),
                Verdict::Paused => SLEEP_MAX,
            };
            tokio::select! {
                () = tokio::time::sleep(wait) => {}
                changed = limits.changed() => if changed.is_err() {
                    // The sender was dropped, so the limits cannot change.
                    tokio::time::sleep(wait).await;
                },
            }
            if rate == 0 {
                histogram!("ringkv_copy_pause_seconds", "direction" => self.direction.name())
                    .record(began.elapsed().as_secs_f64());
            }
        }
    }

    /// Charges bytes that were transferred beyond the acquired amount.
    pub fn charge(&self, bytes: u64) {
        self.with(|bucket| bucket.charge(bytes));
    }

    /// Refunds bytes that were acquired but not transferred.
    pub fn refund(&self, bytes: u64) {
        self.with(|bucket| bucket.refund(bytes));
    }

    fn with<T>(&self, work: impl FnOnce(&mut Bucket) -> T) -> T {
        work(&mut self.bucket.lock())
    }
}
