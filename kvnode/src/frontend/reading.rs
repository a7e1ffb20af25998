//! Timeouts for a request or response that is transferred in chunks.

use std::pin::pin;
use std::time::{Duration, Instant};

use kvcore::Overload;
use thiserror::Error;

use super::limits::ClientLimits;
use crate::runtime::memory::Permit;
use crate::runtime::stall::{self, Arrival};
use crate::runtime::timer::timeout_at;

/// Minimum average rate of a request body, after an initial allowance of `body_pause_max`.
const BYTES_PER_SECOND_MIN: u64 = 1 << 10;

/// An error reading a request body. The request has had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum BodyError {
    /// The declared length, or the length read so far, exceeds the limit.
    #[error("the request body exceeds the limit of {bytes_max} bytes")]
    TooLarge { bytes_max: usize },
    /// The request buffer, which all request bodies share, is full.
    #[error("{}", Overload::RequestBuffer)]
    Overloaded,
    /// The body did not arrive in time.
    #[error("timed out reading the request body")]
    TooSlow,
    /// The connection closed before the end of the body, or the framing is invalid.
    #[error("the request body is truncated or malformed")]
    Malformed,
    /// An HTTP/2 client has sent nothing, because it waits for `100 Continue`.
    #[error("`Expect: 100-continue` is not supported over HTTP/2: send the request without it")]
    AwaitsContinue,
}

/// Detects a transfer that has almost stopped. Such a transfer loses its memory if other requests
/// wait for memory.
#[derive(Debug)]
pub struct Progress {
    bytes: u64,
    was_slow: bool,
}

impl Progress {
    /// The interval between calls of [`Progress::is_stalled`].
    pub const CHECK_INTERVAL: Duration = Duration::from_millis(500);
    /// An interval that transfers fewer bytes than this is slow.
    const BYTES_MIN: u64 = 32 << 10;

    /// Starts tracking a transfer whose byte counter is currently `bytes`.
    pub fn starting_at(bytes: u64) -> Self {
        Self { bytes, was_slow: false }
    }

    /// Returns whether the last two intervals were slow. A single slow interval may be due to a
    /// pause of this process.
    pub fn is_stalled(&mut self, bytes: u64) -> bool {
        let is_slow = bytes - std::mem::replace(&mut self.bytes, bytes) < Self::BYTES_MIN;
        std::mem::replace(&mut self.was_slow, is_slow) && is_slow
    }
}

/// Enforces the time limits on a body that arrives in chunks.
#[derive(Debug)]
pub struct ChunkTimer {
    started: Instant,
    pause_max: Duration,
    deadline: Instant,
    /// An earlier deadline, which applies until the first chunk arrives.
    first_chunk_due_at: Option<Instant>,
    bytes: u64,
    progress: Progress,
    check_at: Instant,
    arrival: Arrival,
}

impl ChunkTimer {
    /// Starts the timer.
    pub fn new(limits: &ClientLimits) -> Self {
        let started = Instant::now();
        Self {
            started,
            pause_max: limits.body_pause_max,
            deadline: started + limits.body_timeout,
            first_chunk_due_at: None,
            bytes: 0,
            progress: Progress::starting_at(0),
            check_at: started + Progress::CHECK_INTERVAL,
            arrival: stall::current(),
        }
    }

    /// Shortens the wait for the first chunk.
    pub fn limit_first_chunk(&mut self, wait: Duration) {
        self.first_chunk_due_at = Some(self.started + wait);
    }

    /// Returns whether [`ChunkTimer::limit_first_chunk`] still applies.
    pub fn limits_first_chunk(&self) -> bool {
        self.first_chunk_due_at.is_some()
    }

    /// Returns the deadline for the next chunk. It grows with the bytes received, so that a body
    /// that only trickles in times out.
    fn due_at(&self) -> Instant {
        let allowance = Duration::from_millis(self.bytes * 1000 / BYTES_PER_SECOND_MIN);
        let deadline = self.first_chunk_due_at.unwrap_or(self.deadline);
        deadline.min(self.started + self.pause_max + allowance)
    }

    /// Waits for the next chunk. Returns `None` if the chunk is late, or if the transfer has
    /// stalled while other requests wait for its `memory`.
    pub async fn next_chunk<T>(
        &mut self,
        chunk: impl Future<Output = T>,
        memory: Option<&Permit>,
    ) -> Option<T> {
        let mut chunk = pin!(chunk);
        let mut due_at = self.due_at().min(Instant::now() + self.pause_max);
        loop {
            if let Some(chunk) = timeout_at(due_at.min(self.check_at), &mut chunk).await {
                return Some(chunk);
            }
            let now = Instant::now();
            if stall::is_stale(self.arrival) {
                self.restart(now);
                due_at = self.due_at().min(now + self.pause_max);
            }

            let is_stalled = self.progress.is_stalled(self.bytes);
            if now >= due_at || (is_stalled && memory.is_some_and(Permit::is_contended)) {
                return None;
            }
            self.check_at = now + Progress::CHECK_INTERVAL;
        }
    }

    /// Starts the limits again after a stall of this process, which is not the client's fault.
    fn restart(&mut self, now: Instant) {
        let elapsed = now - std::mem::replace(&mut self.started, now);
        self.deadline += elapsed;
        self.first_chunk_due_at = self.first_chunk_due_at.map(|due_at| due_at + elapsed);
        self.progress = Progress::starting_at(self.bytes);
        self.arrival = stall::current();
    }

    /// Records the arrival of a chunk.
    pub fn record_chunk(&mut self, bytes: usize) {
        self.first_chunk_due_at = None;
        self.bytes += bytes as u64;
    }
}
