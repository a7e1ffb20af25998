//! Runs the [rounds that confirm leaders](kvcore::transaction::serve::rounds) in a simulated process.

use std::time::Instant;

use futures_util::stream;
use kvcore::quorum::LeaderConfirmation;
use kvcore::transaction::runtime::{Runtime, timeout_at};
use kvcore::transaction::serve::rounds::{self, Confirmations, Voters, WaitingRead};
use kvcore::{GroupId, Level};
use placement::{NodeId, PartitionId};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::router::{Call, Served};
use super::tasks::Task;
use crate::simulation::profile::MILLIS;

/// The task ends after this time without a read, because a run ends only when no task is left.
const IDLE_TIMEOUT: u64 = 200 * MILLIS;

impl Task {
    /// Returns whom the local replica follows.
    pub(super) fn confirmation(&self, partition: PartitionId) -> Option<LeaderConfirmation> {
        let group = GroupId::of_partition(partition);
        let confirmation =
            self.frame(|frame| frame.gates.iter().find(|(it, _)| *it == group)?.1.confirmation());
        confirmation.filter(|_| self.level() >= Level::CONFIRMED_READS)
    }

    pub(super) fn queue_read(&self, read: WaitingRead) {
        let start = || {
            let (sender, queue) = unbounded_channel();
            let node = self.node;
            self.update(move |world| world.spawn(node, async |task| task.run_rounds(queue).await));
            sender
        };
        let queued = self.routes.rounds.lock().get_or_insert_with(start).send(read);
        queued.expect("the task removes its queue before it ends");
    }

    async fn run_rounds(&self, queue: UnboundedReceiver<WaitingRead>) {
        let batches = stream::unfold(queue, async |mut queue| {
            let Some(Some(first)) = timeout_at(self, self.after(IDLE_TIMEOUT), queue.recv()).await
            else {
                *self.routes.rounds.lock() = None;
                return None;
            };

            let mut reads = vec![first];
            reads.extend(std::iter::from_fn(|| queue.try_recv().ok()));
            Some((reads, queue))
        });

        rounds::run(self, batches).await;
    }
}

impl Voters for Task {
    async fn request_confirmations(
        &self,
        from: NodeId,
        partitions: Vec<PartitionId>,
        deadline: Instant,
    ) -> Option<Confirmations> {
        self.update(|world| world.counters.confirmation_requests += 1);
        match self.call(from, partitions[0], Call::ConfirmLeaders(partitions), deadline).await {
            Ok(Ok(Served::ConfirmLeaders(confirmations))) => Some(confirmations),
            Ok(_) | Err(_) => None,
        }
    }
}
