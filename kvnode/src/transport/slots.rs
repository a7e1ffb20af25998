//! Connection limits for the peer port.
//!
//! Connections that have not completed the handshake share a few slots, and the oldest is evicted
//! to admit a new connection. After the handshake, each node has a few slots of its own, which its
//! newest connections keep.

use std::collections::{HashMap, VecDeque};

use placement::NodeId;
use tokio::task::{AbortHandle, Id};

/// The most connections that have not completed the handshake. A node completes it within
/// milliseconds.
const PENDING_MAX: usize = 256;
/// The most connections from one node: three, plus the connections that they replace.
const PER_NODE_MAX: usize = 8;
/// The most established connections from all nodes together.
const ESTABLISHED_MAX: usize = 2048;
/// Evicted connections that are still open. An aborted task keeps its socket until the runtime
/// drops the task.
const CLOSING_MAX: usize = 16;

/// The open connections, oldest first.
#[derive(Debug)]
pub struct Slots {
    pending_max: usize,
    pending: VecDeque<AbortHandle>,
    by_node: HashMap<NodeId, VecDeque<AbortHandle>>,
    established: usize,
    closing: usize,
}

impl Slots {
    /// Pending connections get a small share of the process's file `descriptors`.
    pub fn new(descriptors: Option<u64>) -> Self {
        let share = descriptors.and_then(|limit| usize::try_from(limit / 16).ok());
        let pending_max = share.map_or(PENDING_MAX, |share| share.min(PENDING_MAX));
        let pending = VecDeque::new();
        let by_node = HashMap::new();
        Self { pending_max, pending, by_node, established: 0, closing: 0 }
    }

    /// Returns whether to accept another connection, or to wait until evicted connections have
    /// released their descriptors.
    pub fn can_accept(&self) -> bool {
        self.closing < CLOSING_MAX
    }

    /// Gives a new connection a pending slot.
    pub fn insert(&mut self, connection: AbortHandle) {
        if self.pending.len() >= self.pending_max
            && let Some(oldest) = self.pending.pop_front()
        {
            oldest.abort();
            self.closing += 1;
        }
        self.pending.push_back(connection);
    }

    /// Moves a connection that has completed the handshake to the slots of `node`. Returns whether
    /// there was a slot for it.
    pub fn established(&mut self, connection: Id, node: NodeId) -> bool {
        let position = self.pending.iter().position(|handle| handle.id() == connection);
        let Some(connection) = position.and_then(|position| self.pending.remove(position)) else {
            return true;
        };
        let others = self.by_node.entry(node).or_default();
        if others.len() >= PER_NODE_MAX
            && let Some(oldest) = others.pop_front()
        {
            oldest.abort();
            self.closing += 1;
            self.established -= 1;
        }
        if self.established >= ESTABLISHED_MAX {
            connection.abort();
            self.closing += 1;
            return false;
        }
        others.push_back(connection);
        self.established += 1;
        true
    }

    /// Releases the slot of a closed connection.
    pub fn remove(&mut self, connection: Id) {
        let open = self.pending.len() + self.established;
        self.pending.retain(|handle| handle.id() != connection);
        let established = &mut self.established;
        self.by_node.retain(|_, connections| {
            let before = connections.len();
            connections.retain(|other| other.id() != connection);
            *established -= before - connections.len();
            !connections.is_empty()
        });
        // Only an evicted connection has no slot.
        if self.pending.len() + self.established == open {
            self.closing -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::task::JoinSet;

    /// Spawns `count` tasks that stand in for connections, and run until they are aborted.
    fn connections(count: usize) -> (JoinSet<()>, Vec<AbortHandle>) {
        let mut set = JoinSet::new();
        let handles = (0..count).map(|_| set.spawn(std::future::pending())).collect();
        (set, handles)
    }

    async fn ended(set: &mut JoinSet<()>) -> usize {
        let mut ended = 0;
        while tokio::time::timeout(std::time::Duration::from_millis(50), set.join_next())
            .await
            .is_ok()
        {
            ended += 1;
        }
        ended
    }

    #[tokio::test]
    async fn a_thousand_idle_connections_do_not_keep_a_node_out() {
        let (mut set, handles) = connections(1000);
        let mut slots = Slots::new(None);
        let node = NodeId::from_u128(1);
        for (number, connection) in handles.into_iter().enumerate() {
            let id = connection.id();
            slots.insert(connection);
            if number % 500 == 250 {
                assert!(slots.established(id, node));
            }
        }
        assert_eq!(ended(&mut set).await, 1000 - PENDING_MAX - 2);
        assert_eq!(slots.by_node[&node].len(), 2);
    }

    #[tokio::test]
    async fn accepting_waits_until_evicted_connections_have_closed() {
        let (_set, handles) = connections(PENDING_MAX + CLOSING_MAX);
        let ids: Vec<Id> = handles.iter().map(AbortHandle::id).collect();
        let mut slots = Slots::new(None);
        for connection in handles {
            assert!(slots.can_accept());
            slots.insert(connection);
        }
        assert!(!slots.can_accept());
        slots.remove(ids[CLOSING_MAX]);
        assert!(!slots.can_accept(), "that connection was not evicted");
        slots.remove(ids[0]);
        assert!(slots.can_accept());
    }

    #[tokio::test]
    async fn a_node_has_a_few_connections_and_the_newest_stay() {
        let (mut set, handles) = connections(PER_NODE_MAX + 3);
        let mut slots = Slots::new(None);
        let ids: Vec<Id> = handles.iter().map(AbortHandle::id).collect();
        for connection in handles {
            let id = connection.id();
            slots.insert(connection);
            assert!(slots.established(id, NodeId::from_u128(1)));
        }
        assert_eq!(ended(&mut set).await, 3);
        slots.remove(ids[PER_NODE_MAX]);
        assert_eq!((slots.established, slots.by_node.len()), (PER_NODE_MAX - 1, 1));
    }
}
