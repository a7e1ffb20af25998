//! Queues a node's transactions on the same keys before they take any locks.
//!
//! A transaction that waits for a hot key keeps its other keys locked. With latches, only one
//! transaction of each node does so, and the others wait here at no cost to other requests.

use std::collections::{HashMap, VecDeque};

use futures_channel::oneshot;

/// A first-in, first-out queue for each key hash. A transaction joins all of its queues at the same
/// time, so waits have no cycle.
#[derive(Debug, Default)]
pub(super) struct Latches {
    queues: HashMap<u64, VecDeque<u64>>,
    /// For each waiting transaction, the number of queues in which it is not first.
    waiting: HashMap<u64, (usize, oneshot::Sender<()>)>,
    last_ticket: u64,
}

/// A transaction's positions in the queues.
#[must_use = "pass it to `Latches::release`"]
pub(super) struct Latch {
    ticket: u64,
    keys: Vec<u64>,
}

impl Latches {
    /// Joins the queues. If the transaction must wait, also returns the signal that ends its wait.
    pub fn acquire(&mut self, mut keys: Vec<u64>) -> (Latch, Option<oneshot::Receiver<()>>) {
        keys.sort_unstable();
        keys.dedup();
        self.last_ticket += 1;
        let (ticket, mut behind) = (self.last_ticket, 0);
        for key in &keys {
            let queue = self.queues.entry(*key).or_default();
            behind += usize::from(!queue.is_empty());
            queue.push_back(ticket);
        }
        let granted = (behind > 0).then(|| {
            let (sender, granted) = oneshot::channel();
            self.waiting.insert(ticket, (behind, sender));
            granted
        });
        (Latch { ticket, keys }, granted)
    }

    /// Leaves the queues, whether or not the transaction is still waiting.
    pub fn release(&mut self, Latch { ticket, keys }: Latch) {
        self.waiting.remove(&ticket);
        for key in keys {
            let queue = self.queues.get_mut(&key).expect("the latch is in its queues");
            let position = queue.partition_point(|it| *it < ticket);
            queue.remove(position);
            match queue.front().copied() {
                None => drop(self.queues.remove(&key)),
                Some(next) if position == 0 => self.advance(next),
                Some(_) => {}
            }
        }
    }

    fn advance(&mut self, ticket: u64) {
        let (behind, _) = self.waiting.get_mut(&ticket).expect("it was not first in this queue");
        *behind -= 1;
        if *behind == 0
            && let Some((_, sender)) = self.waiting.remove(&ticket)
        {
            // A transaction that has stopped waiting is about to release its latch.
            let _ = sender.send(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transaction_waits_for_all_earlier_ones_that_share_a_key() {
        let mut latches = Latches::default();
        let [(a, None), (b, None), (leaving, Some(_)), (both, Some(mut granted))] =
            [vec![1], vec![2, 2], vec![1], vec![2, 1]].map(|keys| latches.acquire(keys))
        else {
            panic!("exactly the last two must wait");
        };
        for earlier in [leaving, a, b] {
            assert_eq!(granted.try_recv(), Ok(None));
            latches.release(earlier);
        }
        assert_eq!(granted.try_recv(), Ok(Some(())));
        latches.release(both);
        assert!(latches.queues.is_empty() && latches.waiting.is_empty());
    }
}
