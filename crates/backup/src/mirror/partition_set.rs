//! A set of partitions whose JSON form stays short while it grows in a few places.

use serde::{Deserialize, Serialize};

/// Sorted runs of partitions, each as its first and last number.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionSet(Vec<(usize, usize)>);

impl PartitionSet {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, partition: usize) -> bool {
        self.0.iter().any(|(first, last)| (first..=last).contains(&&partition))
    }

    pub fn insert(&mut self, partition: usize) {
        self.0.push((partition, partition));
        self.0.sort_unstable();
        self.0.dedup_by(|later, earlier| {
            let is_joined = later.0 <= earlier.1.saturating_add(1);
            if is_joined {
                earlier.1 = earlier.1.max(later.1);
            }
            is_joined
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_partitions_are_stored_as_one_run() {
        let mut set = PartitionSet::default();
        [2, 0, 8, 1, 5, 9, 1].into_iter().for_each(|partition| set.insert(partition));

        assert_eq!(serde_json::to_string(&set).unwrap(), "[[0,2],[5,5],[8,9]]");
        let members: Vec<_> = (0..12).filter(|partition| set.contains(*partition)).collect();
        assert_eq!(members, [0, 1, 2, 5, 8, 9]);
    }
}
