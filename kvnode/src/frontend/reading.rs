//! Timeouts for a request or response that is transferred in pieces.

use std::pin::pin;
use std::time::{Duration, Instant};

use thiserror::Error;
use tokio::time::timeout_at;

use super::limits::ClientLimits;
use super::quotas::Share;

/// Bytes per second that a body must arrive with, beside the longest pause.
const BYTES_PER_SECOND_MIN: u64 = 1 << 10;

/// Why a body was not taken. The request has changed nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum BodyError {
    /// It is longer than allowed; found out by its declared length or while reading.
    #[error("the request body exceeds the limit of {bytes_max} bytes")]
    TooLarge {
        /// The most allowed.
        bytes_max: usize,
    },
    /// The bodies of all requests together take too much memory.
    #[error("the request buffer is full (request_buffer_bytes): retry later")]
    Overloaded,
    /// It did not arrive in time.
    #[error("timed out reading the request body")]
    TooSlow,
    /// The connection ended before the body did, or its framing is wrong.
    #[error("the request body is truncated or malformed")]
    Broken,
}

/// Detects a transfer that has almost stopped. Such a transfer loses its memory if other requests wait for memory.
#[derive(Debug)]
pub struct Progress {
    bytes: u64,
    was_slow: bool,
}

impl Progress {
    /// The interval between calls of [`Progress::is_stalled`].
    pub const CHECK_EVERY: Duration = Duration::from_millis(500);
    /// An interval with fewer bytes is slow.
    const BYTES_MIN: u64 = 32 << 10;

    /// For a transfer whose byte counter has this value.
    pub fn starting_at(bytes: u64) -> Self {
        Self { bytes, was_slow: false }
    }

    /// Whether the last two intervals were slow. A single slow interval may be a pause of this process.
    pub fn is_stalled(&mut self, bytes: u64) -> bool {
        let is_slow = bytes - std::mem::replace(&mut self.bytes, bytes) < Self::BYTES_MIN;
        std::mem::replace(&mut self.was_slow, is_slow) && is_slow
    }
}

/// What arrives piece by piece, within the time limits.
#[derive(Debug)]
pub struct Pieces {
    started: Instant,
    pause_max: Duration,
    deadline: Instant,
    bytes: u64,
    progress: Progress,
    check_at: Instant,
}

impl Pieces {
    /// Begins now.
    pub fn new(limits: &ClientLimits) -> Self {
        let started = Instant::now();
        Self {
            started,
            pause_max: limits.body_pause_max,
            deadline: started + limits.body_timeout,
            bytes: 0,
            progress: Progress::starting_at(0),
            check_at: started + Progress::CHECK_EVERY,
        }
    }

    /// When the next piece must be there: a body that arrives drop by drop is as good as none.
    fn due_at(&self) -> Instant {
        let earned = Duration::from_millis(self.bytes * 1000 / BYTES_PER_SECOND_MIN);
        self.deadline.min(self.started + self.pause_max + earned)
    }

    /// Waits for the next piece. Returns none if the piece is late, or if the transfer has stalled while other requests
    /// wait for its `memory`.
    pub async fn next_piece<T>(
        &mut self,
        piece: impl Future<Output = T>,
        memory: Option<&Share>,
    ) -> Option<T> {
        let mut piece = pin!(piece);
        let due_at = self.due_at().min(Instant::now() + self.pause_max);
        loop {
            if let Ok(piece) = timeout_at(due_at.min(self.check_at).into(), &mut piece).await {
                return Some(piece);
            }
            let (now, is_stalled) = (Instant::now(), self.progress.is_stalled(self.bytes));
            if now >= due_at || (is_stalled && memory.is_some_and(Share::is_contended)) {
                return None;
            }
            self.check_at = now + Progress::CHECK_EVERY;
        }
    }

    /// Notes a piece that has arrived.
    pub fn note(&mut self, bytes: usize) {
        self.bytes += bytes as u64;
    }
}
