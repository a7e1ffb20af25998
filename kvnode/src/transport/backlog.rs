//! Accounts for the bytes that are queued for one connection, as a part of the node's pool.
//!
//! A connection may hold twice as much as the pool has left. So any number of peers that read
//! nothing never exhaust the pool, and a single busy connection can use most of it.

use crate::runtime::memory::{Permit, Pool};

/// A connection may always hold this much, so that small writes pass while the pool is exhausted.
const BYTES_MIN: usize = 128 << 10;
/// A buffer that has grown beyond this is freed when its connection is idle.
pub(super) const BUFFER_BYTES_KEPT: usize = 256 << 10;

/// The bytes that one connection holds.
#[derive(Debug)]
pub(super) struct Backlog(Pool);

impl Backlog {
    pub fn new(pool: Pool) -> Self {
        Self(pool.child(pool.limit()))
    }

    pub fn bytes(&self) -> usize {
        self.0.used()
    }

    /// Returns whether the connection has used its share.
    pub fn is_full(&self) -> bool {
        self.bytes() > BYTES_MIN.max(2 * self.free())
    }

    /// Returns whether the pool is exhausted, and this connection is one of the causes.
    pub fn is_overdrawn(&self) -> bool {
        self.bytes() > BYTES_MIN && self.free() == 0
    }

    pub fn add(&self, bytes: usize) -> Permit {
        self.0.charge(bytes)
    }

    fn free(&self) -> usize {
        self.0.limit().saturating_sub(self.0.root().used())
    }
}

/// Frees an empty write buffer if it is large. A node has hundreds of connections.
pub(super) fn release_buffer(buffer: &mut Vec<u8>) {
    if buffer.capacity() > BUFFER_BYTES_KEPT {
        *buffer = Vec::new();
    }
}
