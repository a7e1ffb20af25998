//! Buckets: sets of idempotency records that are removed together. Since feature level 19.
//!
//! A bucket is a range of the expiry index, and is named by its end: the time from which all its records
//! have expired. The partition's metadata lists the buckets, so a write knows which rows to look up, and
//! the removal of a bucket reads none of them.
//!
//! - A bucket has rows exactly while it is listed.
//! - No record is stored in a bucket that has ended, so a deleted range is never used again.
//! - A record stays stored for at most one window after it has expired.

use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

/// Writes with one window need two buckets, and a third while the oldest awaits its removal.
pub(super) const BUCKETS_MAX: usize = 8;

/// The start of an idempotency key. It is long enough for the milliseconds of every generated key.
type Rank = [u8; 12];

/// The buckets of a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Buckets([Option<Bucket>; BUCKETS_MAX]);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct Bucket {
    /// In Unix milliseconds of partition time.
    end_ms: u64,
    /// No idempotency key in the bucket has a higher [`rank`].
    rank_max: Rank,
    /// The total weight of the records.
    weight: NonZeroU32,
}

impl Buckets {
    /// Returns the end of each bucket.
    pub fn ends_ms(&self) -> impl Iterator<Item = u64> {
        self.listed().map(|bucket| bucket.end_ms)
    }

    /// Returns the weight of the buckets that end after this time.
    pub(super) fn weight_after(&self, time_ms: u64) -> u64 {
        let later = self.listed().filter(|bucket| bucket.end_ms > time_ms);
        later.map(|bucket| u64::from(bucket.weight.get())).sum()
    }

    /// Returns the ends of the buckets that can hold a live record for an idempotency key.
    ///
    /// Generated keys start with the time. So a new key is usually above all stored keys, and needs no
    /// lookup.
    pub(super) fn candidates(
        self,
        text: &[u8],
        clock_ms: u64,
    ) -> impl Iterator<Item = u64> + use<> {
        let rank = rank(text);
        let may_hold = move |bucket: &Bucket| bucket.end_ms > clock_ms && rank <= bucket.rank_max;
        self.0.into_iter().flatten().filter(may_hold).map(|bucket| bucket.end_ms)
    }

    /// Counts a record that expires at `until_ms`, which must be in the future unless the window is 0.
    /// Returns the end of its bucket, or `None` if no bucket suits it and none can be added.
    pub(super) fn add(
        &mut self,
        text: &[u8],
        weight: u64,
        until_ms: u64,
        window_ms: u64,
    ) -> Option<u64> {
        let latest_ms = until_ms.checked_add(window_ms).filter(|_| window_ms > 0)?;
        let suitable = self.ends_ms().filter(|end_ms| (until_ms..=latest_ms).contains(end_ms));
        let end_ms = suitable.min().unwrap_or(latest_ms);

        self.add_to(end_ms, text, weight).then_some(end_ms)
    }

    /// Counts a record in a bucket, which is listed if it is new. Returns `false` if that is impossible.
    pub(super) fn add_to(&mut self, end_ms: u64, text: &[u8], weight: u64) -> bool {
        let Some(weight) = u32::try_from(weight).ok().and_then(NonZeroU32::new) else {
            return false;
        };
        let slot = self.slot_of(end_ms).or_else(|| self.0.iter().position(Option::is_none));
        let Some(slot) = slot else { return false };

        let mut bucket = Bucket { end_ms, rank_max: rank(text), weight };
        if let Some(before) = self.0[slot] {
            bucket.rank_max = bucket.rank_max.max(before.rank_max);
            bucket.weight = weight.saturating_add(before.weight.get());
        }
        self.0[slot] = Some(bucket);
        true
    }

    /// Takes up to `weight` from a bucket, which is unlisted once it is empty. Returns the weight taken.
    pub(super) fn subtract(&mut self, end_ms: u64, weight: u64) -> u64 {
        let Some(slot) = self.slot_of(end_ms) else { return 0 };
        let Some(bucket) = self.0[slot] else { return 0 };

        let taken = u32::try_from(weight).unwrap_or(u32::MAX).min(bucket.weight.get());
        let rest = NonZeroU32::new(bucket.weight.get() - taken);
        self.0[slot] = rest.map(|weight| Bucket { weight, ..bucket });
        taken.into()
    }

    fn listed(&self) -> impl Iterator<Item = &Bucket> {
        self.0.iter().flatten()
    }

    fn slot_of(&self, end_ms: u64) -> Option<usize> {
        self.0.iter().position(|slot| slot.is_some_and(|bucket| bucket.end_ms == end_ms))
    }
}

/// Orders idempotency keys by their first bytes.
fn rank(text: &[u8]) -> Rank {
    let mut start = Rank::default();
    let length = text.len().min(start.len());
    start[..length].copy_from_slice(&text[..length]);
    start
}
