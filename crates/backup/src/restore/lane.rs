//! Stores consecutive ranges in the cluster.
//!
//! A backup is in hash order, which is random to RocksDB and makes compactions rewrite everything. So the ranges of one
//! partition are first sorted by key, as a *batch*. The next batch is sorted while the previous one is sent. Progress is
//! counted in [units](crate::contents), so a resumed restore may use other batches.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use backup_format::{Item, Sorted, Sorter};
use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt, TryStreamExt, stream};
use kvapi::Client;
use kvapi::moment::RemoteClock;
use tokio::sync::{Semaphore, mpsc};

use super::expected::{Expected, Horizons};
use crate::catalog::Backup;
use crate::contents::{Contents, Piece};
use crate::source::{SORTED_BYTES_MAX, temp_read_error};
use crate::tasks::{run_blocking, spawned};
use crate::{Error, Observer, ranges};

/// Maximum size of the records in one request. A larger record is sent alone.
const REQUEST_BYTES_MAX: usize = 2 << 20;
/// The memory of one batch.
const MEMORY_BYTES: u64 = SORTED_BYTES_MAX as u64 / 2;
const TEMP_BYTES_DEFAULT_MAX: u64 = 4 << 30;

/// What the lanes of a restore share.
pub(super) struct Loader {
    /// Fenced by the marker.
    pub client: Client,
    pub clock: RemoteClock,
    pub partitions: usize,
    pub backup: Backup,
    pub contents: Contents,
    pub skip_damaged: bool,
    pub above: u64,
    pub horizons: Horizons,
    /// The temporary space of one batch. Each lane has up to two batches.
    pub temp_bytes_max: u64,
    /// The concurrent reads and requests of one lane.
    pub concurrency: usize,
    /// Limits the requests of all lanes.
    pub requests: Semaphore,
    /// The requests with records that may have taken effect.
    pub writes: AtomicUsize,
    pub observer: Arc<dyn Observer>,
}

/// Ranges that follow the previous ranges of their lane.
#[derive(Debug, Default)]
pub(super) struct Advance {
    pub lane: usize,
    pub ranges: usize,
    pub expected: Expected,
}

struct Batch {
    sorter: Sorter,
    advance: Advance,
    /// The records of a unit that continues in the next piece. A resumed restore reads them again, so they do not count yet.
    unfinished: Expected,
    bytes: u64,
    is_full: bool,
}

type SortedBatch = (std::iter::Peekable<Sorted>, Advance);

enum Step {
    Send { first_key: Vec<u8>, body: Bytes },
    Report(Advance),
}

impl Loader {
    /// Stores the ranges with these indexes, and reports each batch once it and all earlier batches are stored.
    pub(super) async fn run(
        self: Arc<Self>,
        lane: usize,
        indexes: Range<usize>,
        stored: mpsc::Sender<Advance>,
    ) -> Result<(), Error> {
        let (sender, batches) = mpsc::channel(1);
        let sorting = spawned(Arc::clone(&self).sort(lane, indexes, sender));
        let steps = stream::try_unfold((batches, None), |(mut batches, current)| async move {
            let Some(batch) = (if current.is_some() { current } else { batches.recv().await })
            else {
                return Ok(None);
            };
            let (step, rest) = run_blocking(move || next_step(batch)).await??;
            Ok::<_, Error>(Some((step, (batches, rest))))
        });
        let mut steps = steps
            .map_ok(|step| spawned(Arc::clone(&self).execute(step)))
            .try_buffered(self.concurrency + 1)
            .boxed();
        while let Some(advance) = steps.try_next().await? {
            if let Some(advance) = advance {
                // The receiver is gone only if the restore has failed.
                let _ = stored.send(advance).await;
            }
        }
        sorting.await
    }

    async fn sort(
        self: Arc<Self>,
        lane: usize,
        indexes: Range<usize>,
        batches: mpsc::Sender<SortedBatch>,
    ) -> Result<(), Error> {
        let mut ranges = self.contents.read(indexes, self.concurrency);
        let mut unfinished = Expected::default();
        let mut next = ranges.try_next().await?;

        while next.is_some() {
            let Ok(slot) = batches.reserve().await else { break };
            let mut batch = self.new_batch(lane, unfinished);
            let mut partition = None;

            while let Some(range) = next.take_if(|range| match range {
                Ok(piece) if piece.records.is_empty() => true,
                Ok(piece) => {
                    let of_piece = piece.start.partition(self.partitions);
                    !batch.is_full && *partition.get_or_insert(of_piece) == of_piece
                }
                Err(_) => self.skip_damaged || batch.advance.ranges == 0,
            }) {
                match range {
                    Ok(piece) => {
                        let this = Arc::clone(&self);
                        batch = run_blocking(move || this.add(batch, piece)).await?;
                    }
                    Err(loss) if self.skip_damaged => {
                        self.observer.note(&format!("skipped: {}", loss.damage));
                        batch.count(loss.ranges, &Expected::lost(loss.records));
                    }
                    Err(loss) => return Err(loss.into()),
                }
                next = ranges.try_next().await?;
            }

            let sorted =
                run_blocking(move || batch.sorter.finish()).await?.map_err(temp_read_error)?;
            slot.send((sorted.peekable(), batch.advance));
            unfinished = batch.unfinished;
        }
        Ok(())
    }

    fn new_batch(&self, lane: usize, unfinished: Expected) -> Batch {
        let memory_bytes =
            if self.temp_bytes_max < MEMORY_BYTES { usize::MAX } else { MEMORY_BYTES as usize };
        let sorter = Sorter::new(memory_bytes, std::env::temp_dir()).by_key(self.partitions);
        Batch {
            sorter,
            advance: Advance { lane, ..Advance::default() },
            unfinished,
            bytes: 0,
            is_full: false,
        }
    }

    /// Adds the unexpired records of a piece. Without temporary space, batches are merely smaller.
    fn add(&self, mut batch: Batch, Piece { mut records, ends_unit, .. }: Piece) -> Batch {
        let count = records.len();
        let now_ms = self.clock.now_ms();
        let mut expected = Expected::of(&records, &self.horizons);
        records.retain(|record| record.expires_at_ms().is_none_or(|at_ms| at_ms > now_ms));
        expected.records_expired = (count - records.len()) as u64;
        batch.count(usize::from(ends_unit), &expected);
        if records.len() < count / 2 {
            records = records.iter().map(Item::detached).collect();
        }
        let bytes =
            records.iter().map(|it| (it.as_bytes().len() + size_of::<Item>()) as u64).sum::<u64>();
        batch.bytes += bytes;
        batch.is_full = batch.is_full
            || batch.sorter.extend(records).is_err()
            || batch.bytes + bytes > self.temp_bytes_max.max(MEMORY_BYTES);
        batch
    }

    async fn execute(self: Arc<Self>, step: Step) -> Result<Option<Advance>, Error> {
        let (first_key, body) = match step {
            Step::Send { first_key, body } => (first_key, body),
            Step::Report(advance) => return Ok(Some(advance)),
        };
        let _permit = self.requests.acquire().await;
        self.writes.fetch_add(1, Ordering::SeqCst);
        match self.client.restore_near(&first_key, self.above, body).await {
            Ok(()) => Ok(None),
            Err(error) if error.problem().is_some_and(|it| it.status == 413) => {
                self.writes.fetch_sub(1, Ordering::SeqCst);
                Err(Error::from(error).with_hint(
                    "start the nodes with the --value-bytes-max of the cluster that was backed up",
                ))
            }
            Err(error) => Err(error.into()),
        }
    }
}

impl Batch {
    fn count(&mut self, finished_units: usize, expected: &Expected) {
        self.unfinished.merge(expected);
        if finished_units > 0 {
            self.advance.ranges += finished_units;
            self.advance.expected.merge(&std::mem::take(&mut self.unfinished));
        }
    }
}

/// Returns the next step of a batch, and what is left of the batch.
fn next_step((mut sorted, advance): SortedBatch) -> Result<(Step, Option<SortedBatch>), Error> {
    let mut records = Vec::new();
    let mut bytes = 0;
    while let Some(record) = sorted.next_if(|next| {
        bytes += next.as_ref().map_or(0, |it| it.as_bytes().len());
        records.is_empty() || bytes <= REQUEST_BYTES_MAX
    }) {
        records.push(record.map_err(temp_read_error)?);
    }
    Ok(match records.first() {
        Some(first) => (
            Step::Send { first_key: first.key().to_vec(), body: encode_records(&records) },
            Some((sorted, advance)),
        ),
        None => (Step::Report(advance), None),
    })
}

/// Encodes records as the body of `PUT /v1/admin/contents`.
pub fn encode_records(records: &[Item]) -> Bytes {
    let length = records.iter().map(|record| record.as_bytes().len()).sum::<usize>();
    let mut bytes = BytesMut::with_capacity(length + backup_format::END_BYTES);
    records.iter().for_each(|record| bytes.extend_from_slice(record.as_bytes()));
    backup_format::encode_end(&mut bytes, &ranges::digest(records));
    bytes.freeze()
}

/// Returns how much temporary space a restore uses by default.
pub(super) fn default_temp_bytes(directory: &Path) -> u64 {
    crate::source::usable_temp_bytes(directory).min(TEMP_BYTES_DEFAULT_MAX)
}
