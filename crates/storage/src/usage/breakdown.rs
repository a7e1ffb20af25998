//! Sums by group, in bounded memory.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::AddAssign;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// At twice this number of groups, the smaller half is dropped. So a group loses at most a
/// thousandth of the total each time.
const GROUPS_KEPT: usize = 1024;
const LARGEST_KEYS: usize = 10;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Amount {
    pub keys: u64,
    /// Uncompressed bytes of the keys and their records.
    pub bytes: u64,
    pub bytes_without_ttl: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Breakdown {
    pub total: Amount,
    /// The largest groups. The keys without a group have the empty name.
    pub groups: BTreeMap<Bytes, Amount>,
    /// The largest keys that were read, each after its size.
    pub largest_keys: BTreeSet<(u64, Bytes)>,
    /// Whether any figure is an estimate.
    pub is_estimate: bool,
}

impl Amount {
    #[must_use]
    pub(super) fn scaled(self, factor: f64) -> Self {
        let scale = |number: u64| (number as f64 * factor).round() as u64;
        Self {
            keys: scale(self.keys),
            bytes: scale(self.bytes),
            bytes_without_ttl: scale(self.bytes_without_ttl),
        }
    }
}

impl AddAssign for Amount {
    fn add_assign(&mut self, other: Self) {
        self.keys = self.keys.saturating_add(other.keys);
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.bytes_without_ttl = self.bytes_without_ttl.saturating_add(other.bytes_without_ttl);
    }
}

impl Breakdown {
    /// Adds the breakdown of other partitions.
    pub fn merge(&mut self, other: Self) {
        self.total += other.total;
        self.is_estimate |= other.is_estimate;

        for (name, amount) in other.groups {
            self.add_to_group(name, amount);
        }
        for (bytes, key) in other.largest_keys {
            self.offer_key(&key, bytes);
        }
    }

    /// Returns the groups, largest first.
    pub fn take_groups(&mut self) -> Vec<(Bytes, Amount)> {
        let mut groups = Vec::from_iter(std::mem::take(&mut self.groups));
        groups.sort_by_key(|(_, amount)| Reverse(amount.bytes));
        groups
    }

    pub(super) fn add_to_group(&mut self, name: Bytes, amount: Amount) {
        *self.groups.entry(name).or_default() += amount;

        if self.groups.len() >= 2 * GROUPS_KEPT {
            self.groups = self.take_groups().into_iter().take(GROUPS_KEPT).collect();
            self.is_estimate = true;
        }
    }

    pub(super) fn offer_key(&mut self, key: &[u8], bytes: u64) {
        if self.largest_keys.len() >= LARGEST_KEYS {
            if self.largest_keys.first().is_some_and(|(smallest, _)| bytes <= *smallest) {
                return;
            }
            self.largest_keys.pop_first();
        }
        self.largest_keys.insert((bytes, Bytes::copy_from_slice(key)));
    }
}
