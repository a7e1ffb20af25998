//! Accounts for the bytes that are queued for one connection, as a part of the node's pool.
//!
//! A connection may hold twice as much as the pool has left. So any number of peers that read
//! nothing never exhaust the pool, and a single busy connection can use most of it.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use crate::runtime::memory::{Permit, Pool};

/// A connection may always hold this much, so that small writes pass while the pool is exhausted.
const BYTES_MIN: usize = 128 << 10;
/// A buffer that has grown beyond this is freed when its connection is idle.
pub(super) const BUFFER_BYTES_KEPT: usize = 256 << 10;

/// The bytes that one connection holds.
#[derive(Debug)]
pub(super) struct Backlog {
    pool: Pool,
    bytes: Arc<AtomicUsize>,
}

/// Bytes of a [`Backlog`], released when it is dropped.
#[derive(Debug)]
pub(super) struct Queued {
    permit: Permit,
    bytes: Arc<AtomicUsize>,
}

impl Backlog {
    pub fn new(pool: Pool) -> Self {
        Self { pool, bytes: Arc::default() }
    }

    pub fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    /// Returns whether the connection has used its share.
    pub fn is_full(&self) -> bool {
        let bytes = self.bytes();
        bytes > BYTES_MIN && bytes > 2 * self.pool.limit().saturating_sub(self.pool.used())
    }

    /// Returns whether the pool is exhausted, and this connection is one of the causes.
    pub fn is_overdrawn(&self) -> bool {
        self.bytes() > BYTES_MIN && self.pool.used() >= self.pool.limit()
    }

    pub fn add(&self, bytes: usize) -> Queued {
        self.bytes.fetch_add(bytes, Relaxed);
        Queued { permit: self.pool.charge(bytes), bytes: Arc::clone(&self.bytes) }
    }
}

impl Drop for Queued {
    fn drop(&mut self) {
        self.bytes.fetch_sub(self.permit.bytes(), Relaxed);
    }
}

/// Frees an empty write buffer if it is large. A node has hundreds of connections.
pub(super) fn release_buffer(buffer: &mut Vec<u8>) {
    if buffer.capacity() > BUFFER_BYTES_KEPT {
        *buffer = Vec::new();
    }
}
