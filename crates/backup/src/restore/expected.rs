//! The digest that a restored cluster must have, collected while the ranges are stored.
//!
//! The comparison omits records that may expire before it ends, and that time is not known in
//! advance. So expiring records are summed by *horizon*: fixed times after the start of the restore,
//! each a quarter further away than the previous one. The comparison then chooses a horizon.

use std::collections::BTreeMap;

use backup_format::{ContentDigest, Item};
use serde::{Deserialize, Serialize};

const FIRST_HORIZON_MS: u64 = 60_000;
/// The last horizon is more than a century away.
const HORIZONS: usize = 82;

/// The digests of the records that have been stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Expected {
    /// The records without an expiry.
    lasting: ContentDigest,
    /// For each horizon, the records that outlive it but not the next horizon.
    expiring: BTreeMap<u64, ContentDigest>,
    /// The number of records in damaged ranges.
    pub records_lost: u64,
    /// The number of records in the other ranges, and of those that had expired.
    pub records_read: u64,
    pub records_expired: u64,
}

/// The horizons of a restore, in Unix milliseconds.
#[derive(Debug)]
pub(super) struct Horizons(Vec<u64>);

impl Horizons {
    pub(super) fn after(began_ms: u64) -> Self {
        let distances = std::iter::successors(Some(FIRST_HORIZON_MS), |it| Some(it + it / 4));
        Self(distances.take(HORIZONS).map(|distance| began_ms.saturating_add(distance)).collect())
    }

    /// Returns the first horizon at or after a time.
    pub(super) fn not_before(&self, at_ms: u64) -> u64 {
        self.0.iter().copied().find(|horizon| *horizon >= at_ms).unwrap_or(u64::MAX)
    }

    fn last_before(&self, at_ms: u64) -> Option<u64> {
        self.0[..self.0.partition_point(|horizon| *horizon < at_ms)].last().copied()
    }
}

impl Expected {
    pub(super) fn of(records: &[Item], horizons: &Horizons) -> Self {
        let mut expected = Self { records_read: records.len() as u64, ..Self::default() };
        for record in records {
            let digest = match record.expires_at_ms().map(|at_ms| horizons.last_before(at_ms)) {
                None => &mut expected.lasting,
                Some(Some(horizon)) => expected.expiring.entry(horizon).or_default(),
                Some(None) => continue,
            };
            digest.add(record.as_bytes());
        }
        expected
    }

    pub(super) fn lost(records_lost: u64) -> Self {
        Self { records_lost, ..Self::default() }
    }

    pub(super) fn merge(&mut self, other: &Self) {
        self.lasting.merge(&other.lasting);
        self.records_lost += other.records_lost;
        self.records_read += other.records_read;
        self.records_expired += other.records_expired;
        for (horizon, digest) in &other.expiring {
            self.expiring.entry(*horizon).or_default().merge(digest);
        }
    }

    /// Returns whether a record that outlives a horizon may have expired by `clock_ms`.
    pub(super) fn may_have_expired(&self, horizon: u64, clock_ms: u64) -> bool {
        self.expiring.range(horizon..).next().is_some_and(|(outlived, _)| *outlived < clock_ms)
    }

    /// Returns the digest of the records that outlive a horizon.
    pub(super) fn alive_at(&self, horizon: u64) -> ContentDigest {
        let mut alive = self.lasting;
        self.expiring.range(horizon..).for_each(|(_, digest)| alive.merge(digest));
        alive
    }
}

#[cfg(test)]
mod tests {
    use backup_format::Content;

    use super::*;

    #[test]
    fn a_slow_comparison_counts_unless_a_record_may_have_expired_during_it() {
        let horizons = Horizons::after(0);
        let record = |expires_at_ms| {
            Item::new(b"k", Some(Content { value: b"v", content_type: None, expires_at_ms }))
        };
        let [early, chosen, late] = [0, 5, 20].map(|index| horizons.0[index]);
        let expected =
            Expected::of(&[None, Some(early + 1), Some(late + 1)].map(record), &horizons);

        assert!(!expected.may_have_expired(chosen, late));
        assert!(expected.may_have_expired(chosen, late + 1));
        assert!(!expected.may_have_expired(horizons.0[21], u64::MAX));
    }

    #[test]
    fn the_digest_at_any_horizon_has_exactly_the_records_that_expire_later() {
        let horizons = Horizons::after(1_000_000);
        let near = horizons.0.iter().flat_map(|horizon| [horizon - 1, *horizon, horizon + 1]);
        let records: Vec<Item> = (near.map(Some).chain([None, Some(5)]))
            .map(|expires_at_ms| {
                Item::new(b"k", Some(Content { value: b"v", content_type: None, expires_at_ms }))
            })
            .collect();
        let (first, second) = records.split_at(100);
        let mut expected = Expected::of(first, &horizons);
        expected.merge(&Expected::of(second, &horizons));
        for horizon in horizons.0.iter().map(|it| horizons.not_before(it - 1)) {
            let mut alive = records.clone();
            alive.retain(|it| it.expires_at_ms().is_none_or(|at_ms| at_ms > horizon));
            assert_eq!(expected.alive_at(horizon), crate::ranges::digest(&alive), "{horizon}");
        }
    }
}
