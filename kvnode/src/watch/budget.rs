//! Divides the watch memory pool, so that one kind of data cannot crowd out another.
//!
//! Two sixteenths are left for the pages of events that replicas read for this node or for a peer.

use kvcore::watch::{self, Pools};

use crate::runtime::memory::{Permit, Pool};

/// The shares of the pool.
#[derive(Debug)]
pub(super) struct WatchBudget {
    /// The whole pool. All watch memory is charged to it.
    pub pool: Pool,
    /// Events and tokens queued for watchers. Eviction enforces this limit and the next.
    pub queues: Pool,
    /// The cursors of watchers that are behind or ahead of the feeds.
    pub cursors: Pool,
    /// Frames that connections have taken but not yet written.
    pub frames: Pool,
    /// Encoded values that fit in one chunk.
    pub small_values: Pool,
    /// Encoded values that span several chunks.
    pub large_values: Pool,
}

impl WatchBudget {
    pub fn new(pool: &Pool) -> Self {
        let sixteenths = |count: usize| Pool::new(pool.limit() / 16 * count);
        Self {
            pool: pool.clone(),
            queues: pool.child(pool.limit() / 16 * 3),
            cursors: pool.child(pool.limit() / 16 * 2),
            frames: sixteenths(2),
            small_values: sixteenths(1),
            large_values: sixteenths(6),
        }
    }

    pub fn for_queues(&self) -> Pools<Pool> {
        Pools { queues: self.queues.clone(), cursors: self.cursors.clone() }
    }
}

impl watch::Pool for Pool {
    type Permit = Permit;

    fn charge(&self, bytes: usize) -> Permit {
        Self::charge(self, bytes)
    }

    fn resize(permit: &mut Permit, bytes: usize) {
        permit.resize(bytes);
    }

    fn is_full(&self) -> bool {
        Self::is_full(self)
    }
}
