//! How many bytes of commands may be on their way through the core: as many as are written within half a second. What
//! comes on top is refused at once, since it would wait longer than its client does, and hold up all others.
//!
//! How much that is shows by itself: what is on its way, divided by the time that it takes, is written per second.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use kvcore::Time;

use crate::pacer::Pacer;
use crate::runtime::clock;

/// The longest that a command should be on its way.
const WAIT_MAX: Duration = Duration::from_millis(500);
/// How often it is looked how much is written.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// Bytes that may always be on their way, however slow the disk is.
const BYTES_MIN: usize = 4 << 20;
/// Commands of more bytes than this may not take the last quarter of the room, which is left to small ones.
const SMALL_BYTES_MAX: usize = 64 << 10;

/// Bytes that requests on their way through the core may hold together. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Budget {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    used: AtomicUsize,
    /// Bytes that were given back since the last look.
    done: AtomicUsize,
    allowed: AtomicUsize,
    /// When to look again, on the core's clock.
    look_at: AtomicU64,
    pace: Mutex<Pace>,
    pacer: Pacer,
}

/// A part of the budget, given back when it is dropped.
#[derive(Debug)]
pub struct Reservation {
    shared: Arc<Shared>,
    bytes: usize,
    /// What of them takes room from others: half of it at most, so that a huge command finds a place sometimes, and
    /// small ones beside it.
    counted: usize,
    since: Time,
}

impl Budget {
    /// A budget of which nothing is used, and never more than so many bytes.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        let pace = Pace {
            allowed: bytes_max.min(4 * BYTES_MIN),
            bytes_max,
            since: clock::now(),
            was_full: false,
        };
        let shared = Shared {
            used: AtomicUsize::new(0),
            done: AtomicUsize::new(0),
            allowed: AtomicUsize::new(pace.allowed),
            look_at: AtomicU64::new(0),
            pace: Mutex::new(pace),
            pacer: Pacer::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    /// The pacer that hears how long each reservation was held.
    pub(super) fn pacer(&self) -> &Pacer {
        &self.shared.pacer
    }

    /// Takes a part of the budget for a command whose client waits for so long; none if it would wait longer.
    #[must_use]
    pub fn reserve(&self, bytes: usize, patience: Duration) -> Option<Reservation> {
        let shared = &self.shared;
        let since = clock::now();
        shared.look(since);
        let allowed = shared.allowed.load(Ordering::Relaxed);
        let counted = bytes.min(allowed / 2);
        let used = shared.used.fetch_add(counted, Ordering::Relaxed);
        if used == 0 || used.saturating_add(counted) <= room(allowed, bytes, patience) {
            return Some(Reservation { shared: Arc::clone(shared), bytes, counted, since });
        }
        shared.used.fetch_sub(counted, Ordering::Relaxed);
        shared.lock().was_full = true;
        None
    }
}

/// How much of what is allowed a command may fill.
fn room(allowed: usize, bytes: usize, patience: Duration) -> usize {
    let room = if bytes > SMALL_BYTES_MAX { allowed / 4 * 3 } else { allowed };
    if patience >= WAIT_MAX {
        return room;
    }
    let part = patience.as_millis() as usize;
    (room / WAIT_MAX.as_millis() as usize).saturating_mul(part)
}

impl Shared {
    /// Looks how much was written, if it is time to.
    fn look(&self, now: Time) {
        if now.as_nanos() < self.look_at.load(Ordering::Relaxed) {
            return;
        }
        let mut pace = self.lock();
        if now.since(pace.since) < LOOK_EVERY {
            return;
        }
        let done = self.done.swap(0, Ordering::Relaxed);
        self.allowed.store(pace.after(done, now), Ordering::Relaxed);
        self.look_at.store((now + LOOK_EVERY).as_nanos(), Ordering::Relaxed);
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Pace> {
        self.pace.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.shared.used.fetch_sub(self.counted, Ordering::Relaxed);
        self.shared.done.fetch_add(self.bytes, Ordering::Relaxed);
        self.shared.pacer.note_write(clock::now().since(self.since));
    }
}

/// How much may be on its way, by how much was written lately.
#[derive(Debug)]
struct Pace {
    allowed: usize,
    bytes_max: usize,
    /// The last look.
    since: Time,
    /// Whether something was refused since then: only then has all been written that could be.
    was_full: bool,
}

impl Pace {
    /// What is allowed after so many bytes were written since the last look.
    fn after(&mut self, done: usize, now: Time) -> usize {
        let millis = now.since(self.since).as_millis().max(1);
        let within_wait = done as u128 * WAIT_MAX.as_millis() / millis;
        let within_wait = usize::try_from(within_wait).unwrap_or(usize::MAX);
        let next = match self.was_full {
            // Half way: one look may have met a pause of the disk.
            true => self.allowed / 2 + within_wait.min(self.allowed.saturating_mul(3)) / 2,
            false => self.allowed.max(within_wait),
        };
        self.allowed = next.clamp(BYTES_MIN.min(self.bytes_max), self.bytes_max);
        self.since = now;
        self.was_full = false;
        self.allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    /// What is allowed after a while of more requests than a disk of this speed can take.
    fn settled(bytes_per_second: usize) -> usize {
        let mut now = Time::from_nanos(1);
        let mut pace =
            Pace { allowed: 16 * MIB, bytes_max: 256 * MIB, since: now, was_full: false };
        for _ in 0..40 {
            now = now + LOOK_EVERY;
            pace.was_full = true;
            pace.after(bytes_per_second / 4, now);
        }
        pace.allowed
    }

    #[test]
    fn as_much_is_allowed_as_is_written_in_half_a_second() {
        for mib in [16, 40, 200] {
            let allowed = settled(mib * MIB);
            assert!(allowed.abs_diff(mib * MIB / 2) <= MIB, "{mib} MiB/s: {} MiB", allowed / MIB);
        }
        assert_eq!(settled(0), BYTES_MIN);
        assert_eq!(settled(1000 * MIB), 256 * MIB);
    }

    #[test]
    fn an_idle_time_does_not_make_the_disk_look_slow() {
        let now = Time::from_nanos(1);
        let mut pace =
            Pace { allowed: 100 * MIB, bytes_max: 256 * MIB, since: now, was_full: false };
        assert_eq!(pace.after(10, now + LOOK_EVERY), 100 * MIB);
    }

    #[test]
    fn the_last_quarter_is_left_to_small_commands_and_impatient_ones_get_less() {
        let long = Duration::from_secs(5);
        assert_eq!(room(100 * MIB, MIB, long), 75 * MIB);
        assert_eq!(room(100 * MIB, 100, long), 100 * MIB);
        assert!(room(100 * MIB, 100, Duration::from_millis(50)) <= 10 * MIB);
    }

    #[test]
    fn a_huge_command_passes_beside_small_ones_and_they_beside_it() {
        let (budget, long) = (Budget::new(16 * MIB), Duration::from_secs(5));
        let small = budget.reserve(100, long).expect("there is room");
        let huge = budget.reserve(30 * MIB, long).expect("it takes half of the room");
        let others: Vec<_> = (0..100).map(|_| budget.reserve(10_000, long)).collect();
        assert!(others.iter().all(Option::is_some));
        assert!(budget.reserve(30 * MIB, long).is_none(), "there is one already");
        drop((small, huge));
        assert!(budget.reserve(30 * MIB, long).is_some());
    }

    #[test]
    fn a_command_passes_when_nothing_else_is_on_its_way() {
        let budget = Budget::new(MIB);
        let large = budget.reserve(16 * MIB, Duration::from_secs(5)).expect("it is the only one");
        assert!(budget.reserve(MIB, Duration::from_secs(5)).is_none());
        drop(large);
        assert!(budget.reserve(MIB / 2, Duration::from_secs(5)).is_some());
    }
}
