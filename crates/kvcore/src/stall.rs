//! Decides which requests have waited through a stall of the whole process.
//!
//! The client of such a request may have timed out, and repeated its write on another node. So a write
//! is executed only if no stall has ended since it may have arrived. A socket does not tell when its
//! bytes arrived, so [`InputAge`] dates them as old until the reader has caught up with the sender.

#[cfg(test)]
mod tests;

use std::time::Duration;

use crate::partition::Command;
use crate::partition::transaction::TransactionCommand;
use crate::time::Time;

/// A gap of this length between two observations is a stall. A pause of a second stays below it, and
/// so does the wait for a CPU on an overloaded machine.
pub const STALL_MIN: Duration = Duration::from_secs(2);
/// A shorter gap is the normal interval between two observations.
const PAUSE_MIN: Duration = Duration::from_millis(250);
/// The requests that have waited through a pause are read within this time.
const PAUSE_BACKLOG_TIME: Duration = Duration::from_millis(500);
/// TCP's longest retransmission timeout.
const RETRANSMISSION_MAX: Duration = Duration::from_secs(120);

/// Fewer unread bytes cannot have closed a receive window, so their sender has held nothing back.
const HELD_BACK_BYTES_MIN: u64 = 16 << 10;
/// More input than the socket buffers of a client and its proxies hold.
const HELD_BACK_BYTES_MAX: u64 = 64 << 20;
/// A sender that is silent for this long has nothing left. It covers a round trip and a retransmission.
const SILENCE: Duration = Duration::from_millis(300);
/// A sender that is never silent has caught up once its reader has waited for this long in total.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// The interval between checks of an empty socket whose sender is catching up.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// The number of stalls that had ended when a request arrived, or a lower bound of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Arrival(pub u64);

/// Finds stalls in the gaps between observations of the clock.
#[derive(Clone, Copy, Debug)]
pub struct StallDetector {
    /// The time of the last observation, and for how long the machine had been suspended by then.
    observed: Option<(Time, Duration)>,
    current: Arrival,
    /// The length and the end of the last gap that was too short for a stall.
    pause: (Duration, Time),
    retransmissions_until: Time,
}

/// The arrival of the next bytes of one connection.
#[derive(Clone, Copy, Debug)]
pub struct InputAge {
    arrival: Arrival,
    catch_up: Option<CatchUp>,
}

/// What a reader does with a socket that is empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// All further input is new.
    Over,
    /// Old input may follow. Check the socket again at this time.
    Until(Time),
    /// Like [`Wait::Until`], but delay the responses meanwhile. A client that waits for them then falls
    /// silent, so its next request is not taken for an old one.
    WithoutResponding(Time),
}

/// A reader's progress through the input that has waited for a stall.
#[derive(Clone, Copy, Debug, Default)]
struct CatchUp {
    /// The arrival of the input that follows.
    next: Arrival,
    bytes: u64,
    /// Until when old input can reach a socket that has received nothing yet.
    expects_until: Time,
    /// Whether the sender may have old input that is not in the socket yet.
    is_held_back: bool,
    empty_since: Option<Time>,
    waited: Duration,
}

/// Returns whether a command makes a client's writes take effect. The other steps of a transaction
/// must run after a stall too, because they release its locks.
#[must_use]
pub fn is_client_write(command: &Command) -> bool {
    match command {
        Command::Transaction(step) => matches!(step, TransactionCommand::Commit(_)),
        other => other.changes_keys(),
    }
}

impl StallDetector {
    pub const NEW: Self = Self {
        observed: None,
        current: Arrival(0),
        pause: (Duration::ZERO, Time::ZERO),
        retransmissions_until: Time::ZERO,
    };

    /// Notes that the process runs. `suspended` is the machine's total time in suspend. Returns the
    /// length of the stall that has just ended, if any.
    pub fn observe(&mut self, now: Time, suspended: Duration) -> Option<Duration> {
        let (before, suspended_before) = self.observed.replace((now, suspended))?;
        let gap = now.since(before);
        if gap < STALL_MIN {
            if gap >= PAUSE_MIN {
                self.pause = (gap, now);
            }
            return None;
        }

        self.current.0 += 1;
        // A suspended kernel acknowledges nothing, and a sender's backoff grows with that time.
        if suspended.saturating_sub(suspended_before) >= STALL_MIN / 2 {
            self.retransmissions_until = now + gap.min(RETRANSMISSION_MAX);
        }
        Some(gap)
    }

    /// Makes the next observation the first, because the regular observations have ended.
    pub fn stop(&mut self) {
        self.observed = None;
    }

    /// Returns the arrival of a request that arrives now.
    #[must_use]
    pub fn current(&self) -> Arrival {
        self.current
    }

    /// Returns how long a request that is read now may have waited for a pause that was no stall.
    #[must_use]
    pub fn recent_pause(&self, now: Time) -> Duration {
        let (length, ended) = self.pause;
        if now.since(ended) < PAUSE_BACKLOG_TIME { length } else { Duration::ZERO }
    }

    /// Returns until when [`StallDetector::recent_pause`] is not zero.
    #[must_use]
    pub fn pause_matters_until(&self) -> Time {
        self.pause.1 + PAUSE_BACKLOG_TIME
    }

    /// Returns until when clients may retransmit what they sent to the suspended machine.
    #[must_use]
    pub fn retransmissions_until(&self) -> Time {
        self.retransmissions_until
    }
}

impl InputAge {
    #[must_use]
    pub fn new(arrival: Arrival) -> Self {
        Self { arrival, catch_up: None }
    }

    #[must_use]
    pub fn arrival(&self) -> Arrival {
        self.arrival
    }

    /// Returns the last arrival that was passed to [`InputAge::note_stall`].
    #[must_use]
    pub fn newest(&self) -> Arrival {
        self.catch_up.map_or(self.arrival, |catch_up| catch_up.next)
    }

    /// Returns whether the next bytes may have waited through a stall.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        self.catch_up.is_some()
    }

    /// Notes a stall, after which requests arrive at `next`. Until `expects_until`, an empty socket
    /// does not show that its client has sent nothing.
    pub fn note_stall(&mut self, next: Arrival, expects_until: Time) {
        let is_held_back = self.catch_up.is_some_and(|catch_up| catch_up.is_held_back);
        self.catch_up = Some(CatchUp { next, expects_until, is_held_back, ..CatchUp::default() });
    }

    /// Notes that the socket had input, of which `bytes` were read.
    pub fn note_input(&mut self, bytes: usize, now: Time) {
        let Some(catch_up) = &mut self.catch_up else { return };
        catch_up.bytes += bytes as u64;
        catch_up.is_held_back |=
            catch_up.bytes >= HELD_BACK_BYTES_MIN || now < catch_up.expects_until;

        // The reader may have been busy for most of the time since it found the socket empty.
        if let Some(since) = catch_up.empty_since.take() {
            catch_up.waited += now.since(since).min(SILENCE);
        }
        if catch_up.bytes > HELD_BACK_BYTES_MAX {
            *self = Self::new(catch_up.next);
        }
    }

    /// Notes that the socket is empty.
    pub fn note_empty(&mut self, now: Time) -> Wait {
        let Some(catch_up) = &mut self.catch_up else { return Wait::Over };
        if catch_up.is_held_back {
            let silence = now.since(*catch_up.empty_since.get_or_insert(now));
            let waited = catch_up.waited + silence;
            if silence < SILENCE && waited < 2 * SILENCE {
                return Wait::WithoutResponding(now + CHECK_INTERVAL);
            }
            if silence < SILENCE && waited < WAIT_MAX {
                return Wait::Until(now + CHECK_INTERVAL);
            }
        } else if now < catch_up.expects_until {
            return Wait::Until(catch_up.expects_until);
        }

        *self = Self::new(catch_up.next);
        Wait::Over
    }
}
