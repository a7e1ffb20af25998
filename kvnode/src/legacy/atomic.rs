//! The atomic requests that nodes of version 0.6.0 accept.
//!
//! Such a node limits each message and each log entry, and never sees the whole request.

use std::collections::BTreeMap;

use kvcore::partition::Limits;
use placement::PartitionId;

/// Returns whether operations in these partitions can be atomic at feature level 18. A batch, a step and
/// a snapshot each have the keys of one partition, and a commit names all other partitions. A read has the
/// same limits, because it may have to take locks.
pub(crate) fn fits_level_18(partitions: impl Iterator<Item = PartitionId>) -> bool {
    let mut operations = BTreeMap::<PartitionId, usize>::new();
    for partition in partitions {
        *operations.entry(partition).or_default() += 1;
    }
    operations.len() <= Limits::BATCH_MAX && operations.values().all(|it| *it <= Limits::BATCH_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limits_apply_to_each_partition_and_to_their_number() {
        let fits = |keys: u32, partitions: u32| {
            fits_level_18((0..keys).map(|key| PartitionId::new(key % partitions)))
        };
        assert!(fits(1000, 1) && fits(10_000, 10) && fits(10_000, 1000));
        assert!(!fits(1001, 1) && !fits(10_000, 9) && !fits(1001, 1001));
    }
}
