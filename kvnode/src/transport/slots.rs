//! Connection limits for the peer port.
//!
//! Connections that have not completed the handshake share a few slots, and the oldest is evicted to admit a new connection. After the handshake, each node has a few slots of its own, which its newest connections keep.

use std::collections::{HashMap, VecDeque};

use placement::NodeId;
use tokio::task::{AbortHandle, Id};

/// The most connections that have not completed the handshake. A node completes it within milliseconds.
const STRANGERS_MAX: usize = 256;
/// The most connections from one node: three, plus the connections that they replace.
const PER_NODE_MAX: usize = 8;
/// The most established connections from all nodes together.
const GREETED_MAX: usize = 2048;
/// Evicted connections that are still open. An aborted task keeps its socket until the runtime drops the task.
const CLOSING_MAX: usize = 16;

/// The open connections, oldest first.
#[derive(Debug)]
pub struct Slots {
    strangers_max: usize,
    strangers: VecDeque<AbortHandle>,
    by_node: HashMap<NodeId, VecDeque<AbortHandle>>,
    greeted: usize,
    closing: usize,
}

impl Slots {
    /// Pending connections get a small share of the process's file `descriptors`.
    pub fn new(descriptors: Option<u64>) -> Self {
        let share = descriptors.and_then(|limit| usize::try_from(limit / 16).ok());
        let strangers_max = share.map_or(STRANGERS_MAX, |share| share.min(STRANGERS_MAX));
        let (strangers, by_node) = (VecDeque::new(), HashMap::new());
        Self { strangers_max, strangers, by_node, greeted: 0, closing: 0 }
    }

    /// Returns whether to accept another connection, or to wait until evicted connections have released their descriptors.
    pub fn can_accept(&self) -> bool {
        self.closing < CLOSING_MAX
    }

    /// Gives a new connection a pending slot.
    pub fn enter(&mut self, connection: AbortHandle) {
        if self.strangers.len() >= self.strangers_max
            && let Some(oldest) = self.strangers.pop_front()
        {
            oldest.abort();
            self.closing += 1;
        }
        self.strangers.push_back(connection);
    }

    /// Moves a connection that has completed the handshake to the slots of `node`. Returns whether there was a slot for it.
    pub fn greeted(&mut self, connection: Id, node: NodeId) -> bool {
        let place = self.strangers.iter().position(|stranger| stranger.id() == connection);
        let Some(connection) = place.and_then(|place| self.strangers.remove(place)) else {
            return true;
        };
        let others = self.by_node.entry(node).or_default();
        if others.len() >= PER_NODE_MAX
            && let Some(oldest) = others.pop_front()
        {
            oldest.abort();
            self.closing += 1;
            self.greeted -= 1;
        }
        if self.greeted >= GREETED_MAX {
            connection.abort();
            self.closing += 1;
            return false;
        }
        others.push_back(connection);
        self.greeted += 1;
        true
    }

    /// Releases the slot of a closed connection.
    pub fn left(&mut self, connection: Id) {
        let open = self.strangers.len() + self.greeted;
        self.strangers.retain(|stranger| stranger.id() != connection);
        let greeted = &mut self.greeted;
        self.by_node.retain(|_, connections| {
            let before = connections.len();
            connections.retain(|other| other.id() != connection);
            *greeted -= before - connections.len();
            !connections.is_empty()
        });
        // Only an evicted connection has no slot.
        if self.strangers.len() + self.greeted == open {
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
    async fn a_thousand_silent_strangers_do_not_keep_a_node_out() {
        let (mut set, handles) = connections(1000);
        let mut places = Slots::new(None);
        let node = NodeId::from_u128(1);
        for (number, connection) in handles.into_iter().enumerate() {
            let id = connection.id();
            places.enter(connection);
            if number % 500 == 250 {
                assert!(places.greeted(id, node));
            }
        }
        assert_eq!(ended(&mut set).await, 1000 - STRANGERS_MAX - 2);
        assert_eq!(places.by_node[&node].len(), 2);
    }

    #[tokio::test]
    async fn accepting_waits_until_evicted_connections_have_closed() {
        let (_set, handles) = connections(STRANGERS_MAX + CLOSING_MAX);
        let ids: Vec<Id> = handles.iter().map(AbortHandle::id).collect();
        let mut slots = Slots::new(None);
        for connection in handles {
            assert!(slots.can_accept());
            slots.enter(connection);
        }
        assert!(!slots.can_accept());
        slots.left(ids[CLOSING_MAX]);
        assert!(!slots.can_accept(), "that connection was not evicted");
        slots.left(ids[0]);
        assert!(slots.can_accept());
    }

    #[tokio::test]
    async fn a_node_has_a_few_connections_and_the_newest_stay() {
        let (mut set, handles) = connections(PER_NODE_MAX + 3);
        let mut places = Slots::new(None);
        let ids: Vec<Id> = handles.iter().map(AbortHandle::id).collect();
        for connection in handles {
            let id = connection.id();
            places.enter(connection);
            assert!(places.greeted(id, NodeId::from_u128(1)));
        }
        assert_eq!(ended(&mut set).await, 3);
        places.left(ids[PER_NODE_MAX]);
        assert_eq!((places.greeted, places.by_node.len()), (PER_NODE_MAX - 1, 1));
    }
}
