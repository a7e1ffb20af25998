//! The paths of backup files, relative to the backup directory or prefix.

use crate::chunk::ChunkId;
use crate::encryption::Naming;
use crate::manifest::{Manifest, NAME_DIGITS};

/// The directory of manifests. A backup exists only once its manifest does.
pub const MANIFESTS: &str = "backups";
/// The directory of chunks.
pub const CHUNKS: &str = "chunks";
/// The directory of change files, with a subdirectory for each cluster.
pub const CHANGES: &str = "changes";
/// The number of characters of the cluster ID in a backup's name.
const CLUSTER_CHARACTERS: usize = 8;

/// The limits on a new backup's files. Readers accept other sizes.
#[derive(Clone, Copy, Debug)]
pub struct FileSizes {
    /// The maximum size of a range's records, before compression.
    pub range_bytes: usize,
    /// The number of ranges in a full page; at least 1.
    pub page_ranges: usize,
}

impl FileSizes {
    /// At 24 TiB, a page and the manifest have about 1 MiB each.
    pub const DEFAULT: Self = Self { range_bytes: 4 << 20, page_ranges: 4096 };
}

/// Returns whether `text` has exactly this many hexadecimal digits, in lower case.
#[must_use]
pub fn is_hex(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f'))
}

/// Returns what follows the time in a name such as `20260131T235959Z-REST`.
#[must_use]
pub fn after_time(name: &str) -> Option<&str> {
    let (time, rest) = name.split_once("Z-")?;
    time.split_once('T')
        .is_some_and(|(date, time)| is_hex(date, 8) && is_hex(time, 6))
        .then_some(rest)
}

/// Returns the start of the cluster ID, if `name` has the form of a backup's name.
#[must_use]
pub fn cluster_in(name: &str) -> Option<&str> {
    let (cluster, checksum) = after_time(name)?.split_once('-')?;
    is_hex(checksum, NAME_DIGITS).then_some(cluster)
}

/// Returns the name of a backup and its encoded manifest. `began` is the start time in UTC, such as
/// `2026-01-31T23:59:59Z`.
#[must_use]
pub fn name_and_bytes(manifest: &Manifest, began: &str, naming: Naming) -> (String, Vec<u8>) {
    let (checksum, bytes) = manifest.encode(naming);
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
