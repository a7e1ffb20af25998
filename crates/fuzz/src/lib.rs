//! Helpers shared by the fuzz targets.

pub mod backups;
pub mod live;
pub mod trio;

use kvcore::cluster::{BootstrapSpec, ClusterState, Registration, bootstrap_state};
use kvcore::{ClusterId, Level};
use kvnode::transport::frame::HEADER_BYTES;
use memchr::memmem;
use placement::{
    Checksum, NodeId, NodeName, PartitionBits, ReplicationFactor, RingSnapshot, TokenPolicy,
    Weight, Zone,
};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Separates the values in an input, so that the fuzzer can add, drop and swap whole values.
pub const SEPARATOR: [u8; 4] = *b"\xfe|~\xfe";

/// Splits an input into its values.
pub fn parts(input: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = Some(input);
    std::iter::from_fn(move || {
        let bytes = rest?;
        let end = memmem::find(bytes, &SEPARATOR);
        rest = end.map(|end| &bytes[end + SEPARATOR.len()..]);
        Some(&bytes[..end.unwrap_or(bytes.len())])
    })
}

/// Fixes a ring's checksum, which the fuzzer cannot guess.
pub fn seal_ring(ring: &mut [u8]) {
    if let Some((body, checksum)) = ring.split_last_chunk_mut::<16>() {
        *checksum = Checksum::of(body).as_u128().to_be_bytes();
    }
}

/// Returns `value` with the checksums of all embedded rings fixed. Each ring is preceded by its
/// length.
pub fn sealed(value: &[u8]) -> Vec<u8> {
    let (mut value, mut from) = (value.to_vec(), 0);
    let magic = RingSnapshot::MAGIC;
    while let Some(at) = memmem::find(&value[from..], magic) {
        let start = from + at;
        let length = value[..start].last_chunk().map(|bytes| u64::from_le_bytes(*bytes));
        let length = length.and_then(|it| usize::try_from(it).ok()).unwrap_or(0);
        if let Some(ring) = value[start..].get_mut(..length) {
            seal_ring(ring);
        }
        from = start + length.clamp(magic.len(), value.len() - start);
    }
    value
}

/// Fixes a frame's length and checksum.
pub fn seal_frame(frame: &mut [u8]) {
    let Some((header, body)) = frame.split_first_chunk_mut::<HEADER_BYTES>() else { return };
    let (covered, checksum) = header.split_at_mut(HEADER_BYTES - 8);
    let length = u32::try_from(body.len()).expect("inputs are short");
    covered[HEADER_BYTES - 12..].copy_from_slice(&length.to_le_bytes());
    checksum.copy_from_slice(&xxh3_64_with_seed(body, xxh3_64(covered)).to_le_bytes());
}

/// Returns the ID of the node with this index.
pub fn node_id(number: usize) -> NodeId {
    NodeId::from_u128(1 + number as u128)
}

/// Returns the bootstrap state of a cluster whose nodes are in two zones.
pub fn initial_state(nodes: usize, partition_bits: u8) -> ClusterState {
    let initial_node = |number: usize| Registration {
        id: node_id(number),
        name: NodeName::parse(&format!("n{number}")).expect("a legal name"),
        zone: Zone::parse(&format!("z{}", number % 2)).expect("a legal zone"),
        weight: Weight::ONE,
        client_address: format!("n{number}:7400"),
        peer_address: format!("n{number}:7401"),
    };
    let spec = BootstrapSpec {
        cluster: ClusterId(7),
        initial_nodes: (0..nodes).map(initial_node).collect(),
        partition_bits: PartitionBits::new(partition_bits).expect("few partitions"),
        replication_factor: ReplicationFactor::DEFAULT,
        vnodes_per_node: 4,
        policy: TokenPolicy::Balanced,
        now_ms: 0,
        level: Level::NEWEST,
    };

    let mut state = bootstrap_state(&spec).expect("the nodes have names of their own");
    // As in every new cluster.
    state.settings.redis_databases = true;
    state
}
