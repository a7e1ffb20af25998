//! Decides when an attempt ends: after silence, or at the caller's deadline.
//!
//! Bytes that arrive for other calls count as progress, because they may fill the link. They stop
//! counting once a much later request has its response: the link is then not the cause.

use std::time::Duration;

use http::{HeaderMap, HeaderValue};
use tokio::time::{Instant, timeout_at};

use super::activity::Activity;
use super::pool::NodePool;
use crate::headers::KV_TIMEOUT_MS;

/// Buffers hide the progress of an upload, so each byte in flight extends the silence by this much.
/// It corresponds to 2 Mbit/s.
const TIME_PER_BYTE: Duration = Duration::from_micros(4);
/// A request that has waited longer than this gets a new `KV-Timeout-Ms`.
const WAIT_IGNORED: Duration = Duration::from_millis(2);

/// The time limits of one attempt.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timeouts {
    pub began: Instant,
    pub deadline: Instant,
    /// The time that is reserved for the response to travel back.
    pub response_margin: Duration,
    /// The silence that ends the attempt, and how far large transfers can extend it.
    pub silence: Duration,
    pub silence_max: Duration,
    /// From this time on, a request that was sent waits until the deadline.
    pub retry_by: Instant,
    /// The factor for the connect timeout.
    pub stretch: u32,
}

impl Timeouts {
    /// Returns the limits of a request that is sent only once.
    pub fn until(deadline: Instant) -> Self {
        let began = Instant::now();
        let silence = deadline - began;
        let response_margin = Duration::ZERO;
        Self {
            began,
            deadline,
            response_margin,
            silence,
            silence_max: silence,
            retry_by: began,
            stretch: 1,
        }
    }

    /// Returns the time that the node has for a request that is sent now.
    pub fn remaining(&self, now: Instant) -> Duration {
        (self.deadline - now).saturating_sub(self.response_margin)
    }

    /// Sets `KV-Timeout-Ms` for a request that is sent now.
    pub fn set_header(&self, headers: &mut HeaderMap, now: Instant) {
        let milliseconds =
            u64::try_from(self.remaining(now).as_millis()).unwrap_or(u64::MAX).max(1);
        headers.insert(KV_TIMEOUT_MS, HeaderValue::from(milliseconds));
    }

    /// Corrects `KV-Timeout-Ms` after the request has waited.
    pub fn update_header(&self, headers: &mut HeaderMap, now: Instant) {
        if now - self.began > WAIT_IGNORED && headers.contains_key(KV_TIMEOUT_MS) {
            self.set_header(headers, now);
        }
    }

    /// Returns until when the request may wait for its turn, if `activity` stays silent.
    pub fn turn_due(&self, pool: &NodePool, activity: &Activity) -> Instant {
        let progressed_at = activity.state().progressed_at.unwrap_or(self.began);
        self.send_by().min(progressed_at.max(self.began) + self.silence_on(pool))
    }

    /// Returns until when the request waits for its response, if there is no further progress.
    pub fn response_due(
        &self,
        pool: &NodePool,
        connection: &Activity,
        sent_at: Instant,
    ) -> Instant {
        let states = [connection.state(), pool.activity.state()].into_iter();
        let not_overtaken =
            states.filter(|it| it.newest_answered < Some(sent_at + self.silence / 2));
        let progressed_at =
            not_overtaken.filter_map(|it| it.progressed_at).fold(sent_at, Instant::max);
        let due = progressed_at + self.silence_on(pool);
        if due < self.retry_by { due } else { self.deadline }
    }

    /// Runs a future. Returns `None` once the time that `due` returns has passed.
    pub async fn run<T>(
        &self,
        mut future: impl Future<Output = T> + Unpin,
        due: impl Fn() -> Instant,
    ) -> Option<T> {
        let mut check_at = self.send_by().min(self.began + self.silence);
        loop {
            if let Ok(output) = timeout_at(check_at, &mut future).await {
                return Some(output);
            }
            check_at = Some(due()).filter(|due| *due > Instant::now())?;
        }
    }

    /// A request that is sent later would risk an unknown outcome.
    pub fn send_by(&self) -> Instant {
        let left = self.deadline - self.began;
        self.deadline - (2 * self.response_margin).min(left * 3 / 4)
    }

    fn silence_on(&self, pool: &NodePool) -> Duration {
        (self.silence + TIME_PER_BYTE * pool.limits.bytes_in_flight()).min(self.silence_max)
    }
}
