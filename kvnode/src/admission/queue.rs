//! The requests that wait in one lane. Each client has a queue of its own, and the clients take turns.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use super::{Client, Cost, Ticket};

#[derive(Debug, Default)]
pub(super) struct Queue {
    /// No client's queue is empty.
    by_client: BTreeMap<Client, VecDeque<Waiter>>,
    last_served: Client,
}

#[derive(Debug)]
pub(super) struct Waiter {
    pub cost: Cost,
    pub timeout: Duration,
    pub arrived: Instant,
    pub reply: oneshot::Sender<Ticket>,
}

impl Queue {
    pub fn is_empty(&self) -> bool {
        self.by_client.is_empty()
    }

    pub fn len(&self) -> usize {
        self.by_client.values().map(VecDeque::len).sum()
    }

    pub fn len_of(&self, client: Client) -> usize {
        self.by_client.get(&client).map_or(0, VecDeque::len)
    }

    pub fn push(&mut self, client: Client, waiter: Waiter) {
        self.by_client.entry(client).or_default().push_back(waiter);
    }

    /// Removes the cancelled requests at the front of each client's queue.
    pub fn remove_cancelled(&mut self) {
        self.by_client.retain(|_, waiters| {
            while waiters.pop_front_if(|waiter| waiter.reply.is_closed()).is_some() {}
            !waiters.is_empty()
        });
    }

    /// Returns each client's oldest waiter, starting with the client whose turn it is.
    pub fn in_turn(&self) -> impl Iterator<Item = (Client, &Waiter)> {
        let later = self.by_client.range((Excluded(self.last_served), Unbounded));
        let clients = later.chain(self.by_client.range(..=self.last_served));
        clients.filter_map(|(client, waiters)| Some((*client, waiters.front()?)))
    }

    /// Takes a client's oldest waiter that can finish in time, or else the one with the most time. The
    /// others are rejected as not applied, instead of ending with unknown outcomes.
    pub fn take(&mut self, client: Client, latency: Duration, now: Instant) -> Option<Waiter> {
        let waiters = self.by_client.get_mut(&client)?;
        let open = || waiters.iter().enumerate().filter(|(_, waiter)| !waiter.reply.is_closed());
        let chosen = open()
            .find(|(_, waiter)| waiter.can_finish(latency, now))
            .or_else(|| open().max_by_key(|(_, waiter)| waiter.time_left(now)));
        let waiter = waiters.remove(chosen.map_or(0, |(index, _)| index));

        if waiters.is_empty() {
            self.by_client.remove(&client);
        }
        self.last_served = client;
        waiter
    }
}

impl Waiter {
    pub fn time_left(&self, now: Instant) -> Duration {
        self.timeout.saturating_sub(now - self.arrived)
    }

    fn can_finish(&self, latency: Duration, now: Instant) -> bool {
        // Only a pipelined command stays for more than half of its timeout, which starts with its admission.
        let has_no_deadline = now - self.arrived > self.timeout / 3 * 2;
        has_no_deadline || self.time_left(now) >= 2 * latency
    }
}
