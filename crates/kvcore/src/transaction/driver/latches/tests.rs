use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;

const TOTAL: u64 = 0;

struct Transaction {
    latch: Latch,
    signal: Option<oneshot::Receiver<()>>,
}

impl Transaction {
    fn begin(latches: &mut Latches, keys: &[u64]) -> Self {
        let (latch, signal) = latches.acquire(keys.to_vec());
        Self { latch, signal }
    }

    fn runs(&mut self) -> bool {
        self.signal.take_if(|signal| signal.try_recv().unwrap().is_some());
        self.signal.is_none()
    }
}

#[test]
fn the_queue_for_a_hot_key_does_not_block_the_other_keys_of_its_waiters() {
    let mut latches = Latches::default();
    let _queue = [1, 2, 3].map(|account| Transaction::begin(&mut latches, &[TOTAL, account]));

    assert!(Transaction::begin(&mut latches, &[3, 4]).runs());
}

#[test]
fn nothing_passes_the_oldest_waiter() {
    let mut latches = Latches::default();
    let holder = Transaction::begin(&mut latches, &[1]);
    let mut wide = Transaction::begin(&mut latches, &[1, 2, 2]);
    let mut narrow = Transaction::begin(&mut latches, &[2]);
    assert!(!wide.runs() && !narrow.runs());

    latches.release(holder.latch);
    assert!(wide.runs() && !narrow.runs());

    latches.release(wide.latch);
    assert!(narrow.runs());
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    /// Each step begins a transaction, and may end any transaction, even a waiter.
    #[test]
    fn holders_are_exclusive_and_the_oldest_waiter_only_waits_for_current_holders(
        steps in vec((vec(0..8u64, 1..4), 0..12usize), 1..60),
    ) {
        let mut latches = Latches::default();
        let mut open = Vec::new();
        for (keys, ended) in steps {
            open.push(Transaction::begin(&mut latches, &keys));
            if ended < open.len() {
                latches.release(open.remove(ended).latch);
            }

            let mut held = BTreeSet::new();
            for transaction in &mut open {
                if transaction.runs() {
                    prop_assert!(transaction.latch.keys.iter().all(|key| held.insert(*key)));
                }
            }

            if let Some(oldest) = open.iter().find(|transaction| transaction.signal.is_some()) {
                let keys = &oldest.latch.keys;
                prop_assert!(keys.iter().any(|key| held.contains(key)));
                prop_assert!(keys.iter().all(|key| !latches.are_free_for(Ticket::MAX, &[*key])));
            }
        }

        open.into_iter().for_each(|transaction| latches.release(transaction.latch));
        prop_assert!(latches.queues.is_empty() && latches.waiters.is_empty());
    }
}
