//! Linearizable reads of partitions that another node leads.
//!
//! A lone read is forwarded to the leader. Reads that arrive while another read of the same
//! partition is waiting use a follower read instead: the follower requests one read index for all
//! of them, waits until it has applied that index, and reads locally. If that is not possible, as
//! on a node without a replica, reads of the same key share one forwarded request.

use std::time::{Duration, Instant};

use bytes::Bytes;
use placement::{NodeId, PartitionId};

use super::Network;
use super::shared::{self, SharedCalls};
use crate::boxing::pin_in_place;
use crate::ids::LogIndex;
use crate::transaction::StepError;
use crate::transaction::driver::CallError;
use crate::transaction::runtime::timeout_at;

/// Timeout for a read index. After it, the read is routed as usual: to the leader, then to other
/// nodes. Scaled with the election timeout.
const INDEX_TIMEOUT: Duration = Duration::from_millis(100);

/// The longest that a follower waits to apply the read index before it forwards the read.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(10);
/// Interval for checking whether the follower has caught up.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A key's encoded record, and the node that has read it.
pub type ReadResult<E> = Result<(Option<Bytes>, NodeId), E>;

/// The parts of a node that a read uses.
pub trait Reader: Network<Error: Clone> {
    /// Counts a read as waiting for its leader until it is dropped.
    type Waiting: Send;

    /// Returns `None` without a local replica. Otherwise also returns whether other reads are waiting.
    fn begin_waiting(&self, partition: PartitionId) -> Option<(Self::Waiting, bool)>;

    /// Returns the leader that the local replica follows, unless that is this node.
    fn remote_leader(&self, partition: PartitionId) -> Option<NodeId>;

    /// Returns whether this node should leave reads to others.
    fn is_sick(&self) -> bool;

    /// Returns the applied index of the local replica.
    fn applied(&self, partition: PartitionId) -> Option<LogIndex>;

    /// [Begins a read](crate::transaction::serve::begin_read) on the leader, and returns its index.
    fn read_index(
        &self,
        leader: NodeId,
        partition: PartitionId,
        deadline: Instant,
    ) -> impl Future<Output = Option<LogIndex>> + Send;

    /// Calls [`serve::read_as_follower`](crate::transaction::serve::read_as_follower).
    fn read_replica(
        &self,
        partition: PartitionId,
        key: &Bytes,
        index: LogIndex,
    ) -> impl Future<Output = Option<Option<Bytes>>> + Send;

    /// [Routes](super::route) a read to the leader.
    fn read_on_leader(
        &self,
        partition: PartitionId,
        key: &Bytes,
        deadline: Instant,
    ) -> impl Future<Output = ReadResult<Self::Error>> + Send;

    fn shared_reads(&self) -> &impl SharedCalls<Bytes, ReadResult<Self::Error>>;

    fn shared_indexes(&self) -> &impl SharedCalls<(PartitionId, NodeId), Option<LogIndex>>;
}

/// Performs a linearizable read that this node has not confirmed as the leader.
pub async fn read<R: Reader>(
    reader: &R,
    partition: PartitionId,
    key: &Bytes,
    deadline: Instant,
) -> ReadResult<R::Error> {
    let waiting = reader.begin_waiting(partition);
    if let Some((_, false)) = waiting {
        return reader.read_on_leader(partition, key, deadline).await;
    }

    let has_replica = waiting.is_some();
    // Boxed to keep the future of a lone read small.
    let shared = pin_in_place(|| read_shared(reader, partition, key, has_replica, deadline));
    // The sender of a shared request may have a later deadline than this caller.
    let read = timeout_at(reader, deadline, shared).await;
    read.unwrap_or_else(|| Err(R::Error::new(partition, StepError::Unavailable)))
}

async fn read_shared<R: Reader>(
    reader: &R,
    partition: PartitionId,
    key: &Bytes,
    has_replica: bool,
    deadline: Instant,
) -> ReadResult<R::Error> {
    if has_replica && let Some(record) = read_as_follower(reader, partition, key, deadline).await {
        return Ok((record, reader.node()));
    }

    // Boxed, because the future is large and is moved several times.
    let routed = || pin_in_place(|| reader.read_on_leader(partition, key, deadline));
    let response = shared::call(reader, reader.shared_reads(), key, routed()).await;
    match response.as_ref().map_err(CallError::kind) {
        // The sender of the shared request may have had an earlier deadline, so retry with this caller's.
        Err(StepError::Unavailable | StepError::Locked { .. }) => routed().await,
        Ok(_) | Err(StepError::Rejected | StepError::Unknown) => response,
    }
}

/// Reads from the local replica once it has applied the leader's read index. Returns `None` if the read
/// must go to the leader.
pub async fn read_as_follower<R: Reader>(
    reader: &R,
    partition: PartitionId,
    key: &Bytes,
    deadline: Instant,
) -> Option<Option<Bytes>> {
    let leader = reader.remote_leader(partition).filter(|_| !reader.is_sick())?;
    let index = match reader.faults().follower_unasked() {
        true => LogIndex(0),
        false => {
            let step_deadline = reader.now() + reader.scaled(INDEX_TIMEOUT);
            let index = reader.read_index(leader, partition, deadline.min(step_deadline));
            shared::call(reader, reader.shared_indexes(), &(partition, leader), index).await?
        }
    };

    let step_deadline = reader.now() + CATCH_UP_TIMEOUT;
    while reader.applied(partition)? < index {
        if reader.now() >= step_deadline {
            return None;
        }
        reader.sleep_until(reader.now() + POLL_INTERVAL).await;
    }

    let record = reader.read_replica(partition, key, index).await?;
    // The read index is valid only for this leader's log, so check that the replica still follows it.
    (reader.remote_leader(partition) == Some(leader)).then_some(record)
}
