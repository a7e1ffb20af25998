//! Confirms a node's leaderships for its waiting reads, in rounds that bypass the core threads.
//!
//! A round takes the reads that have arrived before it starts, and sends one request to each node that it
//! needs, whatever the number of partitions. A response counts only for the reads of its own round. A read
//! that its round does not confirm falls back to the core's ReadIndex round.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures_channel::oneshot;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, Stream, StreamExt};
use placement::{NodeId, PartitionId};

use crate::quorum::{Followers, LeaderConfirmation, Quorum};
use crate::transaction::runtime::{Runtime, timeout_at};

/// The most reads in one round. It bounds the size of a request and its response.
pub const ROUND_READS_MAX: usize = 4096;
/// A round ends after this time. Scaled with the election timeout.
pub const ROUND_TIMEOUT: Duration = Duration::from_millis(250);
/// After this time, a round asks all voters, and the next round may start. A wrong guess costs only
/// requests: on a slower network, every round asks all voters from the start.
const HEDGE_DELAY: Duration = Duration::from_millis(2);
/// A round asks all voters this often, to find the fastest.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// A node's response: for each requested partition, whom its replica follows.
pub type Confirmations = Vec<Option<LeaderConfirmation>>;

/// The network between a leader's node and its followers' nodes.
pub trait Voters: Runtime {
    /// Samples [`ReadGate::confirmation`](crate::read_gate::ReadGate::confirmation) on another node, after
    /// this call has begun. Returns `None` if there is no response by the deadline.
    fn request_confirmations(
        &self,
        from: NodeId,
        partitions: Vec<PartitionId>,
        deadline: Instant,
    ) -> impl Future<Output = Option<Confirmations>> + Send;
}

/// A read that waits for a majority.
#[derive(Debug)]
pub struct WaitingRead {
    partition: PartitionId,
    quorum: Arc<Quorum>,
    asked: Followers,
    confirmed: Followers,
    reply: oneshot::Sender<()>,
}

impl WaitingRead {
    /// Also returns a channel that receives a message once a majority has confirmed the leader. It closes
    /// if the round ends without one.
    pub(crate) fn new(
        partition: PartitionId,
        quorum: Arc<Quorum>,
    ) -> (Self, oneshot::Receiver<()>) {
        let (reply, receiver) = oneshot::channel();
        let none = Followers::default();
        (Self { partition, quorum, asked: none, confirmed: none, reply }, receiver)
    }
}

/// Runs one round for each batch of reads, until the stream ends.
pub async fn run(node: &impl Voters, batches: impl Stream<Item = Vec<WaitingRead>>) {
    let mut batches = pin!(batches);
    let mut late_rounds = FuturesUnordered::new();
    // The nodes that the last round that asked them did not hear from in time.
    let mut slow = BTreeSet::new();
    let mut next_probe = None;

    while let Some(reads) = alongside(&mut late_rounds, batches.next()).await {
        let now = node.now();
        let mut round = Round::new(node, reads, now + node.scaled(ROUND_TIMEOUT));
        if next_probe.is_some_and(|at| now < at) {
            round.ask(|quorum| quorum.fewest(|follower| !slow.contains(&follower)));
        } else {
            next_probe = Some(now + PROBE_INTERVAL);
            round.ask(Quorum::all);
        }

        let early = timeout_at(node, now + HEDGE_DELAY, round.collect());
        let is_over = alongside(&mut late_rounds, early).await.is_some();
        for (&follower, &has_responded) in &round.has_responded {
            match has_responded {
                true => slow.remove(&follower),
                false => slow.insert(follower),
            };
        }

        if !is_over {
            round.ask(Quorum::all);
            late_rounds.push(async move { round.collect().await });
        }
    }
    late_rounds.count().await;
}

/// Runs the background futures until `future` has completed.
async fn alongside<T>(
    background: &mut FuturesUnordered<impl Future<Output = ()>>,
    future: impl Future<Output = T>,
) -> T {
    let mut future = pin!(future);
    poll_fn(|context| {
        while background.poll_next_unpin(context) == Poll::Ready(Some(())) {}
        future.as_mut().poll(context)
    })
    .await
}

struct Round<'a, N> {
    node: &'a N,
    deadline: Instant,
    /// A confirmed read leaves its slot empty.
    reads: Vec<Option<WaitingRead>>,
    unconfirmed: usize,
    /// A `FuturesUnordered` would yield to the runtime in every round.
    calls: Vec<BoxFuture<'a, Response>>,
    /// The nodes that were asked.
    has_responded: BTreeMap<NodeId, bool>,
}

struct Response {
    from: NodeId,
    /// The reads that the request was for.
    slots: Vec<usize>,
    confirmations: Option<Confirmations>,
}

impl<'a, N: Voters> Round<'a, N> {
    fn new(node: &'a N, reads: Vec<WaitingRead>, deadline: Instant) -> Self {
        Self {
            node,
            deadline,
            unconfirmed: reads.len(),
            reads: reads.into_iter().map(Some).collect(),
            calls: Vec::new(),
            has_responded: BTreeMap::new(),
        }
    }

    /// Asks the chosen followers of each unconfirmed read, unless they were already asked.
    fn ask(&mut self, choose: impl Fn(&Quorum) -> Followers) {
        let mut requests: BTreeMap<NodeId, Vec<(usize, PartitionId)>> = BTreeMap::new();
        for (slot, read) in self.reads.iter_mut().enumerate() {
            let Some(read) = read else { continue };
            let chosen = choose(&read.quorum).without(read.asked);
            read.asked = read.asked.with(chosen);
            for member in read.quorum.members(chosen) {
                requests.entry(member.node).or_default().push((slot, read.partition));
            }
        }

        let Self { node, deadline, .. } = *self;
        for (from, reads) in requests {
            let (slots, partitions) = reads.into_iter().unzip();
            self.has_responded.insert(from, false);
            self.calls.push(Box::pin(async move {
                let confirmations = node.request_confirmations(from, partitions, deadline).await;
                Response { from, slots, confirmations }
            }));
        }
    }

    /// Waits until all reads are confirmed, or no response is outstanding. Cancel-safe.
    async fn collect(&mut self) {
        while self.unconfirmed > 0 && !self.calls.is_empty() {
            let response = poll_fn(|context| self.poll_calls(context)).await;
            let has_confirmed_all = self.count(response);
            if !has_confirmed_all {
                self.ask(Quorum::all);
            }
        }
    }

    /// Removes a call that has ended.
    fn poll_calls(&mut self, context: &mut Context<'_>) -> Poll<Response> {
        for index in 0..self.calls.len() {
            if let Poll::Ready(response) = self.calls[index].as_mut().poll(context) {
                drop(self.calls.remove(index));
                return Poll::Ready(response);
            }
        }
        Poll::Pending
    }

    /// Releases the reads whose majority a response completes. Returns whether it has confirmed every
    /// leader that still needed it.
    fn count(&mut self, Response { from, slots, confirmations }: Response) -> bool {
        let Some(confirmations) = confirmations.filter(|it| it.len() == slots.len()) else {
            return false;
        };
        self.has_responded.insert(from, true);

        let mut has_confirmed_all = true;
        for (slot, confirmation) in slots.into_iter().zip(confirmations) {
            let Some(read) = &mut self.reads[slot] else { continue };
            let follower = confirmation.map(|it| read.quorum.count(from, it)).unwrap_or_default();
            has_confirmed_all &= !follower.is_empty();
            read.confirmed = read.confirmed.with(follower);

            if let Some(read) = self.reads[slot].take_if(|it| it.quorum.is_reached(it.confirmed)) {
                self.unconfirmed -= 1;
                // The reader may have been cancelled.
                let _ = read.reply.send(());
            }
        }
        has_confirmed_all
    }
}

#[cfg(test)]
mod tests;
