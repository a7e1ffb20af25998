//! Divides the memory pool of watches, so that one kind of data cannot crowd out another.
//!
//! Two sixteenths are left for the pages of events that replicas read, for this node or for a peer.

use crate::runtime::memory::{Permit, Pool};

/// The parts of the pool.
#[derive(Debug)]
pub(super) struct Budget {
    /// The whole pool. Everything that is in memory is charged to it.
    pub pool: Pool,
    /// Events and tokens that wait for watchers.
    pub queues: Part,
    /// The positions of watchers that are behind or ahead of the node.
    pub cursors: Part,
    /// Frames that connections have taken and not yet written.
    pub frames: Pool,
    /// Encoded values of one chunk.
    pub small_values: Pool,
    /// Encoded values of several chunks.
    pub large_values: Pool,
}

/// A part whose limit is restored by eviction.
#[derive(Clone, Debug)]
pub(super) struct Part {
    own: Pool,
    whole: Pool,
}

/// Bytes of a [`Part`], released when it is dropped.
#[derive(Debug)]
pub(super) struct Charge([Permit; 2]);

impl Budget {
    pub fn new(pool: &Pool) -> Self {
        let sixteenths = |count: usize| Pool::new(pool.limit() / 16 * count);
        Self {
            pool: pool.clone(),
            queues: Part { own: sixteenths(3), whole: pool.clone() },
            cursors: Part { own: sixteenths(2), whole: pool.clone() },
            frames: sixteenths(2),
            small_values: sixteenths(1),
            large_values: sixteenths(6),
        }
    }
}

impl Part {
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
