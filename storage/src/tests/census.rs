//! Counts of keys and bytes.

use kvcore::{Generation, Version};

use super::support::*;
use crate::{CountedReplica, ReplicaSize};

fn size(fixture: &Fixture, generation: u64, version: u64) -> ReplicaSize {
    let (generation, version) = (Generation(generation), Version(version));
    fixture.database.replica_sizes(&[CountedReplica { partition: PARTITION, generation, version }])
        [0]
}

#[test]
fn only_the_current_keys_of_clients_are_counted() {
    let mut fixture = Fixture::new();
    let (keys, value) = (|| (0..100_u32).map(u32::to_be_bytes), record(1, &[0; 1000]));
    for generation in [1, 1, 1, 2, Generation(1).system().get()] {
        fixture.write(keys().map(|key| put(generation, &key, value.clone())).collect());
    }
    let ReplicaSize { keys: counted, bytes, .. } = size(&fixture, 1, 300);
    assert_eq!((counted, bytes), (100, 100 * (4 + value.len() as u64)));
    fixture.flush();
    fixture.write(keys().take(70).map(|key| delete(1, &key)).collect());
    assert_eq!(size(&fixture, 1, 370).keys, 30);
    assert_eq!(size(&fixture, 3, 370), ReplicaSize::default(), "a snapshot took its place");
}

#[test]
fn a_replica_that_takes_too_long_to_count_is_estimated_from_its_first_part() {
    const KEYS: u32 = 400_000;
    let mut fixture = Fixture::new();
    let value = record(1, b"value");
    fixture.write((0..KEYS).map(|it| put(1, &it.to_be_bytes(), value.clone())).collect());
    fixture.flush();
    // Each call continues the count, and a busy machine may give one of them no time.
    let estimates = [(); 5].map(|()| size(&fixture, 1, 2 * u64::from(KEYS)).keys);
    let estimate = estimates[4];
    assert!(estimate.abs_diff(KEYS.into()) < u64::from(KEYS) / 5, "{estimate}");
}
