//! Timeouts for reading a request that arrives in pieces.

use std::time::{Duration, Instant};

use thiserror::Error;

use super::limits::ClientLimits;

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

/// What arrives piece by piece, within the time limits.
#[derive(Debug)]
pub struct Pieces {
    started: Instant,
    pause_max: Duration,
    deadline: Instant,
    bytes: u64,
}

impl Pieces {
    /// Begins now.
    pub fn new(limits: &ClientLimits) -> Self {
        let started = Instant::now();
        let (pause_max, deadline) = (limits.body_pause_max, started + limits.body_timeout);
        Self { started, pause_max, deadline, bytes: 0 }
    }

    /// When the next piece must be there: a body that arrives drop by drop is as good as none.
    fn due_at(&self) -> Instant {
        let earned = Duration::from_millis(self.bytes * 1000 / BYTES_PER_SECOND_MIN);
        self.deadline.min(self.started + self.pause_max + earned)
    }

    /// How long the next piece may take.
    pub fn patience(&self) -> Duration {
        self.pause_max.min(self.due_at().saturating_duration_since(Instant::now()))
    }

    /// Notes a piece that has arrived.
    pub fn note(&mut self, bytes: usize) {
        self.bytes += bytes as u64;
    }
}
