//! Bounds the CPU time that an overloaded node spends on HTTP clients that it does not serve.
//!
//! Rejecting a request costs up to half as much as executing it, and a new connection costs more. Clients
//! that retry or reconnect immediately would use all of the node's time, so both are delayed.

use std::time::Duration;

use kvapi::changes::CHANGES_PATH;
use kvapi::contents::CONTENTS_PATH;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::problem::RETRY_AFTER_SECONDS;
use crate::runtime::listen::is_abandoned;

/// This many rejections are sent immediately in each second.
const IMMEDIATE_REJECTIONS_MAX: u32 = 100;
/// The delay of a rejection if its client does not state a timeout.
const REJECTION_DELAY_DEFAULT: Duration = Duration::from_millis(100);
/// While ready tasks wait longer than this, the open connections go first.
const LAG_MAX: Duration = Duration::from_millis(30);
/// Shorter than the timeouts of probes, which cannot be recognized before a TLS handshake.
const CONNECTION_DELAY: Duration = Duration::from_millis(400);

/// A response extension that marks the problem `overloaded`.
#[derive(Clone, Copy, Debug)]
pub struct Overloaded;

/// Delays rejections while there are many, which bounds the rate of each connection.
#[derive(Debug, Default)]
pub struct RejectionPacer {
    /// When all immediate rejections are available again.
    refilled_at: Mutex<Option<Instant>>,
}

impl RejectionPacer {
    /// Waits until a rejection may be sent: for most of its timeout, but not beyond its `Retry-After`.
    pub async fn delay(&self, received_at: Instant, timeout: Option<Duration>) {
        if self.take_immediate() {
            return;
        }

        let retry_after = Duration::from_secs(RETRY_AFTER_SECONDS.into());
        let delay =
            timeout.map_or(REJECTION_DELAY_DEFAULT, |timeout| retry_after.min(timeout * 3 / 5));
        sleep_until(received_at + delay).await;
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

/// Waits until a new connection may be served. Returns false if its client has disconnected.
pub async fn admit_connection(stream: &TcpStream, accepted_at: Instant) -> bool {
    yield_now().await;

    if accepted_at.elapsed() > LAG_MAX {
        let delay = sleep(CONNECTION_DELAY);
        if timeout(CONNECTION_DELAY, is_from_operator(stream)).await != Ok(true) {
            delay.await;
        }
    }

    !is_abandoned(stream)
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

        for (timeout_ms, expected_ms) in [(None, 100), (Some(500), 300), (Some(5000), 1000)] {
            let pacer = RejectionPacer::default();
            for _ in 0..IMMEDIATE_REJECTIONS_MAX {
                assert_eq!(delay_of(&pacer, timeout_ms).await, 0);
            }

            assert_eq!(delay_of(&pacer, timeout_ms).await, expected_ms);
            assert_eq!(delay_of(&pacer, timeout_ms).await, 0);
        }
    }
}
