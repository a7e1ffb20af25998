//! Compares all keys of both clusters and writes the differences.
//!
//! A partition is a contiguous range of positions, for any partition count. Both clusters are
//! therefore read side by side in position order, in ranges that consist of whole partitions of
//! each.

use std::cmp::Ordering;

use backup_format::{Item, Sorted};
use futures_util::future::try_join_all;
use kvapi::batch::{BatchOp, OpKind};
use kvapi::bulk;
use kvapi::paths::encode_key64;
use placement::{PartitionBits, PartitionId};

use super::claim::Claim;
use super::copy::ttl_until;
use super::{Mirror, Side, Stop, changes::Changes, claim};
use crate::Error;

/// Number of ranges that are compared concurrently.
const CONCURRENT_RANGES: usize = 4;
/// Approximate size in bytes of the records in one write to the destination.
const WRITE_BATCH_BYTES: usize = 1 << 20;

impl Mirror {
    /// Makes the destination match the source. The watch covers the keys that change after they are
    /// read.
    pub(super) async fn compare(&self, changes: &Changes, claim: &mut Claim) -> Result<(), Stop> {
        let from = partitions(&self.from).await?;
        let to = partitions(&self.to).await?;
        let count = from.count().min(to.count()) as usize;
        let progress = self.observer.start(count, "ranges compared");
        for start in (0..count).step_by(CONCURRENT_RANGES) {
            let ranges = start..count.min(start + CONCURRENT_RANGES);
            let last = range_partitions(from, ranges.end - 1, count).last();
            changes.include(from.last_hash(last.expect("a range has a partition")));
            let compared = ranges.clone().map(|range| {
                let source = Records::new(&self.from, range_partitions(from, range, count));
                self.compare_range(
                    source,
                    Records::new(&self.to, range_partitions(to, range, count)),
                )
            });
            try_join_all(compared).await?;
            // Copy the changed keys last, because their values are newer than what the comparison
            // read.
            let keys = changes.take()?.keys;
            claim.record_seen(changes.seen()).await?;
            self.copy(keys).await?;
            progress(ranges.end);
        }
        drop(progress);
        Ok(())
    }

    async fn compare_range(&self, mut from: Records<'_>, mut to: Records<'_>) -> Result<(), Error> {
        let mut wanted = from.next().await?;
        let mut present = to.next().await?;
        let mut ops = Vec::new();
        let mut bytes = 0;

        loop {
            let order = match (&wanted, &present) {
                (None, None) => return self.write(ops).await,
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some(wanted), Some(present)) => wanted.sort_key().cmp(&present.sort_key()),
            };

            let source_item = wanted.take_if(|_| order.is_le());
            let found = present.take_if(|_| order.is_ge());
            match source_item {
                Some(item) if found.as_ref() != Some(&item) => {
                    bytes += item.as_bytes().len();
                    ops.push(put(&item));
                }
                Some(_) => {}
                None => ops.extend(found.map(|found| bulk::op(OpKind::Delete, found.key()))),
            }

            if order.is_le() {
                wanted = from.next().await?;
            }
            if order.is_ge() {
                present = to.next().await?;
            }

            if bytes >= WRITE_BATCH_BYTES || ops.len() >= kvapi::batch::BATCH_OPS_MAX {
                self.write(std::mem::take(&mut ops)).await?;
                bytes = 0;
            }
        }
    }
}

async fn partitions(side: &Side) -> Result<PartitionBits, Error> {
    Ok(side.client().refresh().await?.ring().partition_bits())
}

/// Splits the partitions into `ranges` equal ranges, and returns the partitions of range number
/// `range`.
fn range_partitions(
    bits: PartitionBits,
    range: usize,
    ranges: usize,
) -> impl Iterator<Item = PartitionId> {
    let each = bits.count() as usize / ranges;
    bits.partitions().skip(range * each).take(each)
}

fn put(item: &Item) -> BatchOp {
    let content = item.content().expect("a cluster returns only existing keys");
    BatchOp {
        value_b64: Some(encode_key64(content.value)),
        content_type: content.content_type.map(str::to_owned),
        ttl: ttl_until(content.expires_at_ms),
        ..bulk::op(OpKind::Put, item.key())
    }
}

/// The records of some partitions in the order of their positions. One partition is read at a time.
struct Records<'a> {
    side: &'a Side,
    remaining: Vec<PartitionId>,
    sorted: Option<Sorted>,
}

impl<'a> Records<'a> {
    fn new(side: &'a Side, partitions: impl Iterator<Item = PartitionId>) -> Self {
        let mut remaining: Vec<_> = partitions.collect();
        remaining.reverse();
        Self { side, remaining, sorted: None }
    }

    async fn next(&mut self) -> Result<Option<Item>, Error> {
        loop {
            match self.sorted.as_mut().and_then(Iterator::next) {
                Some(Ok(item)) if item.key() == claim::KEY.as_bytes() => {}
                Some(Ok(item)) => return Ok(Some(item)),
                Some(Err(error)) => return Err(crate::source::temp_read_error(error)),
                None => {
                    let Some(partition) = self.remaining.pop() else { return Ok(None) };
                    let fetched = self.side.source.clone().fetch(partition).await?;
                    self.sorted = Some(fetched.records);
                }
            }
        }
    }
}
