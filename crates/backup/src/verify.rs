//! Checks that backups can be restored, by reading them in full.

use std::collections::HashMap;

use backup_format::{ChunkId, Manifest, Range};
use futures_util::{StreamExt, stream};

use super::ranges::{self, Damage};
use super::target::Target;
use crate::{Error, Observer};

/// Number of ranges that are read concurrently for each local core.
const READS_PER_CORE: usize = 2;

/// The result of verifying a backup.
#[derive(Debug, Default)]
pub struct Verified {
    /// The missing or corrupt chunks.
    pub damages: Vec<Damage>,
    /// Number of records in the damaged ranges.
    pub records_lost: u64,
}

/// The results of ranges that are already verified, so that a range shared by several backups is
/// read only once.
pub type KnownRanges = HashMap<(Range, Vec<ChunkId>), Option<Damage>>;

/// Reads and checks every range of a backup that is not already in `known`.
pub async fn verify(
    target: &Target,
    manifest: &Manifest,
    known: &mut KnownRanges,
    observer: &dyn Observer,
) -> Result<Verified, Error> {
    let key = |range: &backup_format::RangeEntry| {
        (range.range, range.chunks.iter().map(|chunk| chunk.id).collect::<Vec<_>>())
    };
    let progress = observer.start(manifest.ranges.len(), "ranges read");
    let unknown: Vec<_> =
        manifest.ranges.iter().filter(|it| !known.contains_key(&key(it))).collect();
    let read = unknown.iter().map(async |range| (*range, ranges::records(target, range).await));
    let cores = std::thread::available_parallelism().map_or(1, usize::from).clamp(2, 32);
    let mut read = std::pin::pin!(stream::iter(read).buffered(READS_PER_CORE * cores));
    let mut done = manifest.ranges.len() - unknown.len();
    progress(done);
    while let Some((range, records)) = read.next().await {
        known.insert(key(range), records?.err());
        done += 1;
        progress(done);
    }
    drop(progress);
    let mut verified = Verified::default();
    for range in &manifest.ranges {
        if let Some(Some(damage)) = known.get(&key(range)) {
            verified.records_lost += range.content.records;
            if !verified.damages.contains(damage) {
                verified.damages.push(damage.clone());
            }
        }
    }
    Ok(verified)
}
