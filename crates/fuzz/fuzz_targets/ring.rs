//! Fuzzes ring decoding. Rings come from peers, from any server that responds to a client, and from
//! disk.
#![no_main]

use std::sync::Arc;

use libfuzzer_sys::fuzz_target;
use placement::{Ring, RingDiff, RingSnapshot};

fuzz_target!(|input: &[u8]| {
    let _ = serde_json::from_slice::<RingSnapshot>(input);
    let mut bytes = input.to_vec();
    fuzz::seal_ring(&mut bytes);
    let Ok(snapshot) = RingSnapshot::from_canonical_bytes(&bytes) else { return };
    assert_eq!(snapshot.canonical_bytes(), bytes);
    // Computing all owners is slow for rings with many partitions.
    if snapshot.partition_bits().get() > 6 {
        return;
    }
    let json = serde_json::to_vec(&snapshot).expect("a ring can be written as JSON");
    assert_eq!(serde_json::from_slice::<RingSnapshot>(&json).expect("as it was written"), snapshot);
    let ring = Ring::new(Arc::new(snapshot));
    for partition in ring.partition_bits().partitions() {
        let owners: Vec<_> = ring.owner_ids(partition).collect();
        assert_eq!(ring.walk_owners(ring.partition_bits().last_hash(partition)), owners);
    }
    let _ = (ring.locate(input), ring.redundancy());
    assert!(RingDiff::between(&ring, &ring).is_ok_and(|diff| diff.is_empty()));
});
