//! Tracks open connections, so that the longest-idle connection can be closed when the limit is
//! near.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use tokio::sync::Notify;

/// The idle state of a connection.
#[derive(Debug)]
pub struct Slot {
    opened: Instant,
    /// When the connection became idle, in milliseconds since it was opened, or [`BUSY`].
    idle_since: AtomicU64,
    /// Signals the connection to close.
    pub close: Notify,
}

const BUSY: u64 = u64::MAX;

impl Default for Slot {
    fn default() -> Self {
        Self { opened: Instant::now(), idle_since: AtomicU64::new(0), close: Notify::new() }
    }
}

impl Slot {
    pub fn mark_busy(&self) {
        self.idle_since.store(BUSY, Ordering::Relaxed);
    }

    pub fn mark_idle(&self) {
        let millis = u64::try_from(self.opened.elapsed().as_millis()).unwrap_or(BUSY - 1);
        self.idle_since.store(millis, Ordering::Relaxed);
    }

    fn idle_millis(&self) -> Option<u64> {
        let since = self.idle_since.load(Ordering::Relaxed);
        let millis = u64::try_from(self.opened.elapsed().as_millis()).unwrap_or(BUSY);
        (since != BUSY).then(|| millis.saturating_sub(since))
    }
}

/// The slots of all connections.
#[derive(Debug, Default)]
pub struct Slots(Mutex<Vec<Arc<Slot>>>);

impl Slots {
    /// Registers a new connection.
    pub fn add(&self) -> Arc<Slot> {
        let slot = Arc::<Slot>::default();
        let mut slots = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if slots.len() == slots.capacity() {
            // Drop closed connections first, so that the vector grows only if necessary.
            slots.retain(|slot| Arc::strong_count(slot) > 1);
        }
        slots.push(Arc::clone(&slot));
        slot
    }

    /// Signals the connection that has been idle the longest to close.
    pub fn close_longest_idle(&self) {
        let mut slots = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        slots.retain(|slot| Arc::strong_count(slot) > 1);
        let idle = slots.iter().enumerate();
        let idle = idle.filter_map(|(index, slot)| Some((slot.idle_millis()?, index)));
        if let Some((_, index)) = idle.max() {
            slots.swap_remove(index).close.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn the_longest_idle_connection_is_closed_first() {
        let slots = Slots::default();
        let [busy, old, new] = [(); 3].map(|()| slots.add());
        busy.mark_busy();
        std::thread::sleep(Duration::from_millis(5));
        new.mark_idle();
        let must_close = |slot: &Slot| slot.close.notified().now_or_never().is_some();
        slots.close_longest_idle();
        assert!(must_close(&old) && !must_close(&new));
        slots.close_longest_idle();
        slots.close_longest_idle();
        assert!(must_close(&new) && !must_close(&busy));
    }
}
