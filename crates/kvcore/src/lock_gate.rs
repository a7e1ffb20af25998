//! The part of a [read gate](crate::read_gate) that describes a replica's locks.
//!
//! The gate errs on the side of caution. A lock, a removal, a touch or a floor is published before it
//! is written to the store, and the release of a lock is published after that.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::ids::LogIndex;
use crate::partition::transaction::{LockMask, TransactionState};

/// What readers need to know about a replica's locks. The core writes it, and any thread can read
/// it.
#[derive(Debug, Default)]
pub struct LockGate {
    mask: AtomicU64,
    /// Changes whenever keys may have been locked.
    lock_epoch: AtomicU64,
    intents: AtomicU64,
    decisions: AtomicU64,
    floor_ms: AtomicU64,
    needs_cut: AtomicBool,
    /// The tickets that belong to no intent anymore. It changes whenever locks are released.
    ended_tickets: AtomicU64,
    last_removal: LastChanges,
    last_touch: LastChanges,
    /// Whether a reader waits for the release of a lock.
    has_waiter: AtomicBool,
}

/// The index of the last entry that has changed a key, for each bit of a [`LockMask`]. With one index
/// for the partition, a cache's steady deletions would fail most read-only transactions.
#[derive(Debug)]
struct LastChanges(Box<[AtomicU64; u64::BITS as usize]>);

impl Default for LastChanges {
    fn default() -> Self {
        Self(Box::new(std::array::from_fn(|_| AtomicU64::new(0))))
    }
}

impl LastChanges {
    fn of(&self, keys: LockMask) -> LogIndex {
        let indexes = keys.positions().map(|position| self.0[position].load(Ordering::SeqCst));
        LogIndex(indexes.max().unwrap_or(0))
    }

    fn set(&self, keys: LockMask, index: LogIndex) {
        keys.positions().for_each(|position| self.0[position].store(index.get(), Ordering::SeqCst));
    }
}

/// The state of a [`LockGate`] before a snapshot of the store is taken.
#[derive(Clone, Copy, Debug)]
#[must_use = "pass it to `mask_since` after the snapshot was taken"]
pub struct LockProbe {
    lock_epoch: u64,
    mask: LockMask,
}

impl LockGate {
    /// Returns a mask that covers all locks in the store at this instant.
    #[must_use]
    pub fn mask(&self) -> LockMask {
        LockMask(self.mask.load(Ordering::SeqCst))
    }

    /// Starts to determine the locks in a snapshot that is about to be taken.
    pub fn probe(&self) -> LockProbe {
        let lock_epoch = self.lock_epoch.load(Ordering::SeqCst);
        LockProbe { lock_epoch, mask: self.mask() }
    }

    /// Returns a mask that covers the locks in any snapshot that was taken since the probe.
    #[must_use]
    pub fn mask_since(&self, probe: LockProbe) -> LockMask {
        match self.lock_epoch.load(Ordering::SeqCst) == probe.lock_epoch {
            true => probe.mask,
            false => LockMask::ALL,
        }
    }

    /// Returns the number of intents in the store.
    #[must_use]
    pub fn intents(&self) -> u64 {
        self.intents.load(Ordering::Relaxed)
    }

    /// Returns the number of decisions in the store.
    #[must_use]
    pub fn decisions(&self) -> u64 {
        self.decisions.load(Ordering::Relaxed)
    }

    /// Returns at least the [floor](TransactionState::floor_ms) in the store.
    #[must_use]
    pub fn floor_ms(&self) -> u64 {
        self.floor_ms.load(Ordering::SeqCst)
    }

    /// Returns [`TransactionState::needs_cut`].
    #[must_use]
    pub fn needs_cut(&self) -> bool {
        self.needs_cut.load(Ordering::Relaxed)
    }

    /// Returns an index after which no entry has removed the record of one of these keys, and an
    /// index after which no entry has changed such a record without changing its version.
    #[must_use]
    pub fn last_changes<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) -> (LogIndex, LogIndex) {
        let mut mask = LockMask::default();
        keys.for_each(|key| mask.insert(key));
        (self.last_removal.of(mask), self.last_touch.of(mask))
    }

    /// Requests one [`Effect::Unlocked`](crate::Effect::Unlocked) for the next release of a lock.
    /// Check the lock after this call.
    pub fn watch_releases(&self) {
        // Both sides swap. So either the core sees the request, or the caller sees the release.
        self.has_waiter.swap(true, Ordering::SeqCst);
    }

    /// Publishes the locks of an entry that is applied, but not written yet.
    pub(crate) fn note_locked(&self, state: &TransactionState) {
        // The mask comes first: a probe that sees the new epoch must see the new locks.
        self.mask.fetch_or(state.locks.0, Ordering::SeqCst);
        self.lock_epoch.fetch_add(1, Ordering::SeqCst);
    }

    pub(crate) fn note_floor(&self, state: &TransactionState) {
        if state.floor_ms > self.floor_ms() {
            self.floor_ms.store(state.floor_ms, Ordering::SeqCst);
        }
    }

    pub(crate) fn note_removal(&self, keys: LockMask, index: LogIndex) {
        self.last_removal.set(keys, index);
    }

    pub(crate) fn note_touch(&self, keys: LockMask, index: LogIndex) {
        self.last_touch.set(keys, index);
    }

    /// Publishes a state that the replica has not reached entry by entry: at its start, or from a
    /// snapshot that is not written yet.
    pub(crate) fn note_replaced(&self, state: &TransactionState, index: LogIndex) {
        self.note_locked(state);
        self.note_floor(state);
        self.note_removal(LockMask::ALL, index);
        self.note_touch(LockMask::ALL, index);
    }

    /// Publishes the state that is visible in the store. Returns whether to notify waiting readers.
    pub(crate) fn note_written(&self, state: &TransactionState) -> bool {
        let change = |field: &AtomicU64, value: u64| {
            // Load first, to avoid writing to a cache line that all readers share.
            field.load(Ordering::Relaxed) != value && field.swap(value, Ordering::SeqCst) != value
        };
        if self.needs_cut() != state.needs_cut {
            self.needs_cut.store(state.needs_cut, Ordering::Relaxed);
        }
        change(&self.mask, state.locks.0);
        change(&self.intents, state.intents);
        change(&self.decisions, state.decisions);
        change(&self.ended_tickets, state.last_ticket.get().saturating_sub(state.intents))
            && self.has_waiter.swap(false, Ordering::SeqCst)
    }
}
