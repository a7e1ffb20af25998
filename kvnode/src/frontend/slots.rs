//! The connection limit of a client port. Near the limit, unused connections are closed.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::runtime::memory::{Permit, Pool};

/// Closing a connection takes time, so the limit divided by this is kept free.
const RESERVE_DIVISOR: usize = 16;
/// The time within which a client is expected to send its first request.
const FIRST_REQUEST_WAIT: Duration = Duration::from_millis(500);

const BUSY: u64 = u64::MAX;
const NEW: u64 = u64::MAX - 1;

/// The state of one connection.
#[derive(Debug)]
pub struct Slot {
    opened: Instant,
    /// When the connection became idle, in milliseconds since it was opened. Otherwise [`NEW`] or [`BUSY`].
    idle_since: AtomicU64,
    /// Signals the connection to close as soon as no request is in progress.
    pub close: Notify,
}

/// Unused connections, in the order in which they are closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Unused {
    Silent,
    Idle,
    JustOpened,
}

impl Default for Slot {
    fn default() -> Self {
        Self { opened: Instant::now(), idle_since: AtomicU64::new(NEW), close: Notify::new() }
    }
}

impl Slot {
    pub fn mark_busy(&self) {
        self.idle_since.store(BUSY, Relaxed);
    }

    /// A connection that is idle already keeps its time.
    pub fn mark_idle(&self) {
        self.idle_since
            .fetch_min(u64::try_from(self.opened.elapsed().as_millis()).unwrap_or(NEW), Relaxed);
    }

    fn unused_since(&self, now: Instant) -> Option<(Unused, Instant)> {
        match self.idle_since.load(Relaxed) {
            BUSY => None,
            NEW if now > self.opened + FIRST_REQUEST_WAIT => Some((Unused::Silent, self.opened)),
            NEW => Some((Unused::JustOpened, self.opened)),
            millis => Some((Unused::Idle, self.opened + Duration::from_millis(millis))),
        }
    }
}

/// The slots of a port's connections.
#[derive(Debug)]
pub struct Slots {
    count: Pool,
    open: Mutex<Vec<Arc<Slot>>>,
}

impl Slots {
    pub fn new(connections_max: usize) -> Self {
        Self { count: Pool::new(connections_max), open: Mutex::default() }
    }

    pub fn used(&self) -> usize {
        self.count.used()
    }

    /// Returns a new connection's slot, and the permit to hold until it has closed. Returns `None` at the limit.
    pub fn admit(&self) -> Option<(Arc<Slot>, Permit)> {
        let mut open = self.open.lock();
        let limit = self.count.limit();
        let now = Instant::now();
        let is_scarce = self.used() + 1 + limit / RESERVE_DIVISOR >= limit;
        if is_scarce || open.len() == open.capacity() {
            open.retain(|slot| Arc::strong_count(slot) > 1);
        }
        let unused =
            open.iter().enumerate().filter_map(|(index, it)| Some((it.unused_since(now)?, index)));
        if is_scarce && let Some((_, index)) = unused.min() {
            open.swap_remove(index).close.notify_one();
        }
        let permit = self.count.take(1)?;
        let slot = Arc::<Slot>::default();
        open.push(Arc::clone(&slot));
        Some((slot, permit))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn silent_connections_are_closed_first_then_the_longest_idle_and_never_busy_ones() {
        let slot = |age_seconds, idle_since: u64| {
            let opened = Instant::now() - Duration::from_secs(age_seconds);
            Arc::new(Slot { opened, idle_since: idle_since.into(), close: Notify::new() })
        };
        let open = vec![slot(9, BUSY), slot(0, NEW), slot(9, 8000), slot(5, 0), slot(1, NEW)];
        let slots = Slots { count: Pool::new(0), open: Mutex::new(open.clone()) };
        let closed = [(); 5].map(|()| {
            assert!(slots.admit().is_none());
            open.iter().position(|it| it.close.notified().now_or_never().is_some())
        });
        assert_eq!(closed, [Some(4), Some(3), Some(2), Some(1), None]);
    }
}
