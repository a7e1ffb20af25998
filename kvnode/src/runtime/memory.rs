//! The node's memory budget, divided into pools. ADR 33 lists the same shares.
//!
//! A pool bounds the bytes that one kind of work holds on the whole node. An empty pool admits a
//! request of any size, so the largest value always makes progress. The block cache, the memtables
//! and the client buffers have settings of their own, and take the first half of the memory.

mod pool;

use std::sync::Arc;

pub use pool::{LARGE_BYTES, Permit, Pool, ReadAhead};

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
    /// Read buffers of HTTP connections that have received large requests, and HTTP/2 streams with
    /// unsent responses.
    Connections,
    /// The operations of admitted requests, without their keys and values.
    Operations,
}

impl Purpose {
    pub const ALL: [Self; 10] = [
        Self::Writes,
        Self::Log,
        Self::PeerInput,
        Self::PeerOutput,
        Self::Watches,
        Self::Scans,
        Self::Transactions,
        Self::Transfers,
        Self::Connections,
        Self::Operations,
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
            Self::Operations => "operations",
        }
    }

    /// Returns this pool's share of a node's memory. More than the cap would only lengthen queues.
    #[must_use]
    pub fn share_of(self, memory_bytes: usize) -> usize {
        let (one_in, cap) = match self {
            Self::Writes | Self::Operations => (32, 256 * MIB),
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

#[cfg(test)]
mod tests {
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
}
