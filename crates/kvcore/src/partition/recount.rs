//! Makes a partition's metadata match its rows again, after an operator has discarded unreadable rows.

use super::buckets::Buckets;
use super::record::RecordHead;
use super::state::PartitionState;
use super::system::{
    BucketEntry, DECISION, EVENT, IDEMPOTENCY, IdempotencyRecord, LOCK, bucket_end_ms,
};
use crate::ids::Version;

/// A discard skips this many versions. A power failure can undo the apply of acknowledged entries. If they
/// then need a discarded row, they have other outcomes, and must not repeat the versions that clients hold.
const SKIPPED_VERSIONS: u64 = 1 << 32;

/// Counts the rows that remain.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Recount {
    state: PartitionState,
    /// Locks, intents and decisions refer to each other, so either all of them stay or none does.
    drops_transactions: bool,
}

impl Recount {
    /// `loses` returns whether any system row in a half-open range is lost.
    pub fn new(state: PartitionState, loses: impl Fn(&[u8], &[u8]) -> bool) -> Self {
        let buckets = state.buckets.map(|_| Buckets::default());
        let state = PartitionState { expiring: 0, idempotency_records: 0, buckets, ..state };
        Self { state, drops_transactions: loses(&[LOCK], &[DECISION + 1]) }
    }

    /// Counts a row, and returns whether it stays.
    pub fn admit(&mut self, is_system: bool, key: &[u8], value: &[u8]) -> bool {
        if !is_system {
            let expires = RecordHead::decode(value).is_ok_and(|head| head.expires_at_ms.is_some());
            self.state.expiring += u64::from(expires);
            return true;
        }

        if let Some(end_ms) = bucket_end_ms(key) {
            return self.admit_to_bucket(end_ms, key, weight_of(value));
        }

        match key.first() {
            Some(&IDEMPOTENCY) => {
                self.state.idempotency_records += weight_of(value);
                true
            }
            Some(&EVENT) => false,
            Some(LOCK..=DECISION) => !self.drops_transactions,
            Some(_) | None => true,
        }
    }

    fn admit_to_bucket(&mut self, end_ms: u64, row: &[u8], weight: u64) -> bool {
        let (Some(buckets), Some(text)) = (&mut self.state.buckets, BucketEntry::text_of(row))
        else {
            return false;
        };

        let stays = buckets.add_to(end_ms, text, weight);
        if stays {
            self.state.idempotency_records += weight;
        }
        stays
    }

    pub fn finish(self) -> PartitionState {
        let mut state = self.state;
        state.discards = state.discards.saturating_add(1);
        if self.drops_transactions {
            state.transactions.forget_rows();
        }

        state.version = Version(state.version.get() + SKIPPED_VERSIONS);
        // Keys have vanished without events, so watches, mirrors and backups must read the keys again.
        state.events.restart_after(state.version);
        state
    }
}

fn weight_of(record: &[u8]) -> u64 {
    IdempotencyRecord::decode(record).map_or(0, |record| record.weight())
}
