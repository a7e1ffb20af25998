//! The clients that wait for a lock by repeating their write, as Python up to 0.4.0 and Redis libraries do.
//! They would starve if the lock always passed directly to a queued waiter.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use xxhash_rust::xxh3::xxh3_64;

/// A client that has not tried for this long has gone.
pub(super) const POLL_INTERVAL_MAX: Duration = Duration::from_millis(600);
/// A queued waiter also tries before it queues, and again if it is overtaken.
const ATTEMPTS_MIN: u32 = 4;
const POLLERS_MAX: usize = 64;
/// A longer value does not name a lock's holder.
const VALUE_BYTES_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct Pollers {
    /// By the hash of the value that they write.
    by_value: HashMap<u64, Poller>,
    /// Whether the lock is free, so that the next attempt takes it.
    is_free: bool,
    /// Whether the last release was left to the pollers.
    had_last_turn: bool,
}

#[derive(Debug)]
struct Poller {
    first_attempt: Instant,
    last_attempt: Instant,
    attempts: u32,
}

impl Pollers {
    pub fn note_attempt(&mut self, value: &[u8], now: Instant) {
        if value.len() > VALUE_BYTES_MAX {
            return;
        }

        let id = xxh3_64(value);
        if std::mem::take(&mut self.is_free) {
            self.by_value.remove(&id);
        } else if let Some(poller) = self.by_value.get_mut(&id) {
            poller.last_attempt = now;
            poller.attempts = poller.attempts.saturating_add(1);
        } else if self.by_value.len() < POLLERS_MAX {
            self.by_value.insert(id, Poller { first_attempt: now, last_attempt: now, attempts: 1 });
        }
    }

    /// Returns whether the lock is left to a poller that has waited since before `waiter_since`.
    ///
    /// That never happens twice in a row, because a holder that does not queue may take all such turns.
    pub fn note_release(&mut self, waiter_since: Instant, now: Instant) -> bool {
        self.is_free = true;
        self.by_value.retain(|_, poller| now < poller.last_attempt + POLL_INTERVAL_MAX);

        let mut pollers = self.by_value.values().filter(|poller| poller.attempts >= ATTEMPTS_MIN);
        let is_due = pollers.any(|poller| poller.first_attempt < waiter_since);

        self.had_last_turn = is_due && !self.had_last_turn;
        self.had_last_turn
    }
}
