//! Chooses keys by the ring, so that a transaction spans a known number of partitions.

use std::ops::Range;

use anyhow::Result;
use kvapi::RouteTable;
use kvapi::client::RING_PATH;
use loadgen::KeySets;

use super::{Run, puts};
use crate::cluster::Cluster;
use crate::http;

/// A key's number and its partition.
#[derive(Clone, Copy, Debug)]
pub struct Key {
    pub number: u64,
    pub partition: u32,
}

/// Locates the keys that [`puts`] writes.
pub fn of_puts(run: &Run, cluster: &Cluster) -> Result<Vec<Key>> {
    locate(run, cluster, 0..puts(run).keys)
}

/// Locates the keys with these numbers.
pub fn locate(run: &Run, cluster: &Cluster, numbers: Range<u64>) -> Result<Vec<Key>> {
    let document = http::get(&cluster.addresses()[0], RING_PATH)?;
    let table = RouteTable::new(serde_json::from_str(&document)?);
    let (plan, mut bytes) = (puts(run).plan(0), Vec::new());
    let key = |number| {
        plan.write_key(number, &mut bytes);
        Key { number, partition: table.ring().partition_of(&bytes).get() }
    };
    Ok(numbers.map(key).collect())
}

/// Groups keys into disjoint sets that each span `partitions` partitions with one key in each.
/// Skips the keys that do not fit.
pub fn spanning(keys: &[Key], partitions: usize) -> Vec<Vec<Key>> {
    let (mut sets, mut set) = (Vec::new(), Vec::<Key>::new());
    for key in keys {
        if set.iter().all(|it| it.partition != key.partition) {
            set.push(*key);
        }
        if set.len() == partitions {
            sets.push(std::mem::take(&mut set));
        }
    }
    sets
}

/// Converts sets of keys for the load generator.
pub fn numbers(sets: &[Vec<Key>]) -> KeySets {
    sets.iter().map(|set| set.iter().map(|key| key.number).collect()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sets_are_disjoint_and_have_one_key_in_each_partition() {
        let keys =
            (0..).zip([4, 4, 9, 9, 2, 7]).map(|(number, partition)| Key { number, partition });
        let keys: Vec<_> = keys.collect();
        assert_eq!(*numbers(&spanning(&keys, 2)), [[0, 2], [3, 4]]);
        assert_eq!(*numbers(&spanning(&keys, 3)), [[0, 2, 4]]);
    }
}
