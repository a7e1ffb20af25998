//! Rejects a transaction before its first step if it would not complete in time.
//!
//! Transactions on the same key wait for each other, however idle the node is. So only transactions on distinct keys
//! measure the load, and a popular key does not get other transactions rejected.

use std::collections::HashSet;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use bytes::Bytes;
use kvcore::Overload;
use retry::{InFlight, LoadShedder};
use xxhash_rust::xxh3::xxh3_64;

use super::coordinator::transactions_total;
use crate::rpc::error::RequestError;

#[derive(Debug, Default)]
pub(super) struct TransactionShedder {
    shedder: LoadShedder,
    /// The key hashes of the measured transactions.
    keys: Mutex<HashSet<u64>>,
}

/// A transaction in progress.
pub(super) struct Admitted<'a> {
    shedder: &'a TransactionShedder,
    measured: Option<(InFlight, Vec<u64>)>,
}

impl TransactionShedder {
    pub fn admit<'k>(
        &self,
        keys: impl IntoIterator<Item = &'k Bytes>,
        deadline: Instant,
    ) -> Result<Admitted<'_>, RequestError> {
        let now = Instant::now();
        if !self.shedder.admits(deadline.saturating_duration_since(now), now) {
            transactions_total("rejected").increment(1);
            return Err(RequestError::Overloaded(Overload::WriteQueue));
        }
        let hashes: Vec<u64> = keys.into_iter().map(|key| xxh3_64(key)).collect();
        let mut in_use = self.keys();
        let is_distinct = !hashes.is_empty() && !hashes.iter().any(|it| in_use.contains(it));
        let measured = is_distinct.then(|| {
            in_use.extend(&hashes);
            (self.shedder.begin(now), hashes)
        });
        Ok(Admitted { shedder: self, measured })
    }

    fn keys(&self) -> MutexGuard<'_, HashSet<u64>> {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Admitted<'_> {
    /// Records that the transaction has run to its end.
    pub fn complete(self) {
        if let Some((in_flight, _)) = &self.measured {
            in_flight.complete(Instant::now());
        }
    }
}

impl Drop for Admitted<'_> {
    fn drop(&mut self) {
        let Some((_, hashes)) = &self.measured else { return };
        let mut in_use = self.shedder.keys();
        for hash in hashes {
            in_use.remove(hash);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transactions_that_share_a_key_count_once() {
        let shedder = TransactionShedder::default();
        let admit = |keys: [&'static str; 2]| {
            shedder.admit(&keys.map(Bytes::from), Instant::now()).unwrap()
        };
        let running = [["hot", "a"], ["b", "hot"], ["b", "c"]].map(admit);
        assert_eq!(running.map(|it| it.measured.is_some()), [true, false, true]);
        assert!(shedder.keys().is_empty());
    }
}
