//! Bounds the CPU time that an overloaded node spends on HTTP clients that it does not serve.
//!
//! Rejecting a request costs up to half as much as executing it, and a new connection costs more. Clients
//! that retry or reconnect immediately would use all of the node's time, so both are delayed.
//!
//! An admitted request is woken once for each of its steps. If it queued behind all new requests each
//! time, it would miss its deadline, so new writes take turns while rejections are delayed.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use kvapi::changes::CHANGES_PATH;
use kvapi::contents::CONTENTS_PATH;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::problem::RETRY_AFTER_SECONDS;
use crate::runtime::listen::is_abandoned;
use crate::runtime::memory::Pool;

/// This many rejections are sent immediately in each second.
const IMMEDIATE_REJECTIONS_MAX: u32 = 100;
/// The delay of a rejection if its client does not state a timeout.
const REJECTION_DELAY_DEFAULT: Duration = Duration::from_millis(100);
/// While ready tasks or new writes wait longer than this, the open connections go first.
const LAG_MAX: Duration = Duration::from_millis(30);
/// Shorter than the timeouts of probes, which cannot be recognized before a TLS handshake.
const CONNECTION_DELAY: Duration = Duration::from_millis(400);

/// A response extension that marks the problem `overloaded`.
#[derive(Clone, Copy, Debug)]
pub struct Overloaded;

/// Delays rejections while there are many, which bounds the rate of each connection. Meanwhile it lets
/// admitted requests run before new writes.
#[derive(Debug)]
pub struct RejectionPacer {
    /// When all immediate rejections are available again.
    refilled_at: Mutex<Option<Instant>>,
    /// Counts the rejections that are being delayed.
    delayed: Pool,
    /// One for each thread. New writes queue here instead of in the scheduler.
    turns: Semaphore,
    /// How long the last write has waited for its turn.
    turn_wait_micros: AtomicU64,
}

impl Default for RejectionPacer {
    fn default() -> Self {
        let threads = Handle::try_current().map_or(1, |runtime| runtime.metrics().num_workers());
        Self {
            refilled_at: Mutex::default(),
            delayed: Pool::new(usize::MAX),
            turns: Semaphore::new(threads),
            turn_wait_micros: AtomicU64::new(0),
        }
    }
}

impl RejectionPacer {
    /// Waits until a rejection may be sent: for most of its timeout, but not beyond its `Retry-After`.
    pub async fn delay(&self, received_at: Instant, timeout: Option<Duration>) {
        if self.take_immediate() {
            return;
        }

        let retry_after = Duration::from_secs(RETRY_AFTER_SECONDS.into());
        let delay =
            timeout.map_or(REJECTION_DELAY_DEFAULT, |timeout| retry_after.min(timeout * 3 / 4));

        let _counted = self.delayed.charge(1);
        sleep_until(received_at + delay).await;
    }

    /// Returns whether new writes must [wait for a turn](Self::wait_for_turn).
    pub fn is_flooded(&self) -> bool {
        self.delayed.used() > 0
    }

    /// Lets the other ready tasks run. Only a few callers resume in each round of the scheduler.
    /// Returns the time since `received_at`, or `None` if `timeout` has passed.
    pub async fn wait_for_turn(&self, received_at: Instant, timeout: Duration) -> Option<Duration> {
        if let Ok(_turn) = self.turns.try_acquire() {
            yield_now().await;
        } else {
            // Releasing the turn schedules the next waiter, so another yield would only cost a poll.
            drop(timeout_at(received_at + timeout, self.turns.acquire()).await);
        }

        let waited = received_at.elapsed();
        self.turn_wait_micros.store(waited.as_micros() as u64, Relaxed);
        (waited < timeout).then_some(waited)
    }

    /// Waits until a new connection may be served. Returns false if its client has disconnected.
    pub async fn admit_connection(&self, stream: &TcpStream, accepted_at: Instant) -> bool {
        yield_now().await;

        if accepted_at.elapsed().max(self.turn_wait()) > LAG_MAX {
            let delay = sleep(CONNECTION_DELAY);
            if timeout(CONNECTION_DELAY, is_from_operator(stream)).await != Ok(true) {
                delay.await;
            }
        }

        !is_abandoned(stream)
    }

    /// Returns about how long a new write would wait for its turn.
    fn turn_wait(&self) -> Duration {
        if self.turns.available_permits() > 0 {
            return Duration::ZERO;
        }
        Duration::from_micros(self.turn_wait_micros.load(Relaxed))
    }

    fn take_immediate(&self) -> bool {
        let now = Instant::now();
        let second = Duration::from_secs(1);

        let mut refilled_at = self.refilled_at.lock();
        let next = refilled_at.map_or(now, |at| at.max(now)) + second / IMMEDIATE_REJECTIONS_MAX;
        if next > now + second {
            return false;
        }

        *refilled_at = Some(next);
        true
    }
}

async fn is_from_operator(stream: &TcpStream) -> bool {
    let mut start = [0; 32];
    let length = stream.peek(&mut start).await.unwrap_or(0);

    let target = start[..length].split(|byte| *byte == b' ').nth(1);
    target.and_then(|target| str::from_utf8(target).ok()).is_some_and(is_for_operators)
}

/// Returns whether operators or their monitoring need a request target while clients overload the node.
pub fn is_for_operators(target: &str) -> bool {
    let transfers_data = target.starts_with(CONTENTS_PATH) || target.starts_with(CHANGES_PATH);
    matches!(target, "/livez" | "/readyz" | "/version" | "/metrics" | "/v1/ring")
        || (target.starts_with("/v1/admin/") && !transfers_data)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::FutureExt;
    use test_clock::TestClock;

    use super::*;

    async fn delay_of(pacer: &RejectionPacer, timeout_ms: Option<u64>) -> u128 {
        let received_at = Instant::now();
        pacer.delay(received_at, timeout_ms.map(Duration::from_millis)).await;
        // Timers round up.
        received_at.elapsed().as_millis() / 10 * 10
    }

    #[tokio::test]
    async fn rejections_are_delayed_within_their_timeouts_only_while_there_are_many() {
        let _clock = TestClock::idle_time();

        for (timeout_ms, expected_ms) in [(None, 100), (Some(400), 300), (Some(5000), 1000)] {
            let pacer = RejectionPacer::default();
            for _ in 0..IMMEDIATE_REJECTIONS_MAX {
                assert_eq!(delay_of(&pacer, timeout_ms).await, 0);
            }

            assert_eq!(delay_of(&pacer, timeout_ms).await, expected_ms);
            assert_eq!(delay_of(&pacer, timeout_ms).await, 0);
        }
    }

    #[tokio::test]
    async fn the_node_counts_as_flooded_only_while_a_rejection_is_delayed() {
        let pacer = RejectionPacer::default();
        *pacer.refilled_at.lock() = Some(Instant::now() + Duration::from_secs(3600));
        assert!(!pacer.is_flooded());

        let mut delay = Box::pin(pacer.delay(Instant::now() + Duration::from_secs(3600), None));
        assert!((&mut delay).now_or_never().is_none());
        assert!(pacer.is_flooded());

        drop(delay);
        assert!(!pacer.is_flooded());
    }

    #[tokio::test]
    async fn a_write_gets_no_turn_after_its_timeout() {
        let _clock = TestClock::idle_time();
        let pacer = RejectionPacer::default();
        let timeout = Duration::from_millis(250);
        let received_at = Instant::now();

        let turn = pacer.turns.acquire().await;
        assert_eq!(pacer.wait_for_turn(received_at, timeout).await, None);

        drop(turn);
        assert_eq!(pacer.wait_for_turn(received_at, timeout).await, None);

        let waited = pacer.wait_for_turn(received_at, Duration::from_secs(3600)).await;
        assert!(waited.unwrap() >= timeout);
    }

    #[tokio::test]
    async fn an_admitted_request_finishes_its_steps_before_a_backlog_of_new_writes() {
        const WRITES: u64 = 1000;
        const STEPS: u64 = 5;
        let pacer = Arc::new(RejectionPacer::default());
        let started = Arc::new(AtomicU64::new(0));

        // The only turn is taken, so all writes queue.
        let turn = pacer.turns.acquire().await;
        let spawn_write = |_| {
            let pacer = Arc::clone(&pacer);
            let started = Arc::clone(&started);
            tokio::spawn(async move {
                pacer.wait_for_turn(Instant::now(), Duration::from_secs(3600)).await.unwrap();
                started.fetch_add(1, Relaxed);
            })
        };
        let writes: Vec<_> = (0..WRITES).map(spawn_write).collect();
        tokio::spawn(async {}).await.unwrap();
        drop(turn);

        let count = Arc::clone(&started);
        let admitted = tokio::spawn(async move {
            for _ in 0..STEPS {
                tokio::spawn(async {}).await.unwrap();
            }
            count.load(Relaxed)
        });
        assert!(admitted.await.unwrap() <= 4 * STEPS);

        futures_util::future::try_join_all(writes).await.unwrap();
        assert_eq!(started.load(Relaxed), WRITES);
    }
}
