//! The memory that watchers' queues use.

use std::fmt::Debug;

/// A share of a node's memory. A charge always succeeds: a full pool makes watchers fall behind.
pub trait Pool: Clone + Debug {
    /// Returns its bytes to the pool when it is dropped.
    type Permit: Debug;

    fn charge(&self, bytes: usize) -> Self::Permit;

    fn resize(permit: &mut Self::Permit, bytes: usize);

    fn is_full(&self) -> bool;
}

/// The pools that all watchers of a node share.
#[derive(Clone, Debug)]
pub struct Pools<P> {
    /// For queued events and tokens.
    pub queues: P,
    /// For the cursors of watchers that are behind or ahead of the feeds.
    pub cursors: P,
}

#[cfg(any(test, feature = "faults"))]
pub use self::counting::CountingPool;

#[cfg(any(test, feature = "faults"))]
mod counting {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::Pool;

    /// A pool for tests and the simulator.
    #[derive(Clone, Debug)]
    pub struct CountingPool {
        limit: usize,
        used: Arc<AtomicUsize>,
    }

    #[derive(Debug)]
    pub struct Charge {
        bytes: usize,
        used: Arc<AtomicUsize>,
    }

    impl CountingPool {
        #[must_use]
        pub fn new(limit: usize) -> Self {
            Self { limit, used: Arc::default() }
        }

        #[must_use]
        pub fn used(&self) -> usize {
            self.used.load(Ordering::Relaxed)
        }
    }

    impl Pool for CountingPool {
        type Permit = Charge;

        fn charge(&self, bytes: usize) -> Charge {
            self.used.fetch_add(bytes, Ordering::Relaxed);
            Charge { bytes, used: Arc::clone(&self.used) }
        }

        fn resize(permit: &mut Charge, bytes: usize) {
            permit.used.fetch_add(bytes, Ordering::Relaxed);
            permit.used.fetch_sub(std::mem::replace(&mut permit.bytes, bytes), Ordering::Relaxed);
        }

        fn is_full(&self) -> bool {
            self.used() > self.limit
        }
    }

    impl Drop for Charge {
        fn drop(&mut self) {
            self.used.fetch_sub(self.bytes, Ordering::Relaxed);
        }
    }
}
