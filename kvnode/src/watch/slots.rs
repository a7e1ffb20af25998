//! Limits concurrent requests per node, so that a paused node blocks only its own slots.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use placement::NodeId;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The slots of all nodes.
#[derive(Debug)]
pub(super) struct Slots {
    per_node: usize,
    nodes: Mutex<BTreeMap<NodeId, Arc<Semaphore>>>,
}

impl Slots {
    pub fn new(per_node: usize) -> Self {
        Self { per_node, nodes: Mutex::default() }
    }

    /// Waits for a slot, in FIFO order.
    pub async fn acquire(&self, node: NodeId) -> OwnedSemaphorePermit {
        self.of(node).acquire_owned().await.expect("the semaphore is never closed")
    }

    fn of(&self, node: NodeId) -> Arc<Semaphore> {
        let mut nodes = self.nodes.lock();
        Arc::clone(nodes.entry(node).or_insert_with(|| Arc::new(Semaphore::new(self.per_node))))
    }
}
