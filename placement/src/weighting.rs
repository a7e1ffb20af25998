//! The measured sizes and request rates of partitions, and which of them a ring is balanced by.
//!
//! These types are stored in the log and in the cluster state, so the order of their fields is part of the format.

use serde::{Deserialize, Serialize};

/// The measures that a ring is balanced by. By default, it balances the numbers of replicas and primaries.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct BalanceBy {
    /// Replicas are placed by their size.
    pub bytes: bool,
    /// Primaries are chosen by their request rate.
    pub requests: bool,
}

impl BalanceBy {
    /// Neither measure.
    pub const COUNT: Self = Self { bytes: false, requests: false };
    /// Only sizes.
    pub const BYTES: Self = Self { bytes: true, requests: false };
    /// Only request rates.
    pub const REQUESTS: Self = Self { bytes: false, requests: true };
    /// Sizes and request rates.
    pub const BOTH: Self = Self { bytes: true, requests: true };

    /// Returns the measures that either set has.
    #[must_use]
    pub const fn union(self, other: Self) -> Self {
        Self { bytes: self.bytes || other.bytes, requests: self.requests || other.requests }
    }
}

/// A request to even out the measured load.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Rebalance {
    /// The measures to even out.
    pub by: BalanceBy,
    /// The most data that may move, beyond what the plan's other changes need.
    pub bytes_max: Option<u64>,
}

/// What the planner knows about the load of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Weighting {
    /// The measures that the current ring is balanced by.
    pub balanced_by: BalanceBy,
    /// The measurements that plans are computed from.
    pub measurements: Measurements,
}

/// The load of each partition.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Measurements {
    /// The size of one replica.
    pub bytes: Amounts,
    /// Requests per 1,000 seconds.
    pub requests: Amounts,
}

impl Measurements {
    /// Fills in what is unknown from earlier measurements.
    #[must_use]
    pub fn or(&self, earlier: &Self) -> Self {
        Self { bytes: self.bytes.or(&earlier.bytes), requests: self.requests.or(&earlier.requests) }
    }
}

/// An amount for each partition, which may be unknown.
///
/// Every node's view holds these, so an amount takes 16 bits: a mantissa, and the number of bits that it is shifted by.
/// Amounts are rounded up by at most 0.2%, which keeps a limit on their sum safe.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Amounts(Vec<u16>);

const MANTISSA_BITS: u32 = 10;
/// 16 TiB. The sum over all replicas then fits in 64 bits.
const AMOUNT_MAX: u64 = 1 << 44;
const UNKNOWN: u16 = u16::MAX;

impl Amounts {
    /// Returns the amount of the partition with this number.
    pub fn get(&self, partition: usize) -> Option<u64> {
        let packed = u128::from(*self.0.get(partition).filter(|it| **it != UNKNOWN)?);
        let amount = (packed % (1 << MANTISSA_BITS)) << (packed >> MANTISSA_BITS);
        Some(u64::try_from(amount).unwrap_or(u64::MAX).min(AMOUNT_MAX))
    }

    /// Returns the amounts that are known.
    pub fn known(&self) -> impl Iterator<Item = u64> {
        (0..self.0.len()).filter_map(|it| self.get(it))
    }

    /// Returns the amounts of this many partitions, with the mean for those that are unknown.
    pub fn estimates(&self, partitions: usize) -> Vec<u64> {
        let known = (0..partitions).filter_map(|it| self.get(it));
        let mean = known.clone().sum::<u64>() / known.count().max(1) as u64;
        (0..partitions).map(|it| self.get(it).unwrap_or(mean)).collect()
    }

    fn or(&self, earlier: &Self) -> Self {
        (0..self.0.len().max(earlier.0.len())).map(|it| self.get(it).or(earlier.get(it))).collect()
    }
}

impl FromIterator<Option<u64>> for Amounts {
    fn from_iter<I: IntoIterator<Item = Option<u64>>>(amounts: I) -> Self {
        let pack = |amount: u64| {
            let mut mantissa = amount.min(AMOUNT_MAX);
            let mut shift = 0;
            while mantissa >> MANTISSA_BITS > 0 {
                mantissa = mantissa.div_ceil(2);
                shift += 1;
            }
            u16::try_from((shift << MANTISSA_BITS) | mantissa).expect("the shift has six bits")
        };
        Self(amounts.into_iter().map(|it| it.map_or(UNKNOWN, pack)).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_are_rounded_up_slightly_and_only_once() {
        for exact in (0..44).flat_map(|bits| [(1 << bits) - 1, 1 << bits, (1 << bits) + 1]) {
            let amounts = Amounts::from_iter([Some(exact)]);
            assert!(
                amounts.get(0).is_some_and(|it| (exact..=exact + exact / 500).contains(&it)),
                "{exact}"
            );
            assert_eq!(Amounts::default().or(&amounts), amounts);
        }
        assert_eq!(Amounts(vec![UNKNOWN - 1]).get(0), Some(AMOUNT_MAX));
    }

    #[test]
    fn an_unknown_amount_is_the_earlier_amount_or_else_the_mean() {
        let earlier = Amounts::from_iter([Some(5), Some(90), None]);
        assert_eq!(
            Amounts::from_iter([Some(0), None, None]).or(&earlier).estimates(4),
            [0, 90, 45, 45]
        );
    }
}
