//! The node's memory budget, divided into pools. ADR 33 lists the same shares.
//!
//! A pool bounds the bytes that one kind of work holds on the whole node. An empty pool admits a
//! request of any size, so the largest value always makes progress. The block cache, the memtables
//! and the client buffers have settings of their own, and take the first half of the memory.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};

use tokio::sync::Notify;

const MIB: usize = 1 << 20;

/// The use of a pool's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Writes that this node has accepted as a leader and has not responded to.
    Writes,
    /// Raft log entries in memory.
    Log,
    /// Messages from peers that wait for the core.
    PeerInput,
    /// Messages, requests and responses that wait to be sent to peers.
    PeerOutput,
    /// Events that wait for watchers.
    Watches,
    /// Pages of scans and backups, and what is read ahead for them.
    Scans,
    /// Redis transactions and scripts, and the values that any transaction is fetching.
    Transactions,
    /// Snapshot chunks that are being sent or installed.
    Transfers,
    /// Read buffers of HTTP connections that have received large requests.
    Connections,
}

impl Purpose {
    pub const ALL: [Self; 9] = [
        Self::Writes,
        Self::Log,
        Self::PeerInput,
        Self::PeerOutput,
        Self::Watches,
        Self::Scans,
        Self::Transactions,
        Self::Transfers,
        Self::Connections,
    ];

    /// Returns the label for metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Writes => "writes",
            Self::Log => "log",
            Self::PeerInput => "peer_input",
            Self::PeerOutput => "peer_output",
            Self::Watches => "watches",
            Self::Scans => "scans",
            Self::Transactions => "transactions",
            Self::Transfers => "transfers",
            Self::Connections => "connections",
        }
    }

    /// Returns this pool's share of a node's memory. More than the cap would only lengthen queues.
    #[must_use]
    pub fn share_of(self, memory_bytes: usize) -> usize {
        let (one_in, cap) = match self {
            Self::Writes => (32, 256 * MIB),
            Self::Log | Self::PeerOutput | Self::Transactions => (16, 512 * MIB),
            Self::PeerInput | Self::Watches | Self::Scans | Self::Transfers | Self::Connections => {
                (32, 256 * MIB)
            }
        };
        (memory_bytes / one_in).min(cap)
    }
}

/// The pools of one node. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Memory {
    pools: Arc<[Pool; Purpose::ALL.len()]>,
}

impl Memory {
    /// Creates empty pools for a node with `memory_bytes` of memory.
    #[must_use]
    pub fn new(memory_bytes: usize) -> Self {
        Self { pools: Arc::new(Purpose::ALL.map(|it| Pool::new(it.share_of(memory_bytes)))) }
    }

    #[must_use]
    pub fn pool(&self, purpose: Purpose) -> &Pool {
        &self.pools[purpose as usize]
    }
}

/// The pools of a node with 4 GiB.
impl Default for Memory {
    fn default() -> Self {
        Self::new(4096 * MIB)
    }
}

/// A limit on bytes. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Pool {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    limit: usize,
    used: AtomicUsize,
    /// The number of tasks in [`Pool::reserve`]. If it is zero, a release skips the notification
    /// and its lock.
    waiting: AtomicUsize,
    released: Notify,
}

/// Bytes of a [`Pool`], released when it is dropped.
#[derive(Debug)]
#[must_use = "the bytes are released when the permit is dropped"]
pub struct Permit {
    shared: Arc<Shared>,
    bytes: usize,
}

impl Pool {
    #[must_use]
    pub fn new(limit: usize) -> Self {
        let (used, waiting, released) = Default::default();
        Self { shared: Arc::new(Shared { limit, used, waiting, released }) }
    }

    /// Returns the limit in bytes.
    #[must_use]
    pub fn limit(&self) -> usize {
        self.shared.limit
    }

    /// Returns the bytes in use.
    #[must_use]
    pub fn used(&self) -> usize {
        self.shared.used.load(Relaxed)
    }

    /// Reserves bytes if they fit, or if the pool is empty.
    #[must_use]
    pub fn try_reserve(&self, bytes: usize) -> Option<Permit> {
        let fits = |used: usize| {
            let sum = used.checked_add(bytes)?;
            (used == 0 || sum <= self.shared.limit).then_some(sum)
        };
        self.shared.used.fetch_update(SeqCst, SeqCst, fits).ok()?;
        Some(Permit { shared: Arc::clone(&self.shared), bytes })
    }

    /// Waits until [`Pool::try_reserve`] succeeds. Small requests can overtake large ones, so set a
    /// deadline.
    pub async fn reserve(&self, bytes: usize) -> Permit {
        let _waiting = Waiting::begin(&self.shared);
        loop {
            let released = self.shared.released.notified();
            if let Some(permit) = self.try_reserve(bytes) {
                return permit;
            }
            released.await;
        }
    }

    /// Like [`Pool::reserve`], but waits for at most half of the pool, so that a stream of small
    /// requests cannot starve a huge request.
    pub async fn reserve_large(&self, bytes: usize) -> Permit {
        let mut permit = self.reserve(bytes.min(self.limit() / 2)).await;
        permit.resize(bytes);
        permit
    }

    /// Counts bytes that are in memory already, even beyond the limit.
    pub fn charge(&self, bytes: usize) -> Permit {
        self.shared.used.fetch_add(bytes, SeqCst);
        Permit { shared: Arc::clone(&self.shared), bytes }
    }
}

impl Permit {
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Resizes the permit, even beyond the pool's limit.
    pub fn resize(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        if bytes > before {
            self.shared.used.fetch_add(bytes - before, SeqCst);
        } else if bytes < before {
            self.shared.used.fetch_sub(before - bytes, SeqCst);
            if self.shared.waiting.load(SeqCst) > 0 {
                self.shared.released.notify_waiters();
            }
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.resize(0);
    }
}

/// Counts a waiting task until it has its permit or is cancelled.
struct Waiting<'a>(&'a Shared);

impl<'a> Waiting<'a> {
    fn begin(shared: &'a Shared) -> Self {
        shared.waiting.fetch_add(1, SeqCst);
        Self(shared)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn each_purpose_has_its_own_pool() {
        let memory = Memory::new(1024 * MIB);
        for purpose in Purpose::ALL {
            assert_eq!(memory.pool(purpose).used(), 0, "{purpose:?}");
            assert_eq!(memory.pool(purpose).limit(), purpose.share_of(1024 * MIB));
            std::mem::forget(memory.pool(purpose).charge(1));
        }
    }

    #[test]
    fn only_an_empty_pool_admits_more_than_its_limit() {
        let pool = Pool::new(100);
        let small = pool.try_reserve(1).unwrap();
        assert!(pool.try_reserve(100).is_none());
        drop(small);
        let large = pool.try_reserve(1000).unwrap();
        assert!(pool.try_reserve(1).is_none());
        drop(large);
        assert_eq!(pool.used(), 0);
    }

    #[tokio::test]
    async fn a_reservation_waits_until_enough_is_released() {
        let pool = Pool::new(100);
        let mut held = pool.charge(100);
        let mut waiting = Box::pin(pool.reserve(50));
        held.resize(60);
        assert!((&mut waiting).now_or_never().is_none());
        held.resize(50);
        let permit = waiting.now_or_never().unwrap();
        assert_eq!((permit.bytes(), pool.used()), (50, 100));
    }
}
