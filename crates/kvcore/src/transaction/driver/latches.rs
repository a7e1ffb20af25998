//! Queues a node's transactions on the same keys before they take any locks.
//!
//! A transaction that waits for a hot key keeps its other keys locked. With latches, only one
//! transaction of each node does so, and the others wait here at no cost to other requests.
//!
//! A transaction gets all of its latches at the same time, so waits have no cycle. A waiter claims its
//! keys only once it is the oldest waiter for each of them. Until then, younger transactions pass it,
//! so the queue for a hot key does not block the other keys of its waiters. Every waiter eventually
//! becomes the oldest, and therefore none starves.

use std::collections::{BTreeSet, HashMap};

use futures_channel::oneshot;

/// Numbers the transactions in their order of arrival.
type Ticket = u64;

/// A latch for each key hash.
#[derive(Debug, Default)]
pub(super) struct Latches {
    queues: HashMap<u64, Queue>,
    waiters: HashMap<Ticket, Waiter>,
    last_ticket: Ticket,
}

/// A transaction's latches, or its positions in their queues.
#[must_use = "pass it to `Latches::release`"]
pub(super) struct Latch {
    ticket: Ticket,
    keys: Vec<u64>,
}

#[derive(Debug, Default)]
struct Queue {
    is_held: bool,
    waiters: BTreeSet<Ticket>,
}

#[derive(Debug)]
struct Waiter {
    keys: Vec<u64>,
    /// The number of keys that have an older waiter.
    keys_behind: usize,
    granted: oneshot::Sender<()>,
}

impl Latches {
    /// Takes the latches. If the transaction must wait, also returns the signal that ends its wait.
    pub fn acquire(&mut self, mut keys: Vec<u64>) -> (Latch, Option<oneshot::Receiver<()>>) {
        keys.sort_unstable();
        keys.dedup();

        self.last_ticket += 1;
        let ticket = self.last_ticket;

        if self.are_free_for(ticket, &keys) {
            self.hold(&keys);
            return (Latch { ticket, keys }, None);
        }

        let mut keys_behind = 0;
        for key in &keys {
            let queue = self.queues.entry(*key).or_default();
            keys_behind += usize::from(!queue.waiters.is_empty());
            queue.waiters.insert(ticket);
        }

        let (granted, signal) = oneshot::channel();
        self.waiters.insert(ticket, Waiter { keys: keys.clone(), keys_behind, granted });
        (Latch { ticket, keys }, Some(signal))
    }

    /// Releases the latches, or ends the wait for them.
    pub fn release(&mut self, Latch { ticket, keys }: Latch) {
        let was_holder = self.remove_waiter(ticket).is_none();

        let mut candidates = BTreeSet::new();
        for key in keys {
            let queue = self.queues.get_mut(&key).expect("the latch is in its queues");
            if was_holder {
                queue.is_held = false;
            }

            if queue.is_held {
                continue;
            }
            if queue.waiters.is_empty() {
                self.queues.remove(&key);
            } else {
                candidates.extend(&queue.waiters);
            }
        }

        for candidate in candidates {
            self.grant_if_free(candidate);
        }
    }

    fn grant_if_free(&mut self, ticket: Ticket) {
        if !self.are_free_for(ticket, &self.waiters[&ticket].keys) {
            return;
        }

        let waiter = self.remove_waiter(ticket).expect("the candidate is waiting");
        self.hold(&waiter.keys);
        // A transaction that has stopped waiting is about to release its latches.
        let _ = waiter.granted.send(());
    }

    /// Returns whether no other transaction holds or claims any of the keys.
    fn are_free_for(&self, ticket: Ticket, keys: &[u64]) -> bool {
        let has_claim =
            |oldest: &Ticket| *oldest != ticket && self.waiters[oldest].keys_behind == 0;

        let mut queues = keys.iter().filter_map(|key| self.queues.get(key));
        queues.all(|queue| !queue.is_held && !queue.waiters.first().is_some_and(has_claim))
    }

    fn hold(&mut self, keys: &[u64]) {
        for key in keys {
            self.queues.entry(*key).or_default().is_held = true;
        }
    }

    fn remove_waiter(&mut self, ticket: Ticket) -> Option<Waiter> {
        let waiter = self.waiters.remove(&ticket)?;

        for key in &waiter.keys {
            let queue = self.queues.get_mut(key).expect("the waiter is in its queues");
            queue.waiters.remove(&ticket);

            if let Some(next) = queue.waiters.first().filter(|next| **next > ticket) {
                self.waiters.get_mut(next).expect("queues have only waiters").keys_behind -= 1;
            }
        }
        Some(waiter)
    }
}

#[cfg(test)]
mod tests;
