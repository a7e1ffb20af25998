//! One pass over the partitions of a part: reads them concurrently, and hands their records to the
//! writer.
//!
//! A partition that is larger than a range is cut into ranges by its own task. Smaller partitions
//! share ranges, so they are cut in order. Both give the same ranges as one sorted stream would.

use std::sync::Arc;

use backup_format::{Cutter, Item, Manifest, PartitionPoint, Range, RangeContent, Sorted};
use futures_util::{StreamExt, stream};
use kvapi::moment::RemoteClock;
use placement::PartitionId;

use super::writer::Writer;
use crate::source::{Fetched, ReadError, Source, TempSpace, temp_read_error};
use crate::tasks::{run_blocking, spawned};
use crate::{Error, Part};

/// How far reads may run ahead of the oldest unfinished partition, as a multiple of the
/// concurrency.
const WINDOW_FACTOR: usize = 2;

/// The advice if a partition cannot be read or cut.
pub(super) const UNAVAILABLE_HINT: &str = "check `kvctl status`; --stale reads from a replica \
    without a leader, and --partial skips partitions with no readable replica";

/// What a pass reads.
#[derive(Clone)]
pub(super) struct Pass {
    pub source: Source,
    /// The cluster's clock.
    pub clock: RemoteClock,
    /// The number of partitions in the cluster, which is a power of two.
    pub partitions: usize,
    pub part: Part,
    /// Skip partitions that have no readable replica.
    pub is_partial: bool,
    pub concurrency: usize,
}

/// What the tasks of a pass share.
struct Readers {
    source: Source,
    writer: Arc<Writer>,
    /// Each partition in progress holds a share.
    temp_space: Arc<TempSpace>,
}

/// A partition that has been read.
struct Read {
    cluster: String,
    point: PartitionPoint,
    needs_cut: bool,
    /// The records of a small partition. `None` if the partition has ranges of its own.
    records: Option<Vec<Item>>,
}

impl Pass {
    /// Completes `manifest`.
    pub(super) async fn run(
        &self,
        manifest: &mut Manifest,
        writer: &Arc<Writer>,
    ) -> Result<(), ReadError> {
        let readers = Arc::new(Readers {
            source: self.source.clone(),
            writer: Arc::clone(writer),
            temp_space: TempSpace::for_readers(self.concurrency),
        });
        let own = self.part.of(self.partitions);
        let range_of = |index| Range::part(index, self.partitions);
        let progress = writer.destination.observer.start(own.len(), "partitions backed up");

        // An abandoned pass aborts these tasks, so that they do not occupy the nodes' readers.
        let reads = own
            .clone()
            .map(|index| spawned(Arc::clone(&readers).read(partition_id(index), range_of(index))));
        let reads = stream::iter(reads).buffered(WINDOW_FACTOR * self.concurrency);
        let mut reads = std::pin::pin!(reads);

        let mut cutter = Cutter::new(writer.destination.sizes.range_bytes);
        for index in 0..self.partitions {
            let mut records = None;
            if own.contains(&index) {
                let read = reads.next().await.expect("there is a read for each partition");
                records = self.record(index, read, manifest)?;
                progress(index - own.start + 1);
            }

            let complete: Vec<_> = match records {
                Some(records) => records.into_iter().flat_map(|it| cutter.push(it)).collect(),
                None => cutter.skip(range_of(index)),
            };
            for range in complete {
                writer.write(range).await?;
            }
            writer.collect(manifest, range_of(index)).await?;
        }

        if let Some(range) = cutter.finish() {
            writer.write(range).await?;
        }
        writer.finish(manifest).await?;
        manifest.ended_ms = self.clock.now_ms();
        Ok(())
    }

    /// Adds a partition to the manifest. Returns its records, unless they are already written.
    fn record(
        &self,
        index: usize,
        read: Result<Read, ReadError>,
        manifest: &mut Manifest,
    ) -> Result<Option<Vec<Item>>, ReadError> {
        let Read { cluster, point, needs_cut, records } = match read {
            Ok(read) => read,
            Err(ReadError::Partition(_)) if self.is_partial => {
                manifest.missing_partitions.push(partition_id(index).get());
                return Ok(Some(Vec::new()));
            }
            Err(ReadError::Partition(error)) if error.hint.is_none() => {
                return Err(error.with_hint(UNAVAILABLE_HINT).into());
            }
            Err(error) => return Err(error),
        };
        if !manifest.cluster.is_empty() && manifest.cluster != cluster {
            return Err(Error::invalid("the endpoints belong to different clusters").into());
        }
        manifest.cluster = cluster;
        manifest.version = manifest.version.max(point.version);
        manifest.may_split_transactions |= needs_cut;
        manifest.partitions.push(point);
        Ok(records)
    }
}

impl Readers {
    async fn read(
        self: Arc<Self>,
        partition: PartitionId,
        range: Range,
    ) -> Result<Read, ReadError> {
        let (fetched, _share) = self.source.fetch(partition, &self.temp_space).await?;
        let Fetched { head, cursor, discards, may_be_old, needs_cut, content, records } = fetched;
        self.writer.choose_bases(&head.cluster).await?;
        let records = if content.bytes > self.writer.destination.sizes.range_bytes as u64
            && content.records > 1
        {
            self.write(range, records).await.map(|()| None)?
        } else {
            Some(records.collect::<Result<_, _>>().map_err(temp_read_error)?)
        };

        let point = PartitionPoint {
            partition: partition.get(),
            index: head.index,
            version: head.version,
            clock_ms: head.clock_ms,
            node: head.node,
            may_be_old,
            cursor,
            discards,
        };
        Ok(Read { cluster: head.cluster, point, needs_cut, records })
    }

    /// Cuts the records of a large partition into ranges, and writes them.
    async fn write(&self, range: Range, records: Sorted) -> Result<(), Error> {
        let mut state = (records, Cutter::within(range, self.writer.destination.sizes.range_bytes));
        loop {
            let complete;
            (complete, state) = run_blocking(move || (next_ranges(&mut state), state)).await?;
            let complete = complete.map_err(temp_read_error)?;
            if complete.is_empty() {
                break;
            }
            for range in complete {
                self.writer.write(range).await?;
            }
        }
        match state.1.finish() {
            Some(range) => self.writer.write(range).await,
            None => Ok(()),
        }
    }
}

/// Feeds the cutter until it completes a range. Returns no range after the last record.
fn next_ranges((records, cutter): &mut (Sorted, Cutter)) -> std::io::Result<Vec<RangeContent>> {
    for record in records {
        let complete = cutter.push(record?);
        if !complete.is_empty() {
            return Ok(complete);
        }
    }
    Ok(Vec::new())
}

fn partition_id(index: usize) -> PartitionId {
    PartitionId::new(u32::try_from(index).expect("partitions are numbered with 32 bits"))
}
