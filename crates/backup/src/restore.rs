//! Restores a backup into an empty cluster.
//!
//! A marker key in the cluster records the progress of an unfinished restore, so that it can be
//! resumed from any machine.

use std::time::{Duration, Instant};

use backup_format::{Content, ContentDigest, Item, Manifest};
use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt, stream};
use kvapi::claim::{Claim, RESTORE_KEY as MARKER};
use kvapi::moment::now_ms;
use kvapi::{Client, GetOptions, Precondition, ProblemCode, PutOptions, ScanOptions, words};
use serde::{Deserialize, Serialize};

use super::ranges::{self, Damage};
use super::source::Source;
use super::target::Target;
use crate::{Error, Observer};

/// How many more versions a partition may issue while it is mirrored.
pub const VERSION_HEADROOM: u64 = 1 << 32;
/// Maximum size of the records in one request. A larger record is sent alone.
const REQUEST_BYTES_MAX: usize = 2 << 20;
/// Number of ranges that are restored concurrently.
const CONCURRENT_RANGES: usize = 4;
/// How often the progress is saved in the marker.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(2);
/// Number of partitions that are compared concurrently.
const CONCURRENT_COMPARISONS: usize = 4;
/// How far the nodes' clocks may be ahead of this machine's clock.
const CLOCK_SKEW_MS_MAX: u64 = 60_000;

/// The value of the marker key: the progress of a restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Marker {
    /// Name of the backup.
    backup: String,
    /// Number of ranges restored so far, in manifest order.
    ranges: usize,
    /// A random ID that distinguishes this process from earlier attempts.
    run: u64,
}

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
}

/// A completed restore.
#[derive(Debug)]
pub struct Restored {
    /// The digest of the unexpired records, which is the same in the backup and the cluster.
    pub content: ContentDigest,
    /// The damaged chunks whose ranges were skipped.
    pub damages: Vec<Damage>,
    /// Number of records in the skipped ranges.
    pub records_lost: u64,
    /// Whether an earlier attempt was resumed.
    pub is_resumed: bool,
}

/// Fails if a restore into the cluster is unfinished, because the cluster's data is then
/// incomplete.
pub async fn reject_unfinished_restore(client: &Client) -> Result<(), Error> {
    let Some((Marker { backup, .. }, _)) = read_marker(client).await? else { return Ok(()) };
    let message = format!("the restore of {backup} into this cluster is not finished");
    let hint = format!("finish it with `kvctl restore`, or abandon it with `kvctl del {MARKER}`");
    Err(Error::conflict(message).with_hint(hint))
}

/// Restores a backup into an empty cluster, or resumes an interrupted restore.
pub async fn restore(
    source: &Source,
    options: RestoreOptions<'_>,
    observer: &dyn Observer,
) -> Result<Restored, Error> {
    let RestoreOptions { target, name, manifest, skip_damaged } = options;
    let source = &source.clone().pin().await?;
    let partitions = source.partitions().await?;
    let (mut marker, is_resumed) = begin(&source.client, name).await?;
    let client = &source.client.with_claim(Claim { key: MARKER, run: marker.run });
    let above = version_floor(manifest, now_ms());
    client.restore(above, encode_records(&[])).await?;

    let progress = observer.start(manifest.ranges.len(), "ranges restored");
    progress(marker.ranges);
    let mut checkpointed = Instant::now();
    let remaining = manifest.ranges.get(marker.ranges..).unwrap_or_default();
    let stored = remaining.iter().map(async |range| match ranges::records(target, range).await? {
        Ok(records) => store(client, above, records).await.map(|()| None),
        Err(damage) if skip_damaged => Ok(Some(damage)),
        Err(damage) => Err(damaged(&damage, range.content.records)),
    });
    let mut stored = std::pin::pin!(stream::iter(stored).buffered(CONCURRENT_RANGES));
    while let Some(damage) = stored.next().await {
        if let Some(damage) = damage? {
            observer.note(&format!("skipped: {damage}"));
        }
        marker.ranges += 1;
        progress(marker.ranges);
        if checkpointed.elapsed() >= CHECKPOINT_INTERVAL {
            checkpoint(client, &marker).await?;
            checkpointed = Instant::now();
        }
    }
    drop(progress);
    let marker_record = checkpoint(client, &marker).await?;

    let (content, damages, records_lost) =
        compare(source, options, &partitions, &marker_record, observer).await?;
    client.delete(MARKER.as_bytes(), Precondition::None).await?;
    Ok(Restored { content, damages, records_lost, is_resumed })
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

/// Writes the marker. The cluster must be empty, or have an unfinished restore of the same backup.
/// Returns the marker, and whether an earlier attempt is resumed.
async fn begin(client: &Client, name: &str) -> Result<(Marker, bool), Error> {
    let (ranges, precondition) = match read_marker(client).await? {
        Some((marker, version)) if marker.backup == name => {
            (marker.ranges, Precondition::Version(version))
        }
        Some((Marker { backup, .. }, _)) => {
            let message = format!("the restore of {backup} into this cluster is not finished");
            let hint = "finish that restore, or restore into a new cluster";
            return Err(Error::conflict(message).with_hint(hint));
        }
        None => {
            let hint =
                "restore into a new cluster, or use `kvctl import` to add keys to this cluster";
            require_empty(client, hint).await?;
            (0, Precondition::Absent)
        }
    };
    let marker = Marker { backup: name.to_owned(), ranges, run: rand::random() };
    let options = PutOptions { precondition, ..PutOptions::default() };
    match client.put(MARKER.as_bytes(), json(&marker), &options).await {
        Ok(_) => Ok((marker, precondition != Precondition::Absent)),
        Err(error)
            if error.problem().is_some_and(|it| it.code == ProblemCode::PreconditionFailed) =>
        {
            let error = Error::conflict("another `kvctl restore` is running");
            Err(error.with_hint("wait for it to finish; if it has crashed, run this command again"))
        }
        Err(error) => Err(error.into()),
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

/// Reads the marker and its version.
async fn read_marker(client: &Client) -> Result<Option<(Marker, u64)>, Error> {
    let found = client.get(MARKER.as_bytes(), GetOptions::default()).await?;
    let Some(value) = found.into_value() else { return Ok(None) };
    match serde_json::from_slice(&value.bytes) {
        Ok(marker) => Ok(Some((marker, value.version))),
        Err(_) => {
            let message = format!("the key {MARKER} does not contain a valid restore marker");
            Err(Error::conflict(message))
        }
    }
}

/// Saves the progress. Returns the marker as a record, for the final comparison.
async fn checkpoint(client: &Client, marker: &Marker) -> Result<Item, Error> {
    let value = json(marker);
    let options = PutOptions { once: true, ..PutOptions::default() };
    client.put(MARKER.as_bytes(), value.clone(), &options).await?;
    let content = Content { value: &value, content_type: None, expires_at_ms: None };
    Ok(Item::new(MARKER.as_bytes(), Some(content)))
}

fn json(marker: &Marker) -> Bytes {
    serde_json::to_vec(marker).expect("a marker has only strings and numbers").into()
}

async fn store(client: &Client, above: u64, mut records: Vec<Item>) -> Result<(), Error> {
    let now = now_ms();
    records.retain(|record| record.expires_at_ms().is_none_or(|at_ms| at_ms > now));
    let mut rest = &records[..];
    while !rest.is_empty() {
        let mut bytes = 0;
        let count = rest.iter().take_while(|record| {
            let is_first = bytes == 0;
            bytes += record.as_bytes().len();
            is_first || bytes <= REQUEST_BYTES_MAX
        });
        let (first, later) = rest.split_at(count.count());
        client.restore(above, encode_records(first)).await.map_err(|error| {
            let is_too_large = error.problem().is_some_and(|it| it.status == 413);
            match (Error::from(error), is_too_large) {
                (error, true) => error.with_hint(
                    "start the nodes with the --value-bytes-max of the cluster that was backed up",
                ),
                (error, false) => error,
            }
        })?;
        rest = later;
    }
    Ok(())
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

/// Compares the cluster's contents with the backup. Records that expire during the comparison or
/// soon after it are excluded.
async fn compare(
    source: &Source,
    options: RestoreOptions<'_>,
    partitions: &[placement::PartitionId],
    marker_record: &Item,
    observer: &dyn Observer,
) -> Result<(ContentDigest, Vec<Damage>, u64), Error> {
    let RestoreOptions { target, manifest, .. } = options;
    let began_ms = now_ms();
    let (actual, alive_at_ms) = loop {
        // Each attempt allows for twice the time spent so far. Otherwise a large cluster would
        // never finish.
        let alive_at_ms = now_ms() + CLOCK_SKEW_MS_MAX + 2 * now_ms().saturating_sub(began_ms);
        let mut actual = ContentDigest::default();
        let mut clock_ms = 0;
        let progress = observer.start(partitions.len(), "partitions compared");
        let read = partitions.iter().map(|it| source.clone().digest(*it, alive_at_ms));
        let mut read = std::pin::pin!(stream::iter(read).buffered(CONCURRENT_COMPARISONS));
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
    let (mut want, mut damages, mut records_lost) = (ContentDigest::default(), Vec::new(), 0);
    let progress = observer.start(manifest.ranges.len(), "ranges compared");
    let read =
        manifest.ranges.iter().map(async |range| (range, ranges::records(target, range).await));
    let mut read = std::pin::pin!(stream::iter(read).buffered(CONCURRENT_RANGES));
    let mut done = 0;
    while let Some((range, records)) = read.next().await {
        match records? {
            Ok(mut records) => {
                records.retain(|it| it.expires_at_ms().is_none_or(|at_ms| at_ms > alive_at_ms));
                want.merge(&ranges::digest(&records));
            }
            Err(damage) => {
                records_lost += range.content.records;
                damages.push(damage);
            }
        }
        done += 1;
        progress(done);
    }
    drop(progress);
    let content = want;
    want.add(marker_record.as_bytes());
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
    Ok((content, damages, records_lost))
}

#[cfg(test)]
mod tests {
    use super::*;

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
