//! Bounds the CPU time that an overloaded node spends on HTTP requests that it does not serve.
//!
//! Rejecting a request costs up to half as much as executing it, and a new connection costs more. So there are three stages:
//!
//! 1. A few rejections are immediate.
//! 2. Further rejections are delayed, which bounds the rate of each connection.
//! 3. If they still outnumber the served requests while the network threads lag, their connections are closed, and new
//!    connections wait. A connection whose client disconnects meanwhile is never read.

use std::sync::atomic::AtomicI32;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::net::TcpStream;
use tokio::time::{sleep, sleep_until};

use super::problem::RETRY_AFTER_SECONDS;
use crate::runtime::listen::is_abandoned;

/// One rejection or connection per interval is always immediate, and unused intervals add up for [`BURST`].
const INTERVAL: Duration = Duration::from_millis(10);
const BURST: Duration = Duration::from_secs(1);
/// A rejection waits for this share of its timeout, but not beyond the time at which the client may retry.
const TIMEOUT_SHARE: f64 = 0.6;
const DELAY_MAX: Duration = Duration::from_secs(RETRY_AFTER_SECONDS as u64);
/// The delay for a client that does not state its timeout.
const DELAY_DEFAULT: Duration = Duration::from_millis(100);
/// A timer that is this late shows that the network threads lag, for [`LAG_MEMORY`].
const LAG_MIN: Duration = Duration::from_millis(10);
const LAG_MEMORY: Duration = Duration::from_secs(1);
/// Shorter than the timeouts of probes and of `kvctl`.
const CONNECTION_DELAY: Duration = Duration::from_millis(400);

/// What events add to the debt. Connections cost less than a request earns, because some clients use each only once.
const SERVED: i32 = -2;
const CONNECTED: i32 = 1;
const WASTED: i32 = 2;
/// The debts at which new connections wait, and at which open connections are closed. The gap prevents churn.
const DEBT_TO_WAIT: i32 = 100;
const DEBT_TO_CLOSE: i32 = 400;
const DEBT_MAX: i32 = 500;

/// A response extension that marks the problem `overloaded`.
#[derive(Clone, Copy, Debug)]
pub struct Overloaded;

#[derive(Debug, Default)]
pub struct OverloadControl {
    debt: AtomicI32,
    times: Mutex<Times>,
}

#[derive(Debug, Default)]
struct Times {
    /// When the whole burst is available again.
    refilled_at: Option<Instant>,
    lags_until: Option<Instant>,
}

impl OverloadControl {
    pub fn note_served(&self) {
        if self.debt.load(Relaxed) > 0 {
            self.add_debt(SERVED);
        }
    }

    /// Waits until a rejection may be sent. Returns whether to close its connection.
    pub async fn delay_rejection(&self, received_at: Instant, timeout: Option<Duration>) -> bool {
        let now = Instant::now();
        if self.is_immediate(now) {
            return false;
        }
        let closes = self.add_debt(WASTED) >= DEBT_TO_CLOSE;
        let due = now.max(
            received_at
                + timeout.map_or(DELAY_DEFAULT, |it| it.mul_f64(TIMEOUT_SHARE).min(DELAY_MAX)),
        );
        sleep_until(due.into()).await;
        if due.elapsed() >= LAG_MIN {
            self.note_lag(Instant::now());
        }
        closes && self.lags(due)
    }

    /// Waits until a new connection may be served. Returns false if its client has disconnected.
    pub async fn admit(&self, stream: &TcpStream) -> bool {
        let now = Instant::now();
        if is_abandoned(stream) {
            self.note_lag(now);
            self.add_debt(2 * WASTED);
            return false;
        }
        if self.admits_immediately(now) {
            return true;
        }
        sleep(CONNECTION_DELAY).await;
        !is_abandoned(stream)
    }

    fn admits_immediately(&self, now: Instant) -> bool {
        if !self.lags(now) {
            return true;
        }
        let has_credit = self.debt.load(Relaxed) < DEBT_TO_WAIT;
        if has_credit {
            self.add_debt(CONNECTED);
        }
        has_credit || self.is_immediate(now)
    }

    /// Returns the previous debt.
    fn add_debt(&self, amount: i32) -> i32 {
        let add = |debt: i32| Some((debt + amount).clamp(0, DEBT_MAX));
        self.debt.fetch_update(Relaxed, Relaxed, add).unwrap_or_default()
    }

    fn is_immediate(&self, now: Instant) -> bool {
        let mut times = self.times();
        let next = times.refilled_at.map_or(now, |at| at.max(now)) + INTERVAL;
        let fits = next <= now + BURST;
        if fits {
            times.refilled_at = Some(next);
        }
        fits
    }

    fn note_lag(&self, now: Instant) {
        self.times().lags_until = Some(now + LAG_MEMORY);
    }

    fn lags(&self, now: Instant) -> bool {
        self.times().lags_until > Some(now)
    }

    fn times(&self) -> MutexGuard<'_, Times> {
        self.times.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_burst_and_a_steady_rate_of_rejections_are_immediate() {
        let (control, start) = (OverloadControl::default(), Instant::now());
        let immediate_at = |millis| {
            (0..1000)
                .filter(|_| control.is_immediate(start + Duration::from_millis(millis)))
                .count()
        };
        assert_eq!([0, 0, 100, 60_000].map(immediate_at), [100, 0, 10, 100]);
    }

    #[test]
    fn connections_wait_only_while_a_lagging_node_serves_too_few_requests() {
        let admitted = |lags, serves| {
            let (control, now) = (OverloadControl::default(), Instant::now());
            if lags {
                control.note_lag(now);
            }
            let admitted = (0..1000).filter(|_| control.admits_immediately(now));
            admitted.inspect(|_| (0..serves).for_each(|_| control.note_served())).count()
        };
        assert_eq!([admitted(false, 0), admitted(true, 1), admitted(true, 0)], [1000, 1000, 200]);
    }
}
