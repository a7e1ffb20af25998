//! Bounds the memory of snapshot chunks by the pool [`Purpose::Transfers`].
//!
//! Serving, receiving for moves and receiving for voters each have a third of the pool. With a
//! single queue, two nodes that receive from each other could use up the memory that they need for
//! serving, and a paused move would block a voter.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::runtime::memory::{Memory, Permit, Pool, Purpose};

const SHARES: usize = 3;

/// One share of the pool. Reservations are granted in order, so a large one is not overtaken. Cheap
/// to clone.
#[derive(Clone, Debug)]
pub(super) struct ChunkMemory {
    pool: Pool,
    limit: usize,
    free: Arc<Semaphore>,
}

/// Memory for chunks, released when it is dropped.
#[derive(Debug)]
pub(super) struct Reserved {
    charged: Permit,
    _share: Option<OwnedSemaphorePermit>,
}

impl ChunkMemory {
    pub fn share_of(memory: &Memory) -> Self {
        let pool = memory.pool(Purpose::Transfers).clone();
        let limit = (pool.limit() / SHARES).max(1);
        Self { pool, limit, free: Arc::new(Semaphore::new(limit)) }
    }

    /// Returns the size of the share in bytes.
    pub fn limit(&self) -> usize {
        self.limit
    }

    /// Waits for memory. A request for more than the share waits for all of it.
    pub async fn reserve(&self, bytes: usize) -> Reserved {
        let permits = u32::try_from(bytes.min(self.limit)).expect("a pool is far below 4 GiB");
        let share = Arc::clone(&self.free).acquire_many_owned(permits).await;
        let share = share.expect("the semaphore is never closed");
        Reserved { charged: self.pool.charge(bytes), _share: Some(share) }
    }

    /// Counts memory in the pool, but takes nothing from the share.
    pub fn charge(&self, bytes: usize) -> Reserved {
        Reserved { charged: self.pool.charge(bytes), _share: None }
    }
}

impl Reserved {
    /// Counts a chunk that is larger than expected.
    pub fn cover(&mut self, bytes: usize) {
        let bytes = bytes.max(self.charged.bytes());
        self.charged.resize(bytes);
    }
}
