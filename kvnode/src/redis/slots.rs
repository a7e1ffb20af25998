//! Tracks open connections, so that the longest-idle connection can be closed when the limit is near.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use tokio::sync::Notify;

/// The idle state of a connection.
#[derive(Debug)]
pub struct Place {
    opened: Instant,
    /// When the connection became idle, in milliseconds since it was opened, or [`BUSY`].
    idle_since: AtomicU64,
    /// Signals the connection to close.
    pub leave: Notify,
}

const BUSY: u64 = u64::MAX;

impl Default for Place {
    fn default() -> Self {
        Self { opened: Instant::now(), idle_since: AtomicU64::new(0), leave: Notify::new() }
    }
}

impl Place {
    pub fn note_busy(&self) {
        self.idle_since.store(BUSY, Ordering::Relaxed);
    }

    pub fn note_idle(&self) {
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
pub struct Slots(Mutex<Vec<Arc<Place>>>);

impl Slots {
    /// Registers a new connection.
    pub fn add(&self) -> Arc<Place> {
        let place = Arc::<Place>::default();
        let mut places = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if places.len() == places.capacity() {
            // Drop closed connections first, so that the vector grows only if necessary.
            places.retain(|place| Arc::strong_count(place) > 1);
        }
        places.push(Arc::clone(&place));
        place
    }

    /// Signals the connection that has been idle the longest to close.
    pub fn make_room(&self) {
        let mut places = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        places.retain(|place| Arc::strong_count(place) > 1);
        let idle = places.iter().enumerate();
        let idle = idle.filter_map(|(at, place)| Some((place.idle_millis()?, at)));
        if let Some((_, at)) = idle.max() {
            places.swap_remove(at).leave.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn who_has_been_idle_for_longest_gives_way() {
        let places = Slots::default();
        let [busy, old, new] = [(); 3].map(|()| places.add());
        busy.note_busy();
        std::thread::sleep(Duration::from_millis(5));
        new.note_idle();
        let has_to_leave = |place: &Place| place.leave.notified().now_or_never().is_some();
        places.make_room();
        assert!(has_to_leave(&old) && !has_to_leave(&new));
        places.make_room();
        places.make_room();
        assert!(has_to_leave(&new) && !has_to_leave(&busy));
    }
}
