//! How many bytes of commands may be on their way through the core: as many as are written within half a second. What
//! comes on top is refused at once, since it would wait longer than its client does, and hold up all others.
//!
//! How much that is shows by itself: what is on its way, divided by the time that it takes, is written per second.
//!
//! Only commands that were written count as throughput. One partition may take half of the budget, so a partition that
//! has lost its majority leaves the rest to the others until the core gives its writes up.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use kvcore::Time;
use placement::PartitionId;

use crate::pacer::Pacer;
use crate::runtime::clock;
use crate::runtime::memory::{Permit, Pool};

/// The longest that a command should be on its way.
const WAIT_MAX: Duration = Duration::from_millis(500);
/// How often it is looked how much is written.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// Bytes that may always be on their way, however slow the disk is.
const BYTES_MIN: usize = 4 << 20;
/// Bytes that may be on their way while nothing shows that the disk is slow.
const BYTES_INITIAL: usize = 16 << 20;
/// Commands of more bytes than this may not take the last quarter of the room, which is left to small ones.
const SMALL_BYTES_MAX: usize = 64 << 10;
/// A partition with nothing in progress may always begin a command of this size, whatever the others hold.
const TINY_BYTES_MAX: usize = 4 << 10;
/// As many as a cluster can have partitions.
const PARTITION_SLOTS: usize = 4096;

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
    /// Whether a command that was written since the last look took half of [`WAIT_MAX`].
    was_slow: AtomicBool,
    allowed: AtomicUsize,
    /// When to look again, on the core's clock.
    look_at: AtomicU64,
    pace: Mutex<Pace>,
    pacer: Pacer,
    pool: Pool,
    partitions: Box<[PartitionUse]>,
}

#[derive(Debug, Default)]
struct PartitionUse {
    used: AtomicUsize,
    /// Whether a command was rejected at the partition's own limit. That shows a slow disk only if the partition
    /// completes another.
    was_full: AtomicBool,
}

/// A part of the budget, given back when it is dropped.
#[derive(Debug)]
pub struct Reservation {
    shared: Arc<Shared>,
    slot: usize,
    memory: Permit,
    /// What of them takes room from others: half of it at most, so that a huge command finds a place sometimes, and
    /// small ones beside it.
    counted: usize,
    since: Time,
}

impl Budget {
    /// A budget of which nothing is used, and never more than the pool has.
    #[must_use]
    pub fn new(pool: Pool) -> Self {
        let bytes_max = pool.limit();
        let pace = Pace {
            allowed: bytes_max.min(BYTES_INITIAL),
            bytes_max,
            since: clock::now(),
            was_full: false,
        };
        let shared = Shared {
            used: AtomicUsize::new(0),
            done: AtomicUsize::new(0),
            was_slow: AtomicBool::new(false),
            allowed: AtomicUsize::new(pace.allowed),
            look_at: AtomicU64::new(0),
            pace: Mutex::new(pace),
            pacer: Pacer::default(),
            pool,
            partitions: (0..PARTITION_SLOTS).map(|_| PartitionUse::default()).collect(),
        };
        Self { shared: Arc::new(shared) }
    }

    /// The pacer that hears how long each reservation was held.
    pub(super) fn pacer(&self) -> &Pacer {
        &self.shared.pacer
    }

    /// Takes a part of the budget for a command whose client waits for so long; none if it would wait longer.
    #[must_use]
    pub fn reserve(
        &self,
        partition: PartitionId,
        bytes: usize,
        timeout: Duration,
    ) -> Option<Reservation> {
        let shared = &self.shared;
        let since = clock::now();
        shared.look(since);
        let allowed = shared.allowed.load(Ordering::Relaxed);
        let counted = bytes.min(allowed / 2);
        let slot = partition.as_usize() % PARTITION_SLOTS;
        let own = &shared.partitions[slot];
        let held = own.used.load(Ordering::Relaxed);
        if held >= partition_limit(allowed, bytes) {
            own.was_full.store(true, Ordering::Relaxed);
            return None;
        }
        let used = shared.used.fetch_add(counted, Ordering::Relaxed);
        let fits = used.saturating_add(counted) <= room(allowed, bytes, timeout);
        if fits || used == 0 || (held == 0 && bytes <= TINY_BYTES_MAX) {
            own.used.fetch_add(counted, Ordering::Relaxed);
            let memory = shared.pool.charge(bytes);
            return Some(Reservation { shared: Arc::clone(shared), slot, memory, counted, since });
        }
        shared.used.fetch_sub(counted, Ordering::Relaxed);
        shared.lock().was_full = true;
        None
    }
}

/// What a partition may hold before its next command is rejected. Small commands pass beside one that is huge.
fn partition_limit(allowed: usize, bytes: usize) -> usize {
    if bytes > SMALL_BYTES_MAX { allowed / 2 } else { allowed / 8 * 5 }
}

/// How much of what is allowed a command may fill.
fn room(allowed: usize, bytes: usize, timeout: Duration) -> usize {
    let room = if bytes > SMALL_BYTES_MAX { allowed / 4 * 3 } else { allowed };
    if timeout >= WAIT_MAX {
        return room;
    }
    let part = timeout.as_millis() as usize;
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
        let is_moving = done > 0 || self.used.load(Ordering::Relaxed) == 0;
        if !self.was_slow.swap(false, Ordering::Relaxed) && is_moving {
            pace.keeps_up();
        }
        self.allowed.store(pace.after(done, now), Ordering::Relaxed);
        self.look_at.store((now + LOOK_EVERY).as_nanos(), Ordering::Relaxed);
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Pace> {
        self.pace.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Reservation {
    /// The command was written, so it counts toward the node's throughput and latency.
    pub(super) fn complete(self) {
        let shared = &self.shared;
        shared.done.fetch_add(self.memory.bytes(), Ordering::Relaxed);
        let took = clock::now().since(self.since);
        shared.pacer.note_write(took);
        if took >= WAIT_MAX / 2 {
            shared.was_slow.store(true, Ordering::Relaxed);
        }
        let was_full = &shared.partitions[self.slot].was_full;
        if was_full.load(Ordering::Relaxed) {
            was_full.store(false, Ordering::Relaxed);
            shared.lock().was_full = true;
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.shared.used.fetch_sub(self.counted, Ordering::Relaxed);
        self.shared.partitions[self.slot].used.fetch_sub(self.counted, Ordering::Relaxed);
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
    /// No write has been slow. So a burst or a partition without a majority caused any rejection, and not the disk.
    fn keeps_up(&mut self) {
        self.allowed = self.allowed.max(BYTES_INITIAL);
        self.was_full = false;
    }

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
    const ONE: PartitionId = PartitionId::new(1);
    const OTHER: PartitionId = PartitionId::new(2);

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
        let (budget, long) = (Budget::new(Pool::new(16 * MIB)), Duration::from_secs(5));
        let small = budget.reserve(ONE, 100, long).expect("there is room");
        let huge = budget.reserve(ONE, 30 * MIB, long).expect("it takes half of the room");
        let others: Vec<_> = (0..100).map(|_| budget.reserve(ONE, 10_000, long)).collect();
        assert!(others.iter().all(Option::is_some));
        assert!(budget.reserve(ONE, 30 * MIB, long).is_none(), "there is one already");
        drop((small, huge));
        assert!(budget.reserve(ONE, 30 * MIB, long).is_some());
    }

    #[test]
    fn a_command_passes_when_nothing_else_is_on_its_way() {
        let budget = Budget::new(Pool::new(MIB));
        let large =
            budget.reserve(ONE, 16 * MIB, Duration::from_secs(5)).expect("it is the only one");
        assert!(budget.reserve(ONE, MIB, Duration::from_secs(5)).is_none());
        drop(large);
        assert!(budget.reserve(ONE, MIB / 2, Duration::from_secs(5)).is_some());
    }

    #[test]
    fn a_partition_that_completes_nothing_leaves_the_others_their_budget() {
        let (budget, long) = (Budget::new(Pool::new(16 * MIB)), Duration::from_secs(5));
        let stuck: Vec<_> = (0..100).filter_map(|_| budget.reserve(ONE, MIB, long)).collect();
        assert_eq!(stuck.len(), 8);
        assert!(!budget.shared.lock().was_full, "the disk would count as slow");
        assert!(budget.reserve(OTHER, MIB, long).is_some());
        drop(stuck);
        assert_eq!(budget.shared.done.load(Ordering::Relaxed), 0, "nothing was written");
    }

    #[test]
    fn an_idle_partition_takes_a_tiny_write_while_others_hold_the_whole_budget() {
        let (budget, long) = (Budget::new(Pool::new(16 * MIB)), Duration::from_secs(5));
        let others = (10..20).map(PartitionId::new).cycle();
        let _stuck: Vec<_> = others.map_while(|it| budget.reserve(it, 1 << 10, long)).collect();
        let tiny = budget.reserve(ONE, 1 << 10, long);
        assert!(tiny.is_some() && budget.reserve(ONE, 1 << 10, long).is_none());
    }

    #[test]
    fn the_budget_recovers_once_writes_that_were_stuck_have_been_given_up() {
        let (budget, long) = (Budget::new(Pool::new(64 * MIB)), Duration::from_secs(5));
        let shared = &budget.shared;
        let dead = (10..30).map(PartitionId::new);
        let stuck: Vec<_> = dead.filter_map(|it| budget.reserve(it, MIB, long)).collect();
        let later = clock::now() + LOOK_EVERY;
        shared.look(later);
        assert!(shared.allowed.load(Ordering::Relaxed) < BYTES_INITIAL);
        drop(stuck);
        shared.look(later + LOOK_EVERY);
        assert_eq!(shared.allowed.load(Ordering::Relaxed), BYTES_INITIAL);
    }
}
