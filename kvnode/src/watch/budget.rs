//! Divides the watch memory pool, so that one kind of data cannot crowd out another.
//!
//! Two sixteenths are left for the pages of events that replicas read for this node or for a peer.

use crate::runtime::memory::{Permit, Pool};

/// The shares of the pool.
#[derive(Debug)]
pub(super) struct Budget {
    /// The whole pool. All watch memory is charged to it.
    pub pool: Pool,
    /// Events and tokens queued for watchers.
    pub queues: Share,
    /// The cursors of watchers that are behind or ahead of the feeds.
    pub cursors: Share,
    /// Frames that connections have taken but not yet written.
    pub frames: Pool,
    /// Encoded values that fit in one chunk.
    pub small_values: Pool,
    /// Encoded values that span several chunks.
    pub large_values: Pool,
}

/// A share of the pool whose limit is enforced by eviction, not by blocking.
#[derive(Clone, Debug)]
pub(super) struct Share {
    own: Pool,
    whole: Pool,
}

/// Bytes charged to a [`Share`], released on drop.
#[derive(Debug)]
pub(super) struct Charge([Permit; 2]);

impl Budget {
    pub fn new(pool: &Pool) -> Self {
        let sixteenths = |count: usize| Pool::new(pool.limit() / 16 * count);
        Self {
            pool: pool.clone(),
            queues: Share { own: sixteenths(3), whole: pool.clone() },
            cursors: Share { own: sixteenths(2), whole: pool.clone() },
            frames: sixteenths(2),
            small_values: sixteenths(1),
            large_values: sixteenths(6),
        }
    }
}

impl Share {
    pub fn charge(&self, bytes: usize) -> Charge {
        Charge([self.own.charge(bytes), self.whole.charge(bytes)])
    }

    pub fn limit(&self) -> usize {
        self.own.limit()
    }

    pub fn is_full(&self) -> bool {
        self.own.used() > self.own.limit()
    }

    pub fn is_half_full(&self) -> bool {
        self.own.used() > self.own.limit() / 2
    }
}

impl Charge {
    pub fn resize(&mut self, bytes: usize) {
        self.0.iter_mut().for_each(|permit| permit.resize(bytes));
    }
}
