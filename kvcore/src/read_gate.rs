//! The gate through which reads under a leader's lease pass without the core.
//!
//! The core writes it, any thread reads it. A read that passes is linearizable: the lease held when
//! it arrived and still held after the value was read, and everything committed when it arrived
//! had been applied.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::ids::{Generation, LogIndex};
use crate::partition::{ClockOffset, PartitionState};
use crate::time::Time;

/// State of one replica that readers need. Times are nanoseconds of the core's clock.
#[derive(Debug, Default)]
pub struct ReadGate {
    lease_until: AtomicU64,
    commit: AtomicU64,
    applied: AtomicU64,
    generation: AtomicU64,
    complete_at: AtomicU64,
    /// Since when the replica sleeps, or 0. Until it wakes, one of the node's shared moments counts for it too.
    asleep_since: AtomicU64,
    shared_slot: AtomicUsize,
    shared: OnceLock<SharedMoments>,
    /// The partition's time as of the last applied entry, in unix milliseconds.
    applied_clock_ms: AtomicU64,
    /// How far that is ahead of the wall clock, in milliseconds.
    applied_offset_ms: AtomicU64,
    /// What the partition's time is ahead of this node's clock, in milliseconds.
    clock_ahead_ms: AtomicU64,
    renewal_asked: AtomicBool,
    is_learner: AtomicBool,
    has_reader: AtomicBool,
    /// Whether a watch waits for the applied index to change.
    has_watcher: AtomicBool,
    lease_unchecked: bool,
}

/// Moments at which many sleeping replicas were complete, so that the core need not visit each of them.
#[derive(Clone)]
pub(crate) struct SharedMoments(Arc<[AtomicU64]>);

impl SharedMoments {
    pub fn new(slots: usize) -> Self {
        Self((0..slots).map(|_| AtomicU64::new(0)).collect())
    }

    /// Notes a moment for the replicas of a slot that have slept since then or longer.
    pub fn note(&self, slot: usize, at: Time) {
        self.0[slot].fetch_max(at.as_nanos(), Ordering::SeqCst);
    }
}

impl std::fmt::Debug for SharedMoments {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("SharedMoments")
    }
}

/// Shows that a read arrived while the lease held; to be checked again after the value was read.
#[derive(Debug)]
#[must_use = "the lease must be checked again after the value was read"]
pub struct ReadTicket {
    /// Whether the lease should be renewed soon, and this reader is the one to ask for it.
    pub renew: bool,
    /// The lease as it was when the read arrived.
    until: Time,
}

impl ReadGate {
    /// A gate without a lease. `lease_unchecked` is a deliberate fault of tests.
    #[must_use]
    pub(crate) fn new(lease_unchecked: bool) -> Self {
        Self { lease_unchecked, ..Self::default() }
    }

    /// Admits a read that arrives now, if the lease holds and nothing committed waits to be applied.
    /// `renew_within` is how much of a lease may be left before it should be renewed.
    pub fn arrive(&self, now: Time, renew_within: Duration) -> Option<ReadTicket> {
        let until = self.lease_until.load(Ordering::Acquire);
        if until == 0 || (now.as_nanos() >= until && !self.lease_unchecked) {
            return None;
        }
        let commit = self.commit.load(Ordering::Acquire);
        if self.applied.load(Ordering::Acquire) < commit {
            return None;
        }
        let ends_soon = Time::from_nanos(until).since(now) < renew_within;
        let renew = ends_soon && !self.renewal_asked.swap(true, Ordering::AcqRel);
        Some(ReadTicket { renew, until: Time::from_nanos(until) })
    }

    /// Whether the lease still holds, after the value was read; if not, the value must not be used.
    #[must_use]
    pub fn still_held(&self, ticket: &ReadTicket, now: Time) -> bool {
        let until = Time::from_nanos(self.lease_until.load(Ordering::Acquire));
        self.lease_unchecked || (now < until && ticket.until <= until)
    }

    /// The generation of the partition's data that is current.
    #[must_use]
    pub fn generation(&self) -> Generation {
        Generation(self.generation.load(Ordering::Acquire))
    }

    /// The last index whose effects are visible in the store.
    #[must_use]
    pub fn applied(&self) -> LogIndex {
        LogIndex(self.applied.load(Ordering::Acquire))
    }

    /// A moment before which nothing was committed that is not visible here; none if no such moment is proven
    /// since the process started, however long it was away.
    #[must_use]
    pub fn complete_at(&self) -> Option<Time> {
        let nanos =
            self.complete_asleep().unwrap_or(0).max(self.complete_at.load(Ordering::Acquire));
        (nanos > 0).then(|| Time::from_nanos(nanos))
    }

    /// Notes that somebody reads from the replica, so that a follower applies entries without delay.
    pub fn note_reader(&self) {
        // Readers do not write to a cache line that all of them share.
        if !self.has_reader.load(Ordering::Relaxed) {
            self.has_reader.store(true, Ordering::Relaxed);
        }
    }

    /// Whether somebody has since the last call.
    pub(crate) fn take_reader(&self) -> bool {
        self.has_reader.load(Ordering::Relaxed) && self.has_reader.swap(false, Ordering::Relaxed)
    }

    /// Returns the applied index, and requests one [`Effect::Applied`](crate::Effect::Applied) for its next change
    /// while the partition keeps events.
    #[must_use]
    pub fn watch_applied(&self) -> LogIndex {
        // Both sides swap. So either the core sees the request, or this call sees the core's new index.
        self.has_watcher.swap(true, Ordering::AcqRel);
        self.applied()
    }

    /// Takes that request, after the applied index has changed.
    pub(crate) fn take_watcher(&self) -> bool {
        self.has_watcher.swap(false, Ordering::AcqRel)
    }

    /// Whether the replica sleeps.
    #[must_use]
    pub fn is_asleep(&self) -> bool {
        self.asleep_since.load(Ordering::Relaxed) > 0
    }

    fn complete_asleep(&self) -> Option<u64> {
        let since = Some(self.asleep_since.load(Ordering::SeqCst)).filter(|since| *since > 0)?;
        let at =
            self.shared.get()?.0[self.shared_slot.load(Ordering::SeqCst)].load(Ordering::SeqCst);
        // The moment may have been noted after the replica woke.
        (at >= since && self.asleep_since.load(Ordering::SeqCst) == since).then_some(at)
    }

    /// From now on, the moments of this slot count for the replica.
    pub(crate) fn note_asleep(&self, shared: &SharedMoments, slot: usize, now: Time) {
        self.shared.get_or_init(|| shared.clone());
        self.shared_slot.store(slot, Ordering::SeqCst);
        self.asleep_since.store(now.as_nanos(), Ordering::SeqCst);
    }

    /// They do not any more; before anything about the replica changes.
    pub(crate) fn note_awake(&self) {
        self.complete_at.fetch_max(self.complete_asleep().unwrap_or(0), Ordering::AcqRel);
        self.asleep_since.store(0, Ordering::SeqCst);
    }

    /// Whether the replica may vote, and has yet to apply what its group had committed when it first heard a leader.
    #[must_use]
    pub fn is_catching_up(&self) -> bool {
        !self.is_learner.load(Ordering::Acquire) && self.complete_at().is_none()
    }

    /// Notes whether the replica follows without a vote.
    pub(crate) fn note_learner(&self, is_learner: bool) {
        self.is_learner.store(is_learner, Ordering::Release);
    }

    /// Whether what is visible here was all that had been committed no longer ago than this.
    #[must_use]
    pub fn keeps_up(&self, now: Time, silence_max: Duration) -> bool {
        self.complete_at().is_some_and(|at| now.since(at) < silence_max)
            || self.arrive(now, Duration::ZERO).is_some()
    }

    /// The partition's time as of what is visible, in unix milliseconds. What has expired by then is absent for good.
    #[must_use]
    pub fn applied_clock_ms(&self) -> u64 {
        self.applied_clock_ms.load(Ordering::Acquire)
    }

    /// What translates the visible expiry times to wall time.
    #[must_use]
    pub fn offset(&self) -> ClockOffset {
        ClockOffset { ahead_ms: self.applied_offset_ms.load(Ordering::Acquire), since_ms: 0 }
    }

    /// What time it is for the partition, in unix milliseconds; too early until something in it expires.
    #[must_use]
    pub fn clock_ms(&self, now: Time) -> u64 {
        self.clock_ahead_ms.load(Ordering::Acquire).saturating_add(now.as_nanos() / 1_000_000)
    }

    /// Notes what time it is for the partition.
    pub(crate) fn note_clock(&self, clock_ms: u64, now: Time) {
        let ahead_ms = clock_ms.saturating_sub(now.as_nanos() / 1_000_000);
        self.clock_ahead_ms.store(ahead_ms, Ordering::Release);
    }

    /// Notes the partition's time as of what is visible.
    pub(crate) fn note_applied_clock(&self, state: &PartitionState) {
        self.applied_offset_ms.store(state.offset.ahead_ms, Ordering::Release);
        self.applied_clock_ms.store(state.clock_ms, Ordering::Release);
    }

    /// Notes that all is visible that was committed until this time.
    pub(crate) fn note_complete(&self, at: Time) {
        self.complete_at.fetch_max(at.as_nanos(), Ordering::AcqRel);
    }

    /// Notes what is known to be committed; before any message that tells of it leaves.
    pub(crate) fn note_commit(&self, index: LogIndex) {
        self.commit.fetch_max(index.get(), Ordering::AcqRel);
    }

    /// Notes what is visible in the store.
    pub(crate) fn note_applied(&self, index: LogIndex, generation: Generation) {
        self.generation.store(generation.get(), Ordering::Release);
        self.applied.store(index.get(), Ordering::Release);
    }

    /// Admits nobody any more, until something is visible again.
    pub(crate) fn close(&self) {
        self.set_lease(Time::ZERO);
        self.applied.store(0, Ordering::Release);
        self.asleep_since.store(0, Ordering::SeqCst);
        self.complete_at.store(0, Ordering::Release);
    }

    /// Grants a lease until a time, or takes it away with [`Time::ZERO`].
    pub(crate) fn set_lease(&self, until: Time) {
        if self.lease_unchecked && until == Time::ZERO {
            return;
        }
        self.lease_until.store(until.as_nanos(), Ordering::Release);
        self.renewal_asked.store(false, Ordering::Release);
    }
}
