//! The queue through which the core and the readers hand locks to the router, which can reach their
//! homes.

use std::collections::HashSet;
use std::sync::Arc;

use kvcore::partition::transaction::{Holder, Lock};
use parking_lot::Mutex;
use placement::PartitionId;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

/// Maximum recoveries that are queued or in progress. Further requests are dropped, and repeated by
/// the next request or sweep that meets the lock.
pub(crate) const RECOVERIES_MAX: usize = 4096;

/// Why a transaction's locks should be released.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Recovery {
    Overdue(Lock),
    Wound(Holder),
}

/// The recoveries that are queued or in progress, each at most once. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Recoveries {
    pending: Arc<Mutex<HashSet<(PartitionId, Holder)>>>,
    queue: UnboundedSender<(PartitionId, Recovery)>,
}

impl Recovery {
    fn holder(self) -> Holder {
        match self {
            Self::Overdue(lock) => lock.into(),
            Self::Wound(holder) => holder,
        }
    }
}

impl Recoveries {
    /// Also returns the queue of requests, which `pending` bounds.
    pub fn new() -> (Self, UnboundedReceiver<(PartitionId, Recovery)>) {
        let (queue, requests) = unbounded_channel();
        (Self { pending: Arc::default(), queue }, requests)
    }

    pub fn request(&self, partition: PartitionId, recovery: Recovery) {
        let mut pending = self.pending.lock();
        if pending.len() < RECOVERIES_MAX && pending.insert((partition, recovery.holder())) {
            // The receiver is gone only while the node stops.
            let _ = self.queue.send((partition, recovery));
        }
    }

    /// Allows the next request for these locks.
    pub fn finish(&self, partition: PartitionId, recovery: Recovery) {
        self.pending.lock().remove(&(partition, recovery.holder()));
    }
}
