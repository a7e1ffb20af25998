//! A bounded set of key prefixes. When it is full, its prefixes get shorter, so it never loses a key.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::events::{Change, KeyEvent};

const COUNT_MAX: usize = 128;
const BYTES_MAX: usize = 64;

/// Sorted, and no prefix starts with another.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prefixes(Vec<Bytes>);

impl Prefixes {
    /// Adds a prefix. Returns `false` if the set has covered it before.
    pub fn insert(&mut self, prefix: &[u8]) -> bool {
        if self.covers(prefix) {
            return false;
        }

        let position = self.0.partition_point(|other| other[..] < *prefix);
        self.0.insert(position, Bytes::copy_from_slice(&prefix[..prefix.len().min(BYTES_MAX)]));

        for bytes_max in (0..=BYTES_MAX).rev() {
            self.0.iter_mut().for_each(|prefix| prefix.truncate(bytes_max));
            self.0.dedup_by(|later, earlier| later.starts_with(earlier));
            if self.0.len() <= COUNT_MAX {
                break;
            }
        }
        true
    }

    /// Returns whether a key starts with one of the prefixes.
    #[must_use]
    pub fn covers(&self, key: &[u8]) -> bool {
        let end = self.0.partition_point(|prefix| prefix[..] <= *key);
        self.0[..end].last().is_some_and(|prefix| key.starts_with(prefix))
    }

    /// Returns whether a watcher of these prefixes may want an event.
    #[must_use]
    pub fn matches(&self, event: &KeyEvent) -> bool {
        event.change == Change::ReadOnly || self.covers(&event.key)
    }

    pub fn iter(&self) -> impl Iterator<Item = &Bytes> {
        self.0.iter()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_set_covers_its_prefixes_and_is_exact_until_it_is_full(
            added in prop::collection::vec("[a-f]{3,6}", 0..400),
            key in "[a-f]{0,8}",
        ) {
            let mut prefixes = Prefixes::default();
            for prefix in &added {
                prefixes.insert(prefix.as_bytes());
            }

            prop_assert!(prefixes.iter().count() <= COUNT_MAX);
            prop_assert!(added.iter().all(|prefix| prefixes.covers(prefix.as_bytes())));
            if added.len() <= COUNT_MAX {
                prop_assert_eq!(prefixes.covers(key.as_bytes()), added.iter().any(|prefix| key.starts_with(prefix)));
            }
        }
    }
}
