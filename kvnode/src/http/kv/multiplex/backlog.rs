//! Decides when a stream stops holding back its client, and rejects the waiting requests instead.
//!
//! Requests that wait in the socket use up their timeouts where no queue of the node counts them. A
//! stream therefore times how long it has not emptied its socket. A client that keeps to [`CALLS_MAX`]
//! requests, or announces no timeout, is never affected.

use std::future::pending;
use std::time::Duration;

use kvapi::multiplex::CALLS_MAX;
use tokio::time::{Instant, sleep_until};

/// A backlog is late after this share of its requests' timeout.
const TIMEOUT_DIVISOR: u32 = 5;
/// Keeps a tiny timeout from waking a full stream all the time.
const PERIOD_MIN: Duration = Duration::from_millis(10);
/// A socket holds about this many requests. A stream that takes them in time is fast enough, even if
/// its client always refills the socket.
const ROUND_REQUESTS: usize = 5 * CALLS_MAX;
/// The clock is read once for this many requests.
const CHECK_REQUESTS: usize = 64;
/// A draining stream executes one in this many requests, in case it never catches up.
const DRAINING_REQUESTS: usize = 32;

#[derive(Default)]
pub(super) struct Backlog {
    state: State,
    /// The requests that were taken in this state.
    taken: usize,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    Short,
    Timed {
        late_at: Instant,
        period: Duration,
    },
    /// The waiting requests are rejected until the socket is empty.
    Draining,
}

impl Backlog {
    /// Counts a request that arrives behind this many calls. Returns whether the backlog is late.
    pub fn take(&mut self, calls: usize, timeout: impl FnOnce() -> Option<Duration>) -> bool {
        self.taken += 1;
        if !self.taken.is_multiple_of(CHECK_REQUESTS) && calls + 1 != CALLS_MAX {
            return false;
        }

        match self.state {
            State::Short => {
                if let Some(timeout) = timeout() {
                    let period = (timeout / TIMEOUT_DIVISOR).max(PERIOD_MIN);
                    self.state = State::Timed { late_at: Instant::now() + period, period };
                    self.taken = 0;
                }
                false
            }
            State::Timed { .. } if self.taken >= ROUND_REQUESTS => {
                self.reset();
                false
            }
            State::Timed { late_at, .. } => late_at <= Instant::now(),
            State::Draining => false,
        }
    }

    /// Completes when the backlog is late, for a stream that is too full to [take](Self::take) requests.
    pub fn late(&self) -> impl Future<Output = ()> + use<> {
        let state = self.state;
        async move {
            match state {
                State::Timed { late_at, .. } => sleep_until(late_at).await,
                State::Short | State::Draining => pending().await,
            }
        }
    }

    /// Gives a late backlog another period.
    pub fn postpone(&mut self) {
        if let State::Timed { late_at, period } = &mut self.state {
            *late_at = Instant::now() + *period;
        }
    }

    pub fn drain(&mut self) {
        self.state = State::Draining;
    }

    /// Returns whether an empty socket would change the state.
    pub fn is_tracked(&self) -> bool {
        self.state != State::Short
    }

    pub fn is_draining(&self) -> bool {
        self.state == State::Draining
    }

    /// Returns whether to reject the request that was taken last.
    pub fn rejects(&self) -> bool {
        self.is_draining() && !self.taken.is_multiple_of(DRAINING_REQUESTS)
    }

    /// Starts again, as when the socket is empty.
    pub fn reset(&mut self) {
        *self = Self::default();
    }
}
