//! Routes the requests of watches to the nodes that have the events.

use std::time::Instant;

use kvcore::GroupId;
use placement::{NodeId, PartitionId};

use super::request::Request;
use super::{RequestOptions, Router};
use crate::replica::store::LocalStore;
use crate::rpc::error::RequestError;
use crate::rpc::events::{EventCursor, EventsFound, Kept, ON_THE_WAY};
use crate::rpc::messages::{PeerAnswer, PeerRefusal, PeerRequest};

/// A request to have a partition's events kept.
#[derive(Clone, Copy, Debug)]
struct Keep {
    partition: PartitionId,
}

impl Request for Keep {
    type Answer = Kept;
    /// Done twice, it is the same.
    const IS_READ: bool = true;

    async fn execute(self, store: &LocalStore, deadline: Instant) -> Result<Kept, PeerRefusal> {
        store.keep_events(self.partition, deadline).await
    }

    fn to_peer(self) -> PeerRequest {
        PeerRequest::KeepEvents { partition: self.partition }
    }

    fn answer(answer: PeerAnswer) -> Result<Kept, PeerRefusal> {
        match answer {
            PeerAnswer::Written(outcome) => Kept::of(outcome).ok_or(PeerRefusal::OutcomeUnknown),
            PeerAnswer::Kept(kept) => Ok(kept),
            other => Err(other.into_refusal()),
        }
    }
}

impl Router {
    /// Has a partition keep its events.
    pub(crate) async fn keep_events(
        &self,
        partition: PartitionId,
        deadline: Instant,
    ) -> Result<Kept, RequestError> {
        let options = RequestOptions { direct: false, deadline };
        let (kept, _) =
            self.route(GroupId::of_partition(partition), Keep { partition }, options).await?;
        Ok(kept)
    }

    /// What a node has to tell; waits until there is something, or the deadline. If it does not answer, others have to
    /// be asked about all of it.
    pub(crate) async fn events(
        &self,
        node: NodeId,
        cursors: Vec<EventCursor>,
        deadline: Instant,
    ) -> EventsFound {
        if node == self.node.id() {
            return self.store.events(cursors, deadline).await;
        }
        let elsewhere = cursors.iter().map(|cursor| cursor.partition).collect();
        let give_up = deadline + ON_THE_WAY;
        match self.peers.call(node, PeerRequest::Events { cursors }, give_up).await {
            Ok(PeerAnswer::Events(found)) => found,
            Ok(PeerAnswer::AnchoredEvents(found, anchors)) => EventsFound { anchors, ..found },
            Ok(_) | Err(_) => EventsFound { elsewhere, ..EventsFound::default() },
        }
    }

    /// The nodes that can tell a partition's events, this one first.
    pub(crate) fn tellers(&self, partition: PartitionId) -> Vec<NodeId> {
        let here = self.store.replica(partition).map(|_| self.node.id());
        let owners = self.view().map(|view| view.owners(partition).collect::<Vec<_>>());
        let owners = owners.into_iter().flatten().filter(|owner| Some(*owner) != here);
        here.into_iter().chain(owners).collect()
    }
}
