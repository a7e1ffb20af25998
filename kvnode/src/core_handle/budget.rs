//! The write budget: limits the bytes of commands in flight through the core to what the node
//! writes in half a second. A command beyond the limit is rejected immediately, because it would
//! outlast its client's timeout and delay all other commands.
//!
//! Only commands that were written count as throughput. One partition may take about half of the
//! budget, so a partition that has lost its majority leaves the rest to the others until the core
//! abandons its writes.
//!
//! Small commands cost CPU time rather than bytes, so their number is limited too. Both limits come
//! from one [`LoadShedder`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use placement::PartitionId;
use retry::{InFlight, LoadShedder};

use crate::pacer::Pacer;
use crate::runtime::memory::{Permit, Pool};

/// Target for the longest time that a command is in flight.
const WAIT_MAX: Duration = Duration::from_millis(500);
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
    /// Bytes written since [`WriteBudget::take_written_bytes`].
    written: AtomicU64,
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
        let shared = Shared {
            used: AtomicUsize::new(0),
            written: AtomicU64::new(0),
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

    /// Returns the bytes written since the last call.
    pub(crate) fn take_written_bytes(&self) -> u64 {
        self.shared.written.swap(0, Ordering::Relaxed)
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
        let now = Instant::now();
        let allowed = shared.allowed(priority, bytes, timeout, now);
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
            return Some(Reservation {
                shared: Arc::clone(shared),
                slot,
                memory: shared.pool.charge(bytes),
                counted,
                in_flight: shared.shedder.begin(now),
            });
        }

        shared.used.fetch_sub(counted, Ordering::Relaxed);
        shared.shedder.note_full();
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
    /// Returns the limit on bytes, or a lower limit that admits this command too.
    fn allowed(&self, priority: Priority, bytes: usize, timeout: Duration, now: Instant) -> usize {
        let bytes_max = self.pool.limit();
        let bytes_min = BYTES_MIN.min(bytes_max);

        // Most commands fit in the lowest limit, and need not take the shedder's lock.
        let needed = self.used.load(Ordering::Relaxed).saturating_add(bytes);
        if needed <= capacity(bytes_min, priority, timeout) / 4 {
            return bytes_min;
        }
        self.shedder.units_max(WAIT_MAX, BYTES_INITIAL, now).clamp(bytes_min, bytes_max)
    }
}

impl Reservation {
    /// Records that the command was written, so it counts toward the node's throughput and latency.
    pub(super) fn complete(self) {
        let bytes = self.memory.bytes();
        self.shared.written.fetch_add(bytes as u64, Ordering::Relaxed);

        let latency = self.in_flight.complete(bytes, Instant::now());
        self.shared.pacer.note_write(latency);

        let was_full = &self.shared.partitions[self.slot].was_full;
        if was_full.load(Ordering::Relaxed) {
            was_full.store(false, Ordering::Relaxed);
            self.shared.shedder.note_full();
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.shared.used.fetch_sub(self.counted, Ordering::Relaxed);
        self.shared.partitions[self.slot].used.fetch_sub(self.counted, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;
    const ONE: PartitionId = PartitionId::new(1);
    const OTHER: PartitionId = PartitionId::new(2);

    /// Returns the limit after a full budget has written this many bytes in a second.
    fn limit_after_overload(bytes: usize) -> usize {
        let shared = WriteBudget::new(Pool::new(256 * MIB)).shared;
        let began = Instant::now();
        let second = Duration::from_secs(1);

        shared.shedder.note_full();
        shared.shedder.begin(began).complete(bytes, began + second);
        shared.allowed(Priority::Bulk, BYTES_MIN, second, began + 2 * second)
    }

    /// Returns whether a slow write now lowers the limit.
    fn counts_as_slow(budget: &WriteBudget) -> bool {
        let began = Instant::now();
        let second = Duration::from_secs(1);

        budget.shared.shedder.begin(began).complete(MIB, began + 10 * second);
        budget.shared.allowed(Priority::Bulk, BYTES_MIN, second, began + 11 * second) == BYTES_MIN
    }

    #[test]
    fn a_full_partition_that_completes_a_write_counts_as_a_slow_disk() {
        let budget = WriteBudget::new(Pool::new(16 * MIB));
        let long = Duration::from_secs(5);
        let mut writes: Vec<_> = (0..100).filter_map(|_| budget.reserve(ONE, MIB, long)).collect();

        // A start in the future makes the latency zero, so this write cannot close an interval.
        let mut write = writes.pop().unwrap();
        write.in_flight = budget.shared.shedder.begin(Instant::now() + Duration::from_secs(3600));
        write.complete();

        assert!(counts_as_slow(&budget));
    }

    #[test]
    fn a_stuck_partition_leaves_the_others_their_budget_after_the_throughput_falls() {
        let budget = WriteBudget::new(Pool::new(256 * MIB));
        let shedder = &budget.shared.shedder;
        let long = Duration::from_secs(5);
        let second = Duration::from_secs(1);

        let began = Instant::now();
        shedder.begin(began).complete(200 * MIB, began + second);
        let allowed = |now| budget.shared.allowed(Priority::Bulk, BYTES_MIN, long, now);
        assert_eq!(allowed(began + 2 * second), 100 * MIB);

        let stuck: Vec<_> = (0..100).filter_map(|_| budget.reserve(ONE, MIB, long)).collect();
        assert_eq!(stuck.len(), 50);

        shedder.begin(began + 2 * second).complete(MIB, began + 3 * second);
        assert_eq!(allowed(began + 4 * second), 100 * MIB);
        assert!(budget.reserve(OTHER, MIB, long).is_some());
    }

    #[test]
    fn the_limit_is_half_a_second_of_throughput_within_its_bounds() {
        for (written, limit) in [(0, 4), (16, 8), (200, 100), (1000, 256)] {
            assert_eq!(limit_after_overload(written * MIB), limit * MIB, "{written} MiB/s");
        }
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
        assert!(!counts_as_slow(&budget), "the disk would count as slow");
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
        let fill = || {
            let partitions = (10..30).map(PartitionId::new);
            partitions.filter_map(|it| budget.reserve(it, MIB, long)).collect::<Vec<_>>()
        };

        let stuck = fill();
        assert_eq!(stuck.len(), 12);
        drop(stuck);
        assert_eq!(fill().len(), 12);
    }
}
