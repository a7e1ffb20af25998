//! One pass over all partitions: reads them in order, and hands their records to the writer.

use backup_format::layout::RANGE_BYTES_MAX;
use backup_format::{Cutter, Manifest, PartitionPoint};
use futures_util::{StreamExt, stream};
use kvapi::ErrorKind;
use kvapi::moment::now_ms;
use placement::PartitionId;
use tokio::task::JoinSet;

use super::writer::Writer;
use crate::source::{Fetched, ReadError, Source};
use crate::{Error, Observer};

/// Number of partitions that are read concurrently.
const CONCURRENT_READS: usize = 4;

/// The advice if a partition cannot be read or cut.
pub(super) const UNAVAILABLE_HINT: &str = "check `kvctl status`; --stale reads from a replica \
    without a leader, and --partial skips partitions with no readable replica";

/// What a pass reads.
pub(super) struct Pass<'a> {
    pub source: Source,
    pub partitions: &'a [PartitionId],
    /// Skip partitions that have no readable replica.
    pub is_partial: bool,
}

impl Pass<'_> {
    /// Completes `manifest`. After an error, it has the ranges whose writes have finished.
    pub(super) async fn run(
        &self,
        manifest: &mut Manifest,
        writer: &mut Writer,
        observer: &dyn Observer,
    ) -> Result<(), ReadError> {
        let mut cutter = Cutter::new(RANGE_BYTES_MAX);
        let progress = observer.start(self.partitions.len(), "partitions backed up");
        let reads = self.partitions.iter().map(|partition| self.fetch(*partition));
        let mut reads = std::pin::pin!(stream::iter(reads).buffered(CONCURRENT_READS));
        let mut numbers = 0_u32..;
        while let Some((fetched, partition)) = reads.next().await.zip(numbers.next()) {
            let Fetched { head, may_be_old, needs_cut, records } = match fetched {
                Ok(fetched) => fetched,
                Err(ReadError::Partition(_)) if self.is_partial => {
                    manifest.missing_partitions.push(partition);
                    continue;
                }
                Err(ReadError::Partition(error)) => {
                    return Err(error.with_hint(UNAVAILABLE_HINT).into());
                }
                Err(error) => return Err(error),
            };
            if !manifest.cluster.is_empty() && manifest.cluster != head.cluster {
                return Err(Error::invalid("the endpoints belong to different clusters").into());
            }
            writer.choose_base(&head.cluster).await?;
            manifest.cluster = head.cluster;
            manifest.version = manifest.version.max(head.version);
            manifest.may_split_transactions |= needs_cut;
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
                    writer.write(range, manifest).await?;
                }
            }
            progress(partition as usize + 1);
        }
        if manifest.partitions.is_empty() {
            let error = Error::new(ErrorKind::Unavailable, "no partition can be read");
            return Err(error.with_hint("kvctl status").into());
        }
        if let Some(range) = cutter.finish() {
            writer.write(range, manifest).await?;
        }
        writer.flush(manifest).await?;
        manifest.ended_ms = now_ms();
        Ok(())
    }

    /// Reads a partition in a task of its own. Dropping the future aborts the task, so that an
    /// abandoned pass does not occupy the nodes' readers.
    fn fetch(
        &self,
        partition: PartitionId,
    ) -> impl Future<Output = Result<Fetched, ReadError>> + use<> {
        let mut task = JoinSet::new();
        task.spawn(self.source.clone().fetch(partition));
        async move {
            let joined = task.join_next().await.expect("the set has one task");
            joined.map_err(|interrupted| Error::other(interrupted.to_string()))?
        }
    }
}
