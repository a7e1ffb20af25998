//! Connects the [rounds that confirm leaders](kvcore::transaction::serve::rounds) to the transport, and adds this
//! node's confirmation to the reads that it forwards.

use std::sync::Arc;
use std::time::Instant;

use futures_util::stream;
use kvcore::Level;
use kvcore::transaction::runtime::Runtime;
use kvcore::transaction::serve::rounds::{
    self, Confirmations, ROUND_READS_MAX, Voters, WaitingRead,
};
use placement::{NodeId, PartitionId};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::task::yield_now;

use super::Router;
use crate::legacy;
use crate::rpc::messages::{PeerRequest, PeerResponse};
use crate::runtime::timer;

impl Router {
    /// Confirms the leaders of the local replicas' reads. Runs until the node stops.
    ///
    /// The queue needs no limit of its own: each item belongs to an admitted request, and a round takes
    /// items at least every few milliseconds.
    pub(crate) async fn run_rounds(self: Arc<Self>, queue: UnboundedReceiver<WaitingRead>) {
        let batches = stream::unfold(queue, async |mut queue| {
            let mut reads = vec![queue.recv().await?];

            // Other tasks that are ready go first, to share the round.
            yield_now().await;
            let queued = std::iter::from_fn(|| queue.try_recv().ok());
            reads.extend(queued.take(ROUND_READS_MAX - 1));
            Some((reads, queue))
        });

        timer::share(rounds::run(&*self, batches)).await;
    }

    /// Adds this node's confirmations to a read that is about to be sent. Call it for each attempt, after
    /// every read that shares the attempt has arrived. At feature level 18, translates the read instead.
    pub(super) fn with_confirmations(&self, mut request: PeerRequest) -> PeerRequest {
        request = match request {
            PeerRequest::ReadSnapshots(read) if self.level() < Level::LIST_READS => {
                return legacy::reads::to_level_18(read);
            }
            other => other,
        };

        request.confirm_leaders(|partition| {
            let confirmation = self.store.groups.load().confirmation(partition);
            confirmation.filter(|_| self.level() >= Level::CONFIRMED_READS)
        });
        request
    }
}

impl Voters for Router {
    async fn request_confirmations(
        &self,
        from: NodeId,
        partitions: Vec<PartitionId>,
        deadline: Instant,
    ) -> Option<Confirmations> {
        match self.peers.call(from, PeerRequest::ConfirmLeaders { partitions }, deadline).await {
            Ok(PeerResponse::LeadersConfirmed(confirmations)) => Some(confirmations),
            Ok(_) | Err(_) => None,
        }
    }
}
