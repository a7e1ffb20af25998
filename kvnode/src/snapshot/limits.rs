//! The limits on snapshot transfers, which are set from the view.

use std::sync::Arc;

use kvcore::Event;
use kvcore::cluster::TransferLimits;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::core_handle::CoreHandle;

/// Sets the limits of a node's snapshot transfers. Cheap to clone.
#[derive(Clone, Debug)]
pub struct TransferControl {
    limits: Arc<watch::Sender<TransferLimits>>,
    core: CoreHandle,
}

impl TransferControl {
    /// Starts with the default limits.
    #[must_use]
    pub fn new(core: CoreHandle) -> Self {
        Self { limits: Arc::new(watch::Sender::new(TransferLimits::default())), core }
    }

    /// Applies new limits immediately, including to running transfers. If a limit was raised,
    /// transfers that are backing off after a failure are retried immediately.
    pub fn set(&self, limits: TransferLimits) {
        let mut is_raised = false;
        self.limits.send_if_modified(|current| {
            is_raised = limits.bytes_per_second > current.bytes_per_second
                || limits.moves_per_node > current.moves_per_node;
            std::mem::replace(current, limits) != limits
        });
        if is_raised {
            self.core.try_deliver(Event::RetryTransfers);
        }
    }

    #[must_use]
    pub fn get(&self) -> TransferLimits {
        *self.limits.borrow()
    }

    pub(crate) fn watch(&self) -> watch::Receiver<TransferLimits> {
        self.limits.subscribe()
    }
}

/// Returns the limits for transfers that restore a voter. A pause or a rate of 0 does not affect
/// them: until the voter has caught up, the next failure may make its partition unavailable.
#[must_use]
pub(crate) fn voter_limits() -> watch::Receiver<TransferLimits> {
    // These limits never change, so the sender is dropped.
    watch::Sender::new(TransferLimits::PACED).subscribe()
}

/// A semaphore for concurrent transfers, whose size follows the limits.
#[derive(Clone, Debug)]
pub(super) struct Slots {
    limits: watch::Receiver<TransferLimits>,
    used: Arc<Used>,
}

#[derive(Debug, Default)]
struct Used {
    count: Mutex<u32>,
    freed: Notify,
}

/// A slot for one transfer, released when it is dropped.
#[derive(Debug)]
pub(super) struct Slot(Arc<Used>);

impl Slots {
    pub fn new(limits: watch::Receiver<TransferLimits>) -> Self {
        Self { limits, used: Arc::default() }
    }

    /// Waits for a free slot.
    pub async fn take(&self) -> Slot {
        let mut limits = self.limits.clone();
        loop {
            let freed = self.used.freed.notified();
            let allowed = limits.borrow_and_update().moves_per_node;
            {
                let mut count = self.used.count.lock();
                if *count < allowed {
                    *count += 1;
                    return Slot(Arc::clone(&self.used));
                }
            }
            tokio::select! {
                () = freed => {}
                Ok(()) = limits.changed() => {}
            }
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        *self.0.count.lock() -= 1;
        // Waiters that do not get the slot wait for the next release.
        self.0.freed.notify_waiters();
    }
}
