//! Linearizable reads of partitions that another node leads.
//!
//! A lone read is forwarded to the leader. Reads that arrive while another read of the same
//! partition is waiting use a follower read instead: the follower requests one read index for all
//! of them, waits until it has applied that index, and reads locally. If that is not possible, as
//! on a node without a replica, reads of the same key share one forwarded request.

use std::time::{Duration, Instant};

use bytes::Bytes;
use kvcore::{GroupId, Level, LogIndex};
use placement::{NodeId, PartitionId};
use tokio::time::{sleep, timeout_at};

use super::request::Read;
use super::route::no_leader;
use super::{Consistency, RequestOptions, Router};
use crate::admission;
use crate::replica::reads::ReadResponse;
use crate::rpc::error::RequestError;
use crate::rpc::messages::{PeerRequest, PeerResponse};

/// Timeout for a read index. After it, the read is routed as usual: to the leader, then to other
/// nodes. Scaled with the election timeout.
const INDEX_TIMEOUT: Duration = Duration::from_millis(100);

/// The longest that a follower waits to apply the read index before it forwards the read.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(10);
/// Interval for checking whether the follower has caught up.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

impl Router {
    /// Performs a linearizable read that the local fast path could not serve.
    pub(super) async fn read_slow(
        &self,
        partition: PartitionId,
        key: Bytes,
        options: RequestOptions,
    ) -> Result<(ReadResponse, NodeId), RequestError> {
        let _working = admission::working();
        // The sender of a shared request may have a later deadline than this caller.
        let read =
            timeout_at(options.deadline.into(), self.read_coalesced(partition, key, options));
        read.await.unwrap_or_else(|_elapsed| Err(no_leader(GroupId::of_partition(partition))))
    }

    async fn read_coalesced(
        &self,
        partition: PartitionId,
        key: Bytes,
        options: RequestOptions,
    ) -> Result<(ReadResponse, NodeId), RequestError> {
        let replica = self.store.replica(partition);
        let waiting = replica.as_ref().map(|replica| replica.wait_for_leader());
        let is_busy = waiting.as_ref().is_some_and(|waiting| waiting.has_other_waiters());
        if is_busy && let Some(record) = self.read_as_follower(partition, &key, options).await {
            return Ok((ReadResponse { record, staleness_ms: None }, self.node.id()));
        }
        let group = GroupId::of_partition(partition);
        let consistency = Consistency::Linearizable;
        let request = Read { partition, key: key.clone(), consistency };
        // Boxed, because the future is large and is moved several times.
        let routed = Box::pin(self.route(group, request.clone(), options));
        match self.reads.call(&key, routed).await {
            // The sender of the shared request may have had an earlier deadline, so retry with this
            // caller's.
            Err(RequestError::NoLeader { .. } | RequestError::Locked { .. }) => {
                self.route(group, request, options).await
            }
            response => response,
        }
    }

    /// Reads from the local replica once it has applied the leader's read index. Returns `None` if
    /// the read must go to the leader.
    async fn read_as_follower(
        &self,
        partition: PartitionId,
        key: &Bytes,
        options: RequestOptions,
    ) -> Option<Option<Bytes>> {
        if self
            .node
            .view()
            .with(|view| view.is_none_or(|view| view.state.level < Level::FOLLOWER_READS))
        {
            return None;
        }

        let leader = self.store.remote_leader(partition).filter(|_| !self.store.is_sick())?;
        let index = match self.store.faults.follower_unasked() {
            true => LogIndex(0),
            false => {
                let step_deadline = Instant::now() + self.node.view().scaled(INDEX_TIMEOUT);
                let index = self.read_index(leader, partition, options.deadline.min(step_deadline));
                self.indexes.call(&(partition, leader), index).await?
            }
        };

        let step_deadline = Instant::now() + CATCH_UP_TIMEOUT;
        while self.store.replica(partition)?.gate.applied() < index {
            if Instant::now() >= step_deadline {
                return None;
            }
            sleep(POLL_INTERVAL).await;
        }

        let record = self.store.read_as_follower(partition, key, index).await?;
        // The read index is valid only for this leader's log, so check that the replica still
        // follows it.
        (self.store.remote_leader(partition) == Some(leader)).then_some(record)
    }

    /// Requests a read index from the leader.
    pub(super) async fn read_index(
        &self,
        leader: NodeId,
        partition: PartitionId,
        deadline: Instant,
    ) -> Option<LogIndex> {
        match self.peers.call(leader, PeerRequest::ReadIndex { partition }, deadline).await {
            Ok(PeerResponse::ReadIndex(index)) => Some(index),
            Ok(_) | Err(_) => None,
        }
    }
}
