//! Linearizable reads of what another node leads.
//!
//! A read that is alone goes to the leader. Those that come while another one of the same partition waits for it share
//! its work: a follower asks how far the leader is, once for all of them, and reads what it has itself as soon as it has
//! that. Elsewhere, reads of the same key share one request.

use std::time::{Duration, Instant};

use bytes::Bytes;
use kvcore::{GroupId, Level, LogIndex};
use placement::{NodeId, PartitionId};
use tokio::time::{sleep, timeout_at};

use super::request::Read;
use super::route::no_leader;
use super::{Consistency, RequestOptions, Router};
use crate::replica::store::Stored;
use crate::rpc::error::RequestError;
use crate::rpc::messages::{PeerAnswer, PeerRequest};

/// Time for the leader to say how far it is; later, it is asked for the value, and others after it.
const INDEX_TIMEOUT: Duration = Duration::from_millis(100);

/// A follower that is further behind leaves reads to the leader.
const BEHIND_MAX: Duration = Duration::from_millis(10);
/// Pause between two looks whether it has caught up.
const LOOK_EVERY: Duration = Duration::from_millis(1);

impl Router {
    /// Reads a key of a partition that this node does not lead.
    pub(super) async fn read_elsewhere(
        &self,
        partition: PartitionId,
        key: Bytes,
        options: RequestOptions,
    ) -> Result<(Stored, NodeId), RequestError> {
        // Whoever sent a shared request may have more time than this caller.
        let read = timeout_at(options.deadline.into(), self.read_together(partition, key, options));
        read.await.unwrap_or_else(|_elapsed| Err(no_leader(GroupId::of_partition(partition))))
    }

    async fn read_together(
        &self,
        partition: PartitionId,
        key: Bytes,
        options: RequestOptions,
    ) -> Result<(Stored, NodeId), RequestError> {
        let replica = self.store.replica(partition);
        let waiting = replica.as_ref().map(|replica| replica.wait_for_leader());
        let is_busy = waiting.as_ref().is_some_and(|waiting| waiting.is_joined());
        if is_busy && let Some(record) = self.read_as_follower(partition, &key, options).await {
            return Ok((Stored { record, staleness_ms: None }, self.node.id()));
        }
        let (group, consistency) = (GroupId::of_partition(partition), Consistency::Linearizable);
        let request = Read { partition, key: key.clone(), consistency };
        // Boxed, since it is large and passed on several times.
        let alone = Box::pin(self.route(group, request.clone(), options));
        match self.reads.ask(&key, alone).await {
            // Or less.
            Err(RequestError::NoLeader { .. }) => self.route(group, request, options).await,
            answer => answer,
        }
    }

    /// Reads what this replica has once it has all that the leader had; none if the leader has to be asked.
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
        let leader = self.store.followed(partition)?;
        let index = match self.store.faults.follower_unasked() {
            true => LogIndex(0),
            false => {
                let give_up = Instant::now() + self.node.view().scaled(INDEX_TIMEOUT);
                let index = self.read_index(leader, partition, options.deadline.min(give_up));
                self.indexes.ask(&(partition, leader), index).await?
            }
        };
        let give_up = Instant::now() + BEHIND_MAX;
        while self.store.replica(partition)?.gate.applied() < index {
            if Instant::now() >= give_up {
                return None;
            }
            sleep(LOOK_EVERY).await;
        }
        let record = self.store.read_as_follower(partition, key, index).await?;
        // Only what it heard from this leader is the same history.
        (self.store.followed(partition) == Some(leader)).then_some(record)
    }

    /// Asks the leader how far it is.
    pub(super) async fn read_index(
        &self,
        leader: NodeId,
        partition: PartitionId,
        deadline: Instant,
    ) -> Option<LogIndex> {
        match self.peers.call(leader, PeerRequest::ReadIndex { partition }, deadline).await {
            Ok(PeerAnswer::ReadIndex(index)) => Some(index),
            Ok(_) | Err(_) => None,
        }
    }
}
