//! Keeps a source that sends nothing from occupying the receiver's slots.
//!
//! Once a chunk has timed out, only one transfer from that node runs at a time, as a probe. The
//! others wait without a slot until a chunk arrives.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use placement::NodeId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::limits::{Slot, Slots};

/// The stalled sources, each with the permit for its probe. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct StalledSources(Arc<Mutex<HashMap<NodeId, Arc<Semaphore>>>>);

impl StalledSources {
    /// Waits for a slot for a transfer from a source. Also returns a permit if the transfer is the
    /// probe.
    pub async fn admit(
        &self,
        source: NodeId,
        slots: &Slots,
    ) -> (Slot, Option<OwnedSemaphorePermit>) {
        let mut probe = None;
        loop {
            let slot = slots.take().await;
            let gate = self.lock().get(&source).cloned();
            let Some(gate) = gate.filter(|_| probe.is_none()) else { return (slot, probe) };
            drop(slot);
            // The gate closes when the source recovers.
            probe = gate.acquire_owned().await.ok();
        }
    }

    pub fn contains(&self, source: NodeId) -> bool {
        self.lock().contains_key(&source)
    }

    pub fn insert(&self, source: NodeId) {
        self.lock().entry(source).or_insert_with(|| Arc::new(Semaphore::new(1)));
    }

    pub fn remove(&self, source: NodeId) {
        if let Some(gate) = self.lock().remove(&source) {
            gate.close();
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<NodeId, Arc<Semaphore>>> {
        self.0.lock()
    }
}
