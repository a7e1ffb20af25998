//! What a simulated process knows about the others, for [`kvcore::routing`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use kvcore::cluster::ClusterState;
use kvcore::routing::candidates::AVOIDED_FOR;
use kvcore::routing::reads::{ReadResult, Reader};
use kvcore::routing::shared::{Calls, SharedCalls};
use kvcore::routing::{Network, RequestOptions};
use kvcore::transaction::runtime::Runtime;
use kvcore::transaction::serve::rounds::WaitingRead;
use kvcore::transaction::serve::{self, Store};
use kvcore::{GroupId, LogIndex};
use parking_lot::Mutex;
use placement::{NodeId, PartitionId};
use tokio::sync::mpsc::UnboundedSender;

use super::cluster::Error;
use super::router::{Call, Served};
use super::tasks::Task;

/// The router's state in one process.
#[derive(Default)]
pub(crate) struct Routes {
    /// The leaders that the local replicas follow.
    pub followed: Mutex<BTreeMap<GroupId, Option<NodeId>>>,
    hints: Mutex<BTreeMap<GroupId, Option<NodeId>>>,
    unresponsive_since: Mutex<BTreeMap<NodeId, Instant>>,
    /// Each read that waits for a partition's leader holds a clone.
    waiting: Mutex<BTreeMap<PartitionId, Arc<()>>>,
    reads: Shared<Bytes, ReadResult<Error>>,
    indexes: Shared<(PartitionId, NodeId), Option<LogIndex>>,
    /// The queue of the task that runs the rounds, while there is one.
    pub(super) rounds: Mutex<Option<UnboundedSender<WaitingRead>>>,
}

struct Shared<K, V>(Mutex<Calls<K, V>>);

impl<K, V> Default for Shared<K, V> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Send, V: Send> SharedCalls<K, V> for Shared<K, V> {
    fn with<T>(&self, access: impl FnOnce(&mut Calls<K, V>) -> T) -> T {
        access(&mut self.0.lock())
    }
}

impl Network for Task {
    type View = ClusterState;

    fn view(&self) -> Option<Arc<ClusterState>> {
        self.frame(|frame| frame.view.clone())
    }

    fn known_leader(&self, group: GroupId) -> Option<NodeId> {
        let followed = self.routes.followed.lock().get(&group).copied();
        followed.or_else(|| self.routes.hints.lock().get(&group).copied()).flatten()
    }

    fn note_leader(&self, group: GroupId, leader: Option<NodeId>) {
        self.routes.hints.lock().insert(group, leader);
    }

    fn is_fit(&self, _: NodeId) -> bool {
        true
    }

    fn is_unresponsive(&self, node: NodeId) -> bool {
        let since = self.routes.unresponsive_since.lock().get(&node).copied();
        since.is_some_and(|since| self.now() < since + AVOIDED_FOR)
    }

    fn set_unresponsive(&self, node: NodeId, is_unresponsive: bool) {
        let mut since = self.routes.unresponsive_since.lock();
        match is_unresponsive {
            true => since.insert(node, self.now()),
            false => since.remove(&node),
        };
    }

    fn note_reachable(&self, _: PartitionId, _: bool) {}

    fn is_unavailable(&self, _: PartitionId) -> bool {
        false
    }

    async fn admit_in_outage(
        &self,
        _: PartitionId,
        _: usize,
        _: Instant,
    ) -> Result<Option<()>, Error> {
        Ok(Some(()))
    }

    fn note_served(&self, _: NodeId, is_misrouted: bool) {
        if is_misrouted {
            self.update(|world| world.counters.requests_misrouted += 1);
        }
    }
}

impl Reader for Task {
    type Waiting = Arc<()>;

    /// The few simulated clients stand for many.
    fn begin_waiting(&self, partition: PartitionId) -> Option<(Arc<()>, bool)> {
        self.gate(partition).ok()?;
        let seems_busy = self.frame(|frame| frame.rng.chance(500));

        let mut waiting = self.routes.waiting.lock();
        let waiting = waiting.entry(partition).or_default();
        let is_busy = Arc::strong_count(waiting) > 1;
        Some((Arc::clone(waiting), is_busy || seems_busy))
    }

    fn remote_leader(&self, partition: PartitionId) -> Option<NodeId> {
        let leader = *self.routes.followed.lock().get(&GroupId::of_partition(partition))?;
        leader.filter(|leader| *leader != self.node_id)
    }

    fn is_sick(&self) -> bool {
        false
    }

    fn applied(&self, partition: PartitionId) -> Option<LogIndex> {
        Some(self.gate(partition).ok()?.applied())
    }

    async fn read_index(
        &self,
        leader: NodeId,
        partition: PartitionId,
        deadline: Instant,
    ) -> Option<LogIndex> {
        match self.call(leader, partition, Call::ReadIndex, deadline).await {
            Ok(Ok(Served::ReadIndex(index))) => Some(index),
            Ok(_) | Err(_) => None,
        }
    }

    async fn read_replica(
        &self,
        partition: PartitionId,
        key: &Bytes,
        index: LogIndex,
    ) -> Option<Option<Bytes>> {
        let record = serve::read_as_follower(self, partition, key, index).await?;
        self.update(|world| world.counters.follower_reads += 1);
        Some(record)
    }

    async fn read_on_leader(
        &self,
        partition: PartitionId,
        key: &Bytes,
        deadline: Instant,
    ) -> ReadResult<Error> {
        let options = RequestOptions { direct: false, deadline };
        match self.route_with(partition, Call::Get(key.clone()), options).await? {
            (Served::Get(record), node) => Ok((record, node)),
            (other, _) => unreachable!("a get has returned {other:?}"),
        }
    }

    fn shared_reads(&self) -> &impl SharedCalls<Bytes, ReadResult<Error>> {
        &self.routes.reads
    }

    fn shared_indexes(&self) -> &impl SharedCalls<(PartitionId, NodeId), Option<LogIndex>> {
        &self.routes.indexes
    }
}
