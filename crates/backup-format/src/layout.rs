//! The paths of backup files, relative to the backup directory or prefix.

use crate::chunk::ChunkId;
use crate::manifest::Manifest;

/// The directory of manifests. A backup exists only once its manifest does.
pub const MANIFESTS: &str = "backups";
/// The directory of chunks.
pub const CHUNKS: &str = "chunks";
/// The maximum size of a range's records, before compression.
pub const RANGE_BYTES_MAX: usize = 4 << 20;
/// The number of characters of the cluster ID in a backup's name.
const CLUSTER_CHARACTERS: usize = 8;

/// Returns the name of a backup and its encoded manifest. `began` is the start time in UTC, such as
/// `2026-01-31T23:59:59Z`.
#[must_use]
pub fn name_and_bytes(manifest: &Manifest, began: &str) -> (String, Vec<u8>) {
    let (checksum, bytes) = manifest.encode();
    let cluster: String = manifest.cluster.chars().take(CLUSTER_CHARACTERS).collect();
    (format!("{}-{cluster}-{checksum}", began.replace(['-', ':'], "")), bytes)
}

/// The path of a backup's manifest.
#[must_use]
pub fn manifest_path(name: &str) -> String {
    format!("{MANIFESTS}/{name}.json")
}

/// The path of a chunk.
#[must_use]
pub fn chunk_path(id: ChunkId) -> String {
    let id = id.to_string();
    // Fan out into subdirectories, because a directory with a million files is slow.
    format!("{CHUNKS}/{}/{id}", &id[..2])
}
