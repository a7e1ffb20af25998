//! Making a backup.

use std::collections::VecDeque;
use std::sync::Arc;

use backup::layout::{RANGE_BYTES_MAX, name_and_bytes};
use backup::{Cutter, Manifest, PartitionPoint, RangeContent};
use futures_util::{StreamExt, stream};
use kvapi::claim::MIRROR_KEY;
use kvapi::moment::now_ms;
use kvapi::{Client, GetOptions};
use tokio::task::JoinHandle;

use super::lock::{Lock, Work};
use super::ranges::{self, WrittenRange};
use super::restore::refuse_unfinished_restore;
use super::source::{Fetched, Source, Unread};
use super::target::Target;
use super::{Chunks, load, manifest_path, names};
use crate::exit::{Exit, Failure};
use crate::interrupts::unless_interrupted;
use crate::output;
use crate::progress::Progress;

/// Partitions that are read at a time.
const READ_AT_ONCE: usize = 4;
/// Ranges that are packed and written at a time.
const WRITTEN_AT_ONCE: usize = 4;

/// A backup that was made.
#[derive(Debug)]
pub struct Created {
    /// Its name.
    pub name: String,
    /// What it has.
    pub manifest: Manifest,
    /// Bytes that were written for it, its manifest aside.
    pub written: u64,
}

/// How a backup is made.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Use nothing of earlier backups.
    pub is_full: bool,
    /// Leave out partitions of which no replica can be read.
    pub is_partial: bool,
}

/// Backs a cluster up.
pub async fn create(source: Source, target: &Target, options: Options) -> Result<Created, Failure> {
    let Options { is_full, is_partial } = options;
    let source = source.pin().await?;
    let partitions = source.partitions().await?;
    match refuse_incomplete(&source.client).await {
        // Nobody knows, and what is left is wanted all the same.
        Err(failure) if source.stale && failure.exit == Exit::Unreachable => {}
        checked => checked?,
    }
    let lock = Lock::acquire(target, Work::Create).await?;
    let work = async {
        let mut manifest = Manifest::new(String::new(), now_ms());
        let mut written = 0;
        let mut ranges = Writer { target: target.clone(), last: None, waiting: VecDeque::new() };
        let mut cutter = Cutter::new(RANGE_BYTES_MAX);
        let progress = Progress::new(partitions.len(), "partitions backed up");
        let read =
            partitions.iter().map(|partition| tokio::spawn(source.clone().fetch(*partition)));
        let mut read = std::pin::pin!(stream::iter(read).buffered(READ_AT_ONCE));
        let mut numbers = 0_u32..;
        while let Some((fetched, partition)) = read.next().await.zip(numbers.next()) {
            let fetched = fetched
                .map_err(|interrupted| Failure::new(Exit::CheckFailed, interrupted.to_string()))?;
            let Fetched { head, may_be_old, records } = match fetched {
                Ok(fetched) => fetched,
                Err(Unread::Partition(_)) if is_partial => {
                    manifest.missing_partitions.push(partition);
                    continue;
                }
                Err(Unread::Partition(failure)) => {
                    return Err(failure.with_hint(
                        "check `kvctl status`; --stale reads from a replica without a leader, \
                         and --partial skips partitions with no readable replica",
                    ));
                }
                Err(unread) => return Err(unread.into()),
            };
            if !manifest.cluster.is_empty() && manifest.cluster != head.cluster {
                let message = "the endpoints belong to different clusters";
                return Err(Failure::usage(message));
            }
            if manifest.cluster.is_empty() && !is_full {
                ranges.last = last_whole(target, &head.cluster).await?;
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
                    Failure::new(
                        Exit::CheckFailed,
                        format!("cannot read a temporary file: {error}"),
                    )
                })?;
                for range in cutter.push(record) {
                    ranges.write(range, &mut manifest, &mut written).await?;
                }
            }
            progress.set(partition + 1);
        }
        if manifest.partitions.is_empty() {
            return Err(Failure::new(Exit::Unreachable, "no partition can be read")
                .with_hint("kvctl status"));
        }
        if let Some(range) = cutter.finish() {
            ranges.write(range, &mut manifest, &mut written).await?;
        }
        while ranges.take_first(&mut manifest, &mut written).await? {}
        progress.end();
        manifest.ended_ms = now_ms();
        let name = publish(target, &lock, &manifest).await?;
        Ok(Created { name, manifest, written })
    };
    let left = || {
        Failure::interrupted("the backup was not created")
            .with_hint("run the same command again; it reuses the chunks already written")
    };
    let created = unless_interrupted(work, left).await;
    if let (Err(failure), Ok(_)) = (lock.release().await, &created) {
        output::note(&failure.message);
    }
    created
}

/// Refuses a cluster that is still being filled: its backup would pass for a whole one.
async fn refuse_incomplete(client: &Client) -> Result<(), Failure> {
    refuse_unfinished_restore(client).await?;
    match client.get(MIRROR_KEY.as_bytes(), GetOptions::default()).await?.into_value() {
        None => Ok(()),
        Some(_) => {
            Err(Failure::new(Exit::Conflict, "this cluster is a mirror that has not been cut over")
                .with_hint(format!(
                    "back up the source cluster instead; if the source is lost, run `kvctl del \
                     {MIRROR_KEY}` first"
                )))
        }
    }
}

/// The newest backup whose chunks are all there: of this cluster, or else of another one, which this one may have been
/// restored from.
async fn last_whole(target: &Target, cluster: &str) -> Result<Option<Arc<Manifest>>, Failure> {
    let chunks = Chunks::of(target).await?;
    let mut of_another = None;
    for name in names(target).await?.iter().rev() {
        let Ok(manifest) = load(target, name).await? else { continue };
        if chunks.missing(&manifest) > 0 {
            output::note(&format!(
                "backup {name} is damaged and is not used as a base; see `kvctl backup verify`"
            ));
            continue;
        }
        if manifest.cluster == cluster {
            return Ok(Some(Arc::new(manifest)));
        }
        of_another = of_another.or(Some(Arc::new(manifest)));
    }
    Ok(of_another)
}

/// Ranges on their way to the target, in order.
struct Writer {
    target: Target,
    last: Option<Arc<Manifest>>,
    waiting: VecDeque<JoinHandle<Result<WrittenRange, Failure>>>,
}

impl Writer {
    async fn write(
        &mut self,
        range: RangeContent,
        manifest: &mut Manifest,
        written: &mut u64,
    ) -> Result<(), Failure> {
        if self.waiting.len() >= WRITTEN_AT_ONCE {
            self.take_first(manifest, written).await?;
        }
        let writing = ranges::write(self.target.clone(), self.last.clone(), range);
        self.waiting.push_back(tokio::spawn(writing));
        Ok(())
    }

    /// Waits for the first one. Returns whether there was one.
    async fn take_first(
        &mut self,
        manifest: &mut Manifest,
        written: &mut u64,
    ) -> Result<bool, Failure> {
        let Some(first) = self.waiting.pop_front() else { return Ok(false) };
        let range = first
            .await
            .map_err(|interrupted| Failure::new(Exit::CheckFailed, interrupted.to_string()))??;
        *written += range.bytes;
        manifest.content.merge(&range.entry.content);
        manifest.ranges.push(range.entry);
        Ok(true)
    }
}

/// Makes it a backup: all of its chunks are there and durable.
async fn publish(target: &Target, lock: &Lock, manifest: &Manifest) -> Result<String, Failure> {
    let (name, bytes) = name_and_bytes(manifest, &output::utc(manifest.began_ms));
    let path = manifest_path(&name);
    target.write(&path, bytes.into()).await?;
    // Whoever deletes chunks looks for notes first and for manifests then: who still has a note was seen.
    if lock.is_valid().await? {
        return Ok(name);
    }
    target.delete(&path).await?;
    let message = "the backup stalled for more than 15 minutes, so `kvctl backup prune` may have \
        deleted its chunks";
    Err(Failure::new(Exit::Conflict, message).with_hint("run the command again"))
}
