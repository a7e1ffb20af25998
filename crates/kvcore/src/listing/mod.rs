//! Assembles a page of a scan from several partitions, in either direction.
//!
//! Each leader merges the keys of its own partitions, and the coordinating node merges the leaders'
//! responses. It requests a small share of the page from each leader, and requests more only where
//! a share is exhausted. The cost of a page is therefore roughly proportional to its size.

mod merge;
mod page;
mod range;
#[cfg(test)]
mod tests;

use futures_util::future::join_all;
use placement::PartitionId;

use self::merge::{Merge, Next};
pub use self::page::KeyPage;
use self::page::PageBuilder;
pub use self::range::{ForwardRange, KeyRange, ScanResult};
use crate::partition::RecordError;

/// Maximum partitions queried concurrently. The concurrency doubles up to this limit while the page
/// is not full.
const CONCURRENCY_MAX: usize = 32;

/// One node's result, with the partitions that it covers.
pub type NodeResult = (Vec<PartitionId>, ScanResult);

/// The partitions' leaders, as one scan reaches them.
pub trait Leaders: Sync {
    type Error: Send;

    fn undecodable(error: RecordError) -> Self::Error;

    fn partition_of(&self, key: &[u8]) -> Result<PartitionId, Self::Error>;

    /// Returns how many partitions' responses fit in memory at once.
    fn concurrency_max(&self, range: &KeyRange) -> usize;

    /// Fetches a share of the range from each leader. The results cover every partition once.
    fn fetch(
        &self,
        partitions: Vec<PartitionId>,
        range: &KeyRange,
    ) -> impl Future<Output = Result<Vec<NodeResult>, Self::Error>> + Send;
}

/// Returns a page in key order.
pub async fn by_key<L: Leaders>(
    leaders: &L,
    partitions: Vec<PartitionId>,
    range: KeyRange,
) -> Result<KeyPage, L::Error> {
    let mut page = PageBuilder::new(&range);
    let mut merge = Merge::new(range.reverse);
    let mut wanted = Some((partitions, range.start().cloned()));
    loop {
        if let Some((partitions, start)) = wanted.take() {
            let range = page.rest(&range).with_start(start);
            for (partitions, result) in leaders.fetch(partitions, &range).await? {
                let last = result.records.last().map(|(key, _)| key.clone());
                let rest = result.more.then(|| (partitions, last.or(range.start().cloned())));
                merge.add(result.records, rest);
            }
        }
        if page.is_full() {
            return Ok(page.finish(merge.has_more()));
        }
        match merge.next() {
            Next::Item(key, record) => page.add(key, record).map_err(L::undecodable)?,
            Next::Refill(partitions, start) => wanted = Some((partitions, start)),
            Next::End => return Ok(page.finish(false)),
        }
    }
}

/// Returns a page with the keys of one partition after another.
pub async fn by_partition<L: Leaders>(
    leaders: &L,
    mut partitions: Vec<PartitionId>,
    range: KeyRange,
) -> Result<KeyPage, L::Error> {
    let mut page = PageBuilder::new(&range);
    if range.reverse {
        partitions.reverse();
    }

    let mut start = range.start().cloned();
    let mut is_resuming = false;
    if let Some(start) = &start {
        // The previous page's last key identifies the partition to resume in.
        let reached = leaders.partition_of(start)?;
        partitions.retain(|it| if range.reverse { *it <= reached } else { *it >= reached });
        is_resuming = partitions.first() == Some(&reached);
    }
    start = start.filter(|_| is_resuming);

    let concurrency_max = leaders.concurrency_max(&range).clamp(1, CONCURRENCY_MAX);
    let mut concurrency = 1;
    let mut remaining = &partitions[..];
    while !remaining.is_empty() {
        let batch = &remaining[..concurrency.min(remaining.len())];
        let share = page.rest(&range);
        let attempts = batch.iter().enumerate().map(|(index, partition)| {
            let start = start.clone().filter(|_| index == 0);
            let bytes_max = share.bytes_max / u32::try_from(batch.len()).unwrap_or(u32::MAX);
            let range = KeyRange { bytes_max, ..share.clone() }.with_start(start);
            async move { scan_partition(leaders, *partition, &range).await }
        });

        for (index, result) in join_all(attempts).await.into_iter().enumerate() {
            let mut result = result?;
            let mut reached = start.take();
            loop {
                reached = result.records.last().map(|(key, _)| key.clone()).or(reached);
                for (key, record) in result.records {
                    if page.is_full() {
                        return Ok(page.finish(true));
                    }
                    page.add(key, record).map_err(L::undecodable)?;
                }

                if page.is_full() {
                    return Ok(page.finish(result.more || remaining.len() > index + 1));
                }
                if !result.more {
                    break;
                }
                let range = page.rest(&range).with_start(reached.clone());
                result = scan_partition(leaders, batch[index], &range).await?;
            }
        }

        remaining = &remaining[batch.len()..];
        concurrency = (2 * concurrency).min(concurrency_max);
    }

    Ok(page.finish(false))
}

async fn scan_partition<L: Leaders>(
    leaders: &L,
    partition: PartitionId,
    range: &KeyRange,
) -> Result<ScanResult, L::Error> {
    let mut results = leaders.fetch(vec![partition], range).await?;
    Ok(results.pop().map(|(_, result)| result).unwrap_or_default())
}
