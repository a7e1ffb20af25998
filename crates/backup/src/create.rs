//! Creates a backup. It exists only once its manifest is written, after all of its chunks.

use std::collections::VecDeque;
use std::sync::Arc;

use backup_format::layout::{RANGE_BYTES_MAX, manifest_path, name_and_bytes};
use backup_format::{Cutter, Manifest, PartitionPoint, RangeContent};
use futures_util::{StreamExt, stream};
use kvapi::claim::MIRROR_KEY;
use kvapi::moment::{now_ms, utc};
use kvapi::{Client, ErrorKind, GetOptions};
use tokio::task::JoinHandle;

use super::catalog::{Chunks, load, names};
use super::lock::{Lock, LockKind};
use super::ranges::{self, WrittenRange};
use super::restore::reject_unfinished_restore;
use super::source::{Fetched, ReadError, Source};
use super::target::Target;
use crate::{Error, Observer};

/// Number of partitions that are read concurrently.
const CONCURRENT_READS: usize = 4;
/// Number of ranges that are packed and written concurrently.
const CONCURRENT_WRITES: usize = 4;

/// A completed backup.
#[derive(Debug)]
pub struct Created {
    pub name: String,
    pub manifest: Manifest,
    /// Bytes written to the target, excluding the manifest.
    pub written: u64,
}

#[derive(Clone, Copy, Debug)]
pub struct CreateOptions {
    /// Do not use an earlier backup as a base.
    pub is_full: bool,
    /// Skip partitions that have no readable replica.
    pub is_partial: bool,
}

/// Backs up a cluster.
///
/// `cancelled` is first polled once the target is locked. If it completes, the lock is released and
/// its output is returned as the error.
pub async fn create<E: From<Error>>(
    source: Source,
    target: &Target,
    options: CreateOptions,
    observer: &Arc<dyn Observer>,
    cancelled: impl Future<Output = E>,
) -> Result<Created, E> {
    let CreateOptions { is_full, is_partial } = options;
    let source = source.pin().await?;
    let partitions = source.partitions().await?;
    match reject_incomplete(&source.client).await {
        // The marker keys are unavailable, but a stale backup should save the surviving data
        // anyway.
        Err(error) if source.options.stale && error.kind == ErrorKind::Unavailable => {}
        checked => checked?,
    }
    let lock = Lock::acquire(target, LockKind::Create, observer).await?;
    let work = async {
        let mut manifest = Manifest::new(String::new(), now_ms());
        let mut written = 0;
        let mut ranges = Writer {
            target: target.clone(),
            observer: Arc::clone(observer),
            base: None,
            in_flight: VecDeque::new(),
        };
        let mut cutter = Cutter::new(RANGE_BYTES_MAX);
        let progress = observer.start(partitions.len(), "partitions backed up");
        let read =
            partitions.iter().map(|partition| tokio::spawn(source.clone().fetch(*partition)));
        let mut read = std::pin::pin!(stream::iter(read).buffered(CONCURRENT_READS));
        let mut numbers = 0_u32..;
        while let Some((fetched, partition)) = read.next().await.zip(numbers.next()) {
            let fetched = fetched.map_err(|interrupted| Error::other(interrupted.to_string()))?;
            let Fetched { head, may_be_old, records } = match fetched {
                Ok(fetched) => fetched,
                Err(ReadError::Partition(_)) if is_partial => {
                    manifest.missing_partitions.push(partition);
                    continue;
                }
                Err(ReadError::Partition(error)) => {
                    return Err(error.with_hint(
                        "check `kvctl status`; --stale reads from a replica without a leader, \
                         and --partial skips partitions with no readable replica",
                    ));
                }
                Err(error) => return Err(error.into()),
            };
            if !manifest.cluster.is_empty() && manifest.cluster != head.cluster {
                let message = "the endpoints belong to different clusters";
                return Err(Error::invalid(message));
            }
            if manifest.cluster.is_empty() && !is_full {
                ranges.base = last_intact(target, &head.cluster, observer.as_ref()).await?;
            }
            manifest.cluster = head.cluster;
            manifest.version = manifest.version.max(head.version);
            manifest.partitions.push(PartitionPoint {
                partition,
                index: head.index,
                version: head.version,
                clock_ms: head.clock_ms,
                node: head.node,
                may_be_old,
            });
            for record in records {
                let record = record.map_err(|error| {
                    Error::other(format!("cannot read a temporary file: {error}"))
                })?;
                for range in cutter.push(record) {
                    ranges.write(range, &mut manifest, &mut written).await?;
                }
            }
            progress(partition as usize + 1);
        }
        if manifest.partitions.is_empty() {
            return Err(Error::new(ErrorKind::Unavailable, "no partition can be read")
                .with_hint("kvctl status"));
        }
        if let Some(range) = cutter.finish() {
            ranges.write(range, &mut manifest, &mut written).await?;
        }
        while ranges.finish_oldest(&mut manifest, &mut written).await? {}
        drop(progress);
        manifest.ended_ms = now_ms();
        let name = publish(target, &lock, &manifest).await?;
        Ok(Created { name, manifest, written })
    };
    let created = tokio::select! {
        biased;
        error = cancelled => Err(error),
        created = work => created.map_err(E::from),
    };
    if let (Err(error), Ok(_)) = (lock.release().await, &created) {
        observer.note(&error.message);
    }
    created
}

/// Rejects a cluster that a restore or mirror is still filling, because its backup would look
/// complete.
async fn reject_incomplete(client: &Client) -> Result<(), Error> {
    reject_unfinished_restore(client).await?;
    match client.get(MIRROR_KEY.as_bytes(), GetOptions::default()).await?.into_value() {
        None => Ok(()),
        Some(_) => Err(Error::conflict("this cluster is a mirror that has not been cut over")
            .with_hint(format!(
                "back up the source cluster instead; if the source is lost, run `kvctl del \
                     {MIRROR_KEY}` first"
            ))),
    }
}

/// Returns the newest backup of this cluster that has all its chunks. Falls back to a backup of
/// another cluster, from which this cluster may have been restored.
async fn last_intact(
    target: &Target,
    cluster: &str,
    observer: &dyn Observer,
) -> Result<Option<Arc<Manifest>>, Error> {
    let chunks = Chunks::of(target).await?;
    let mut fallback = None;
    for name in names(target).await?.iter().rev() {
        let Ok(manifest) = load(target, name).await? else { continue };
        if chunks.missing(&manifest) > 0 {
            observer.note(&format!(
                "backup {name} is damaged and is not used as a base; see `kvctl backup verify`"
            ));
            continue;
        }
        if manifest.cluster == cluster {
            return Ok(Some(Arc::new(manifest)));
        }
        fallback = fallback.or(Some(Arc::new(manifest)));
    }
    Ok(fallback)
}

/// Writes ranges to the target concurrently, and adds them to the manifest in order.
struct Writer {
    target: Target,
    observer: Arc<dyn Observer>,
    base: Option<Arc<Manifest>>,
    in_flight: VecDeque<JoinHandle<Result<WrittenRange, Error>>>,
}

impl Writer {
    async fn write(
        &mut self,
        range: RangeContent,
        manifest: &mut Manifest,
        written: &mut u64,
    ) -> Result<(), Error> {
        if self.in_flight.len() >= CONCURRENT_WRITES {
            self.finish_oldest(manifest, written).await?;
        }
        let writing = ranges::write(
            self.target.clone(),
            self.base.clone(),
            range,
            Arc::clone(&self.observer),
        );
        self.in_flight.push_back(tokio::spawn(writing));
        Ok(())
    }

    /// Waits for the oldest write in flight and adds its range to the manifest. Returns `false` if
    /// no write is in flight.
    async fn finish_oldest(
        &mut self,
        manifest: &mut Manifest,
        written: &mut u64,
    ) -> Result<bool, Error> {
        let Some(first) = self.in_flight.pop_front() else { return Ok(false) };
        let range = first.await.map_err(|interrupted| Error::other(interrupted.to_string()))??;
        *written += range.bytes;
        manifest.content.merge(&range.entry.content);
        manifest.ranges.push(range.entry);
        Ok(true)
    }
}

/// Writes the manifest, which commits the backup. All chunks must already be durable.
async fn publish(target: &Target, lock: &Lock, manifest: &Manifest) -> Result<String, Error> {
    let (name, bytes) = name_and_bytes(manifest, &utc(manifest.began_ms));
    let path = manifest_path(&name);
    target.write(&path, bytes.into()).await?;
    // A prune lists the locks before the manifests. If the lock still exists after the manifest was
    // written, any prune sees at least one of the two.
    if lock.is_valid().await? {
        return Ok(name);
    }
    target.delete(&path).await?;
    let message = "the backup stalled for more than 15 minutes, so `kvctl backup prune` may have \
        deleted its chunks";
    Err(Error::conflict(message).with_hint("run the command again"))
}
