//! Restores a backup into an empty cluster.
//!
//! A [marker](marker) key in the cluster records the progress of an unfinished restore, so that
//! several machines can share it, and any machine can resume it. The process that completes the last
//! part compares the cluster with the backup, and deletes the marker.

mod expected;
mod hints;
mod marker;

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use backup_format::{Content, ContentDigest, Item, Manifest, RangeEntry};
use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt, stream};
use kvapi::claim::{Claim, RESTORE_KEY as MARKER};
use kvapi::moment::now_ms;
use kvapi::{Client, Precondition, ScanOptions, words};
use placement::PartitionId;
use tokio::task::JoinSet;

use super::ranges::{self, Damage, run_blocking};
use super::source::Source;
use super::target::Target;
use crate::{Error, Observer, Part};

use expected::{Expected, Horizons};
use marker::{Ownership, Stored};

/// How many more versions a partition may issue while it is mirrored.
pub const VERSION_HEADROOM: u64 = 1 << 32;
/// Maximum size of the records in one request. A larger record is sent alone.
const REQUEST_BYTES_MAX: usize = 2 << 20;
/// How often the progress is saved in the marker. Checkpoints must be rare: a table file that has
/// the marker beside restored records spans all partitions in between, so its compaction rewrites
/// them.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(120);
/// Number of partitions that each node hashes at a time for the comparison.
const COMPARISONS_PER_NODE: usize = 2;
/// How far the nodes' clocks may be ahead of this machine's clock.
const CLOCK_SKEW_MS_MAX: u64 = 60_000;
/// A restore warns if it may use more than this share of a node's free disk space above the
/// reserve. The rest is for logs and compactions.
const DISK_SHARE_MAX: f64 = 0.7;
/// The default of `disk_reserve_bytes`. The cluster's status does not have a node's actual reserve.
const DISK_RESERVE_BYTES: u64 = 512 << 20;

/// What to restore, and how.
#[derive(Clone, Copy, Debug)]
pub struct RestoreOptions<'a> {
    /// The target that holds the backup.
    pub target: &'a Target,
    /// The backup's name.
    pub name: &'a str,
    pub manifest: &'a Manifest,
    /// Skip damaged ranges instead of failing.
    pub skip_damaged: bool,
    /// The share of the backup that this process restores.
    pub part: Part,
    /// Number of ranges that are restored at a time. By default it follows the nodes and the cores.
    pub concurrency: Option<usize>,
}

/// What a process has restored.
#[derive(Debug)]
pub enum Restored {
    /// The restore is complete, and the cluster matches the backup.
    Backup {
        /// The digest of the records that do not expire soon.
        content: ContentDigest,
        /// Number of records in the damaged ranges that were skipped.
        records_lost: u64,
        /// Whether an earlier attempt was resumed.
        is_resumed: bool,
    },
    /// This process's part is stored, but the parts with these numbers are not.
    Part { remaining: Vec<usize> },
}

/// Stores ranges in the cluster.
struct Loader {
    /// Fenced by the marker.
    client: Client,
    target: Target,
    above: u64,
    horizons: Horizons,
}

/// Fails if a restore into the cluster is unfinished, because the cluster's data is then
/// incomplete.
pub async fn reject_unfinished_restore(client: &Client) -> Result<(), Error> {
    let Some(stored) = marker::read(client).await? else { return Ok(()) };
    let hint = format!("finish it with `kvctl restore`, or abandon it with `kvctl del {MARKER}`");
    Err(marker::unfinished(&stored.marker).with_hint(hint))
}

/// Restores a backup into an empty cluster, or resumes an interrupted restore.
pub async fn restore(
    source: &Source,
    options: RestoreOptions<'_>,
    observer: &dyn Observer,
) -> Result<Restored, Error> {
    // Until a node has responded, the likely cause of a failure is a wrong endpoint.
    let source = source.clone().pin().await?;
    restore_part(&source, options, observer).await.map_err(hints::with_resume_hint)
}

async fn restore_part(
    source: &Source,
    options: RestoreOptions<'_>,
    observer: &dyn Observer,
) -> Result<Restored, Error> {
    let RestoreOptions { target, name, manifest, part, .. } = options;
    let partitions = source.partitions().await?;
    if marker::read(&source.client).await?.is_none() {
        warn_if_too_large(&source.client, manifest, partitions.len(), observer).await;
    }
    // Consecutive ranges belong to the same partition, and so to the same few nodes. If all nodes
    // have every partition, that order is best, because it needs the fewest compactions.
    let nodes = source.nodes();
    let lanes = if nodes <= source.replicas() { 1 } else { part.concurrency(nodes) };
    let (mut stored, ownership, is_resumed) =
        marker::begin(&source.client, name, part, lanes).await?;
    let loader = Arc::new(Loader {
        client: source.client.with_claim(Claim { key: MARKER, run: stored.marker.run }),
        target: target.clone(),
        above: version_floor(manifest, now_ms()),
        horizons: Horizons::after(stored.marker.progress.began_ms),
    });
    if !stored.marker.progress.parts[part.index].is_complete {
        stored = store_part(source, options, (&stored, &ownership), &loader, observer).await?;
    }
    let progress = &stored.marker.progress;
    let incomplete = (1..).zip(&progress.parts).filter(|(_, part)| !part.is_complete);
    let remaining: Vec<usize> = incomplete.map(|(number, _)| number).collect();
    if !remaining.is_empty() {
        return Ok(Restored::Part { remaining });
    }
    let content = compare(source, &partitions, &stored, &loader.horizons, observer).await?;
    let records_lost = progress.expected.records_lost;
    let deleted = loader.client.delete(MARKER.as_bytes(), Precondition::None).await;
    deleted.map_err(|cause| hints::cleanup_error(cause, records_lost))?;
    Ok(Restored::Backup { content, records_lost, is_resumed })
}

/// Stores the remaining ranges of a part. Returns the marker after the last checkpoint.
async fn store_part(
    source: &Source,
    options: RestoreOptions<'_>,
    (stored, ownership): (&Stored, &Ownership),
    loader: &Arc<Loader>,
    observer: &dyn Observer,
) -> Result<Stored, Error> {
    let RestoreOptions { manifest, part, skip_damaged, .. } = options;
    loader.client.restore(loader.above, encode_records(&[])).await?;
    let own = part.of(manifest.ranges.len());
    let mut done = stored.marker.progress.parts[part.index].ranges;
    let progress = observer.start(own.len(), "ranges restored");
    progress(done);
    let remaining = interleave(own, stored.marker.progress.lanes).skip(done);
    let loads = remaining.map(async |index| {
        let range = &manifest.ranges[index];
        // A task of its own keeps running during a checkpoint. It is aborted on drop.
        let mut task = JoinSet::new();
        task.spawn(Arc::clone(loader).load(range.clone()));
        let joined = task.join_next().await.expect("the set has one task");
        match joined.map_err(|interrupted| Error::other(interrupted.to_string()))?? {
            Ok(expected) => Ok(expected),
            Err(damage) if skip_damaged => {
                observer.note(&format!("skipped: {damage}"));
                Ok(Expected::lost(range.content.records))
            }
            Err(damage) => Err(damaged(&damage, range.content.records)),
        }
    });
    let concurrency = options.concurrency.unwrap_or_else(|| part.concurrency(source.nodes()));
    let mut loads = std::pin::pin!(stream::iter(loads).buffered(concurrency));
    let (mut unsaved, mut expected, mut saved_at) = (0, Expected::default(), Instant::now());
    while let Some(loaded) = loads.next().await {
        if loaded.is_err() && unsaved > 0 {
            // If this fails too, the first error is the better explanation.
            let _ = ownership.checkpoint(&source.client, (unsaved, &expected), false).await;
        }
        expected.merge(&loaded?);
        (done, unsaved) = (done + 1, unsaved + 1);
        progress(done);
        if saved_at.elapsed() >= CHECKPOINT_INTERVAL {
            ownership.checkpoint(&source.client, (unsaved, &expected), false).await?;
            (unsaved, expected, saved_at) = (0, Expected::default(), Instant::now());
        }
    }
    ownership.checkpoint(&source.client, (unsaved, &expected), true).await
}

/// Splits indexes into consecutive lanes, and takes one index from each lane in turn.
fn interleave(indexes: Range<usize>, lanes: usize) -> impl Iterator<Item = usize> {
    let length = indexes.len().div_ceil(lanes.max(1));
    (0..length).flat_map(move |step| (indexes.start + step..indexes.end).step_by(length))
}

impl Loader {
    /// Reads a range from the target, and stores its unexpired records.
    async fn load(self: Arc<Self>, range: RangeEntry) -> Result<Result<Expected, Damage>, Error> {
        let mut records = match ranges::records(&self.target, &range).await? {
            Ok(records) => records,
            Err(damage) => return Ok(Err(damage)),
        };
        let loader = Arc::clone(&self);
        let (expected, requests) = run_blocking(move || {
            let (expected, now) = (Expected::of(&records, &loader.horizons), now_ms());
            records.retain(|record| record.expires_at_ms().is_none_or(|at_ms| at_ms > now));
            (expected, requests(&records))
        })
        .await?;
        for (first_key, body) in requests {
            self.client.restore_near(&first_key, self.above, body).await.map_err(|error| {
                let is_too_large = error.problem().is_some_and(|it| it.status == 413);
                match (Error::from(error), is_too_large) {
                    (error, true) => error.with_hint(
                        "start the nodes with the --value-bytes-max of the cluster that was backed up",
                    ),
                    (error, false) => error,
                }
            })?;
        }
        Ok(Ok(expected))
    }
}

/// Splits records into requests. Returns the first key and the body of each.
fn requests(mut records: &[Item]) -> Vec<(Vec<u8>, Bytes)> {
    let mut requests = Vec::new();
    while let Some(first) = records.first() {
        let mut bytes = 0;
        let count = records.iter().take_while(|record| {
            let is_first = bytes == 0;
            bytes += record.as_bytes().len();
            is_first || bytes <= REQUEST_BYTES_MAX
        });
        let (taken, later) = records.split_at(count.count());
        requests.push((first.key().to_vec(), encode_records(taken)));
        records = later;
    }
    requests
}

/// Warns if a node's share of the backup, before compression, may exceed its free disk space.
async fn warn_if_too_large(
    client: &Client,
    manifest: &Manifest,
    partitions: usize,
    observer: &dyn Observer,
) {
    // A cluster without a status fails the restore, with a better message.
    let Ok(status) = client.status().await else { return };
    let too_small = status.nodes.iter().filter_map(|node| {
        let free = node.info.as_ref().filter(|info| info.disk_total > 0)?.disk_available;
        let needed = manifest.content.bytes / partitions as u64 * u64::from(node.replicas);
        let usable = free.saturating_sub(DISK_RESERVE_BYTES);
        (needed as f64 > usable as f64 * DISK_SHARE_MAX).then_some((&node.name, needed, free))
    });
    if let Some((node, needed, free)) = too_small.min_by_key(|(_, _, free)| *free) {
        observer.note(&format!(
            "warning: the backup may not fit: node {node} gets about {} before compression, and \
             has {} of free disk space, including its reserve; add nodes or disk space if the \
             data does not compress",
            words::bytes(needed),
            words::bytes(free)
        ));
    }
}

/// Returns a version above all versions that the backed-up cluster and earlier restores of it have
/// issued: the time in microseconds. No partition issues a million versions per second, so versions
/// fall behind the clock.
fn version_floor(manifest: &Manifest, now_ms: u64) -> u64 {
    match now_ms.saturating_mul(1000) {
        now if now > manifest.version => now,
        // The clock is wrong, or the backup is of a recently mirrored cluster.
        _ => {
            let age = now_ms.saturating_sub(manifest.began_ms).saturating_mul(1000);
            manifest.version.saturating_add(VERSION_HEADROOM).saturating_add(age)
        }
    }
}

/// Fails if the cluster has any key.
pub async fn require_empty(client: &Client, hint: &str) -> Result<(), Error> {
    let options = ScanOptions { keys_only: true, page_keys: 1, ..ScanOptions::default() };
    let (keys, _) = client.scan_page(&options).await?;
    let Some(found) = keys.first() else { return Ok(()) };
    let key = words::shortened(&words::printable(&found.key), 40);
    let message = format!("the cluster is not empty: it contains the key {key}");
    Err(Error::conflict(message).with_hint(hint))
}

/// Encodes records as the body of `PUT /v1/admin/contents`.
pub fn encode_records(records: &[Item]) -> Bytes {
    let length = records.iter().map(|record| record.as_bytes().len()).sum::<usize>();
    let mut bytes = BytesMut::with_capacity(length + backup_format::END_BYTES);
    records.iter().for_each(|record| bytes.extend_from_slice(record.as_bytes()));
    backup_format::encode_end(&mut bytes, &ranges::digest(records));
    bytes.freeze()
}

fn damaged(damage: &Damage, records: u64) -> Error {
    let message = format!("the backup is damaged ({records} records affected): {damage}");
    Error::other(message).with_hint(
        "pass --skip-damaged to restore the other records, or find an intact backup with `kvctl \
         backup verify`",
    )
}

/// Compares the cluster's contents with the restored ranges. Records that expire during the
/// comparison or soon after it are excluded.
async fn compare(
    source: &Source,
    partitions: &[PartitionId],
    marker: &Stored,
    horizons: &Horizons,
    observer: &dyn Observer,
) -> Result<ContentDigest, Error> {
    let (began_ms, concurrency) = (now_ms(), COMPARISONS_PER_NODE * source.nodes());
    let (actual, alive_at_ms) = loop {
        // Each attempt allows for twice the time spent so far. Otherwise a large cluster would
        // never finish.
        let ends_by_ms = now_ms() + CLOCK_SKEW_MS_MAX + 2 * now_ms().saturating_sub(began_ms);
        let alive_at_ms = horizons.not_before(ends_by_ms);
        let mut actual = ContentDigest::default();
        let mut clock_ms = 0;
        let progress = observer.start(partitions.len(), "partitions compared");
        let read = partitions.iter().map(|it| source.clone().digest(*it, alive_at_ms));
        let mut read = std::pin::pin!(stream::iter(read).buffer_unordered(concurrency));
        let mut done = 0;
        while let Some(digest) = read.next().await {
            let (head, digest) = digest?;
            actual.merge(&digest);
            clock_ms = clock_ms.max(head.clock_ms);
            done += 1;
            progress(done);
        }
        drop(progress);
        // If a partition's clock has passed `alive_at_ms`, a record that should count may have
        // expired.
        if clock_ms <= alive_at_ms {
            break (actual, alive_at_ms);
        }
        observer.note("verification took longer than expected; starting it again");
    };
    let content = marker.marker.progress.expected.alive_at(alive_at_ms);
    let mut want = content;
    let value = Content { value: &marker.value, content_type: None, expires_at_ms: None };
    want.add(Item::new(MARKER.as_bytes(), Some(value)).as_bytes());
    if actual != want && marker::read(&source.client).await?.is_none() {
        return Err(Error::conflict("another `kvctl restore` has finished this restore"));
    }
    if actual != want {
        let message = format!(
            "the cluster has {} records with digest {}, but the backup has {} records with \
             digest {}",
            actual.records, actual.sum, want.records, want.sum
        );
        return Err(Error::other(message).with_hint(
            "this is expected if clients wrote during the restore; otherwise restore into a new \
             cluster",
        ));
    }
    Ok(content)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lanes_take_turns_and_cover_each_range_once() {
        assert_eq!(Vec::from_iter(interleave(10..18, 3)), [10, 13, 16, 11, 14, 17, 12, 15]);
        assert_eq!(Vec::from_iter(interleave(10..13, 1)), [10, 11, 12]);
        assert_eq!(Vec::from_iter(interleave(10..12, 5)), [10, 11]);
        assert_eq!(interleave(10..10, 5).count(), 0);
    }

    #[test]
    fn each_restore_starts_above_the_versions_of_the_previous_restore() {
        let began_ms = 1_800_000_000_000;
        for version in [7, began_ms * 1000 + VERSION_HEADROOM] {
            let mut manifest = Manifest::new("c".to_owned(), began_ms);
            manifest.version = version;
            let [first, second] =
                [1000, 2000].map(|later| version_floor(&manifest, began_ms + later));
            assert!(first > version + 999_999 && second > first + 999_999, "{first} {second}");
            assert!(second < 1 << 53, "JavaScript clients would round it");
        }
    }
}
