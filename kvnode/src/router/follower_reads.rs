//! Connects the [reads of partitions that another node leads](kvcore::routing::reads) to the store and
//! the transport.

use std::time::Instant;

use bytes::Bytes;
use kvcore::LogIndex;
use kvcore::routing::reads::{ReadResult, Reader};
use kvcore::routing::shared::SharedCalls;
use placement::{NodeId, PartitionId};

use super::{Consistency, RequestOptions, Router};
use crate::core_handle::groups::{LocalReplica, WaitingForLeader};
use crate::rpc::error::RequestError;
use crate::rpc::messages::{PeerRequest, PeerResponse};

impl Reader for Router {
    type Waiting = WaitingForLeader;

    fn begin_waiting(&self, partition: PartitionId) -> Option<(WaitingForLeader, bool)> {
        let waiting = self.store.with_replica(partition, LocalReplica::wait_for_leader)?;
        let has_others = waiting.has_other_waiters();
        Some((waiting, has_others))
    }

    fn remote_leader(&self, partition: PartitionId) -> Option<NodeId> {
        self.store.remote_leader(partition)
    }

    fn is_sick(&self) -> bool {
        self.store.is_sick()
    }

    fn applied(&self, partition: PartitionId) -> Option<LogIndex> {
        self.store.with_replica(partition, |replica| replica.gate.applied())
    }

    async fn read_index(
        &self,
        leader: NodeId,
        partition: PartitionId,
        deadline: Instant,
    ) -> Option<LogIndex> {
        let request =
            self.with_confirmations(PeerRequest::ReadIndex { partition, confirmation: None });
        match self.peers.call(leader, request, deadline).await {
            Ok(PeerResponse::ReadIndex(index)) => Some(index),
            Ok(_) | Err(_) => None,
        }
    }

    fn read_replica(
        &self,
        partition: PartitionId,
        key: &Bytes,
        index: LogIndex,
    ) -> impl Future<Output = Option<Option<Bytes>>> + Send {
        self.store.read_as_follower(partition, key, index)
    }

    async fn read_on_leader(
        &self,
        partition: PartitionId,
        key: &Bytes,
        deadline: Instant,
    ) -> ReadResult<RequestError> {
        let options = RequestOptions { direct: false, deadline };
        let routed =
            self.route_key((partition, None), key.clone(), Consistency::Linearizable, options);
        let (response, node) = routed.await?;
        Ok((response.record, node))
    }

    fn shared_reads(&self) -> &impl SharedCalls<Bytes, ReadResult<RequestError>> {
        &self.reads
    }

    fn shared_indexes(&self) -> &impl SharedCalls<(PartitionId, NodeId), Option<LogIndex>> {
        &self.indexes
    }
}
