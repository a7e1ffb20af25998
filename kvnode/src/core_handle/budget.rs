//! The write budget: limits the bytes of commands in flight through the core to what the node
//! writes in half a second. A command beyond the limit is rejected immediately, because it would
//! outlast its client's timeout and delay all other commands.
//!
//! The limit adapts to the measured throughput: by Little's law, bytes in flight divided by latency
//! is bytes written per second.
//!
//! Only commands that were written count as throughput. One partition may take about half of the
//! budget, so a partition that has lost its majority leaves the rest to the others until the core
//! abandons its writes.
//!
//! Small commands cost CPU time rather than bytes, so their number is limited by a [`LoadShedder`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use kvcore::Time;
use parking_lot::Mutex;
use placement::PartitionId;
use retry::{InFlight, LoadShedder};

use crate::pacer::Pacer;
use crate::runtime::clock;
use crate::runtime::memory::{Permit, Pool};

/// Target for the longest time that a command is in flight.
const WAIT_MAX: Duration = Duration::from_millis(500);
/// How often the limit is adjusted to the throughput.
const ADJUST_INTERVAL: Duration = Duration::from_millis(250);
/// Lower bound of the limit, however slow the disk is.
const BYTES_MIN: usize = 4 << 20;
/// The initial limit. The limit is at least this high while no write is slow.
const BYTES_INITIAL: usize = 16 << 20;
/// Larger commands cannot use the last quarter of the budget, which is reserved for small commands.
const SMALL_BYTES_MAX: usize = 64 << 10;
/// A partition with nothing in flight may always start a command of up to this size, even if the
/// budget is exhausted.
const TINY_BYTES_MAX: usize = 4 << 10;
/// The maximum number of partitions in a cluster.
const PARTITION_SLOTS: usize = 4096;

/// Decides how much of the budget a command may fill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// A large command, or one with many operations.
    Bulk,
    Single,
    /// The commit of a transaction that holds locks. The commands that fill the budget may wait for them.
    Commit,
}

/// Limits the total bytes of the commands in flight through the core. Cheap to clone.
#[derive(Clone, Debug)]
pub struct WriteBudget {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    used: AtomicUsize,
    /// Bytes written since the last adjustment.
    written: AtomicUsize,
    /// Bytes written before that, and since [`WriteBudget::take_written_bytes`].
    written_earlier: AtomicU64,
    /// Whether a write completed since the last adjustment took at least half of [`WAIT_MAX`].
    was_slow: AtomicBool,
    allowed: AtomicUsize,
    /// Time of the next adjustment, on the core's clock.
    adjust_at: AtomicU64,
    adaptive: Mutex<AdaptiveLimit>,
    shedder: LoadShedder,
    pacer: Pacer,
    pool: Pool,
    partitions: Box<[PartitionUse]>,
}

#[derive(Debug, Default)]
struct PartitionUse {
    used: AtomicUsize,
    /// Whether a command was rejected at the partition's own limit. This indicates a slow disk only
    /// if the partition then completes another command.
    was_full: AtomicBool,
}

/// A share of the budget, released on drop.
#[derive(Debug)]
pub struct Reservation {
    shared: Arc<Shared>,
    slot: usize,
    memory: Permit,
    /// Bytes counted against the limit. Capped at half of the limit, so that a huge command is
    /// admitted occasionally and small commands still fit beside it.
    counted: usize,
    in_flight: InFlight,
}

impl WriteBudget {
    /// Creates an empty budget whose limit never exceeds the pool's.
    #[must_use]
    pub fn new(pool: Pool) -> Self {
        let bytes_max = pool.limit();
        let adaptive = AdaptiveLimit {
            allowed: bytes_max.min(BYTES_INITIAL),
            bytes_max,
            updated_at: clock::now(),
            was_full: false,
        };
        let shared = Shared {
            used: AtomicUsize::new(0),
            written: AtomicUsize::new(0),
            written_earlier: AtomicU64::new(0),
            was_slow: AtomicBool::new(false),
            allowed: AtomicUsize::new(adaptive.allowed),
            adjust_at: AtomicU64::new(0),
            adaptive: Mutex::new(adaptive),
            shedder: LoadShedder::default(),
            pacer: Pacer::default(),
            pool,
            partitions: (0..PARTITION_SLOTS).map(|_| PartitionUse::default()).collect(),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Returns the pacer, which receives the latency of each completed write.
    pub(super) fn pacer(&self) -> &Pacer {
        &self.shared.pacer
    }

    /// Returns roughly the bytes written since the last call.
    pub(crate) fn take_written_bytes(&self) -> u64 {
        self.shared.written_earlier.swap(0, Ordering::Relaxed)
    }

    /// Returns whether a new command would probably be written within `timeout`.
    #[must_use]
    pub fn has_time(&self, timeout: Duration, now: Instant) -> bool {
        self.shared.shedder.admits(timeout, now)
    }

    /// Returns false if the disks are too slow to write a command of this size within `timeout`.
    #[must_use]
    pub fn has_bandwidth(&self, bytes: usize, timeout: Duration, now: Instant) -> bool {
        bytes <= TINY_BYTES_MAX || self.shared.shedder.admits_large(timeout, now)
    }

    /// Reserves budget for a command whose client waits for `timeout`. Returns `None` if the
    /// command would have to wait longer.
    #[must_use]
    pub fn reserve(
        &self,
        partition: PartitionId,
        bytes: usize,
        timeout: Duration,
    ) -> Option<Reservation> {
        let priority = if bytes > SMALL_BYTES_MAX { Priority::Bulk } else { Priority::Single };
        self.reserve_as(priority, partition, bytes, timeout)
    }

    /// Like [`WriteBudget::reserve`], for a command whose priority does not follow from its size.
    #[must_use]
    pub fn reserve_as(
        &self,
        priority: Priority,
        partition: PartitionId,
        bytes: usize,
        timeout: Duration,
    ) -> Option<Reservation> {
        let shared = &self.shared;
        shared.adjust(clock::now());
        let allowed = shared.allowed.load(Ordering::Relaxed);
        let counted = bytes.min(allowed / 2);

        let slot = partition.as_usize() % PARTITION_SLOTS;
        let usage = &shared.partitions[slot];
        let held = usage.used.load(Ordering::Relaxed);
        if held >= partition_limit(allowed, priority) {
            usage.was_full.store(true, Ordering::Relaxed);
            return None;
        }

        let used = shared.used.fetch_add(counted, Ordering::Relaxed);
        let fits = used.saturating_add(counted) <= capacity(allowed, priority, timeout);
        if fits || used == 0 || (held == 0 && bytes <= TINY_BYTES_MAX) {
            usage.used.fetch_add(counted, Ordering::Relaxed);
            let in_flight = shared.shedder.begin(Instant::now());
            let memory = shared.pool.charge(bytes);
            return Some(Reservation {
                shared: Arc::clone(shared),
                slot,
                memory,
                counted,
                in_flight,
            });
        }

        shared.used.fetch_sub(counted, Ordering::Relaxed);
        shared.lock().was_full = true;
        None
    }
}

/// Returns the usage at which a partition's next command is rejected. The limit is higher for small
/// commands, so that they fit beside a huge command.
fn partition_limit(allowed: usize, priority: Priority) -> usize {
    match priority {
        Priority::Bulk => allowed / 2,
        Priority::Single => allowed / 8 * 5,
        Priority::Commit => allowed / 4 * 3,
    }
}

/// Returns how much of `allowed` a command may fill. Short timeouts get less.
fn capacity(allowed: usize, priority: Priority, timeout: Duration) -> usize {
    let capacity = match priority {
        Priority::Bulk => allowed / 4 * 3,
        Priority::Single => allowed,
        Priority::Commit => allowed / 4 * 5,
    };
    if timeout >= WAIT_MAX {
        return capacity;
    }
    let part = timeout.as_millis() as usize;
    (capacity / WAIT_MAX.as_millis() as usize).saturating_mul(part)
}

impl Shared {
    /// Adjusts the limit to the measured throughput, if an adjustment is due.
    fn adjust(&self, now: Time) {
        if now.as_nanos() < self.adjust_at.load(Ordering::Relaxed) {
            return;
        }
        let mut adaptive = self.lock();
        if now.since(adaptive.updated_at) < ADJUST_INTERVAL {
            return;
        }
        let written = self.written.swap(0, Ordering::Relaxed);
        self.written_earlier.fetch_add(written as u64, Ordering::Relaxed);
        let is_progressing = written > 0 || self.used.load(Ordering::Relaxed) == 0;
        if !self.was_slow.swap(false, Ordering::Relaxed) && is_progressing {
            adaptive.restore_initial();
        }
        self.allowed.store(adaptive.update(written, now), Ordering::Relaxed);
        self.adjust_at.store((now + ADJUST_INTERVAL).as_nanos(), Ordering::Relaxed);
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, AdaptiveLimit> {
        self.adaptive.lock()
    }
}

impl Reservation {
    /// Records that the command was written, so it counts toward the node's throughput and latency.
    pub(super) fn complete(self) {
        let shared = &self.shared;
        shared.written.fetch_add(self.memory.bytes(), Ordering::Relaxed);
        let elapsed = self.in_flight.complete(Instant::now());
        shared.pacer.note_write(elapsed);
        if elapsed >= WAIT_MAX / 2 {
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

/// The limit on bytes in flight, derived from recent throughput.
#[derive(Debug)]
struct AdaptiveLimit {
    allowed: usize,
    bytes_max: usize,
    updated_at: Time,
    /// Whether a command was rejected since the last update. Only then was the disk saturated, so
    /// that throughput shows its capacity.
    was_full: bool,
}

impl AdaptiveLimit {
    /// Restores at least the initial limit. Called when no write was slow: any rejection was then
    /// caused by a burst or by a partition without a majority, not by the disk.
    fn restore_initial(&mut self) {
        self.allowed = self.allowed.max(BYTES_INITIAL);
        self.was_full = false;
    }

    /// Updates and returns the limit, given the bytes written since the last update.
    fn update(&mut self, written: usize, now: Time) -> usize {
        let millis = now.since(self.updated_at).as_millis().max(1);
        let within_wait = written as u128 * WAIT_MAX.as_millis() / millis;
        let within_wait = usize::try_from(within_wait).unwrap_or(usize::MAX);
        let next = match self.was_full {
            // Move only halfway, because a single sample may include a disk stall.
            true => self.allowed / 2 + within_wait.min(self.allowed.saturating_mul(3)) / 2,
            false => self.allowed.max(within_wait),
        };
        self.allowed = next.clamp(BYTES_MIN.min(self.bytes_max), self.bytes_max);
        self.updated_at = now;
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

    /// Returns the limit after sustained overload of a disk with this throughput.
    fn steady_state_limit(bytes_per_second: usize) -> usize {
        let mut now = Time::from_nanos(1);
        let mut adaptive = AdaptiveLimit {
            allowed: 16 * MIB,
            bytes_max: 256 * MIB,
            updated_at: now,
            was_full: false,
        };
        for _ in 0..40 {
            now = now + ADJUST_INTERVAL;
            adaptive.was_full = true;
            adaptive.update(bytes_per_second / 4, now);
        }
        adaptive.allowed
    }

    #[test]
    fn the_limit_converges_to_half_a_second_of_throughput() {
        for mib in [16, 40, 200] {
            let allowed = steady_state_limit(mib * MIB);
            assert!(allowed.abs_diff(mib * MIB / 2) <= MIB, "{mib} MiB/s: {} MiB", allowed / MIB);
        }
        assert_eq!(steady_state_limit(0), BYTES_MIN);
        assert_eq!(steady_state_limit(1000 * MIB), 256 * MIB);
    }

    #[test]
    fn an_idle_time_does_not_make_the_disk_look_slow() {
        let now = Time::from_nanos(1);
        let mut adaptive = AdaptiveLimit {
            allowed: 100 * MIB,
            bytes_max: 256 * MIB,
            updated_at: now,
            was_full: false,
        };
        assert_eq!(adaptive.update(10, now + ADJUST_INTERVAL), 100 * MIB);
    }

    #[test]
    fn the_last_quarter_is_reserved_for_small_commands_and_short_timeouts_get_less() {
        let long = Duration::from_secs(5);
        assert_eq!(capacity(100 * MIB, Priority::Bulk, long), 75 * MIB);
        assert_eq!(capacity(100 * MIB, Priority::Single, long), 100 * MIB);
        assert_eq!(capacity(100 * MIB, Priority::Commit, long), 125 * MIB);
        assert!(capacity(100 * MIB, Priority::Single, Duration::from_millis(50)) <= 10 * MIB);
    }

    #[test]
    fn a_huge_command_and_small_commands_are_admitted_together() {
        let budget = WriteBudget::new(Pool::new(16 * MIB));
        let long = Duration::from_secs(5);
        let small = budget.reserve(ONE, 100, long).expect("the budget is empty");
        let huge = budget
            .reserve(ONE, 30 * MIB, long)
            .expect("a huge command counts as half of the limit");
        let others: Vec<_> = (0..100).map(|_| budget.reserve(ONE, 10_000, long)).collect();
        assert!(others.iter().all(Option::is_some));
        assert!(
            budget.reserve(ONE, 30 * MIB, long).is_none(),
            "a huge command is already in flight"
        );
        drop((small, huge));
        assert!(budget.reserve(ONE, 30 * MIB, long).is_some());
    }

    #[test]
    fn a_command_is_admitted_when_nothing_else_is_in_flight() {
        let budget = WriteBudget::new(Pool::new(MIB));
        let large = budget
            .reserve(ONE, 16 * MIB, Duration::from_secs(5))
            .expect("nothing else is in flight");
        assert!(budget.reserve(ONE, MIB, Duration::from_secs(5)).is_none());
        drop(large);
        assert!(budget.reserve(ONE, MIB / 2, Duration::from_secs(5)).is_some());
    }

    #[test]
    fn a_partition_that_completes_nothing_leaves_the_others_their_budget() {
        let budget = WriteBudget::new(Pool::new(16 * MIB));
        let long = Duration::from_secs(5);
        let stuck: Vec<_> = (0..100).filter_map(|_| budget.reserve(ONE, MIB, long)).collect();
        assert_eq!(stuck.len(), 8);
        assert!(!budget.shared.lock().was_full, "the disk would count as slow");
        assert!(budget.reserve(OTHER, MIB, long).is_some());
        drop(stuck);
        assert_eq!(budget.shared.written.load(Ordering::Relaxed), 0, "nothing was written");
    }

    #[test]
    fn an_idle_partition_takes_a_tiny_write_while_others_hold_the_whole_budget() {
        let budget = WriteBudget::new(Pool::new(16 * MIB));
        let long = Duration::from_secs(5);
        let others = (10..20).map(PartitionId::new).cycle();
        let _stuck: Vec<_> = others.map_while(|it| budget.reserve(it, 1 << 10, long)).collect();
        let tiny = budget.reserve(ONE, 1 << 10, long);
        assert!(tiny.is_some() && budget.reserve(ONE, 1 << 10, long).is_none());
    }

    #[test]
    fn the_budget_recovers_once_stuck_writes_are_abandoned() {
        let budget = WriteBudget::new(Pool::new(64 * MIB));
        let long = Duration::from_secs(5);
        let shared = &budget.shared;
        let dead = (10..30).map(PartitionId::new);
        let stuck: Vec<_> = dead.filter_map(|it| budget.reserve(it, MIB, long)).collect();
        let later = clock::now() + ADJUST_INTERVAL;
        shared.adjust(later);
        assert!(shared.allowed.load(Ordering::Relaxed) < BYTES_INITIAL);
        drop(stuck);
        shared.adjust(later + ADJUST_INTERVAL);
        assert_eq!(shared.allowed.load(Ordering::Relaxed), BYTES_INITIAL);
    }
}
