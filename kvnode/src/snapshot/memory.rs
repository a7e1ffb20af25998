//! Bounds the memory of snapshot chunks by the pool [`Purpose::Transfers`].
//!
//! Serving, receiving for moves and receiving for voters each have a third of the pool. With a
//! single queue, two nodes that receive from each other could use up the memory that they need for
//! serving, and a paused move would block a voter.

use crate::runtime::memory::{Memory, Pool, Purpose};

const SHARES: usize = 3;

/// Returns a new share of the pool.
pub(super) fn chunk_memory(memory: &Memory) -> Pool {
    let pool = memory.pool(Purpose::Transfers);
    pool.child(pool.limit() / SHARES)
}
