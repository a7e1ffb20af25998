//! Assembles a page of a scan from several partitions, in either direction.
//!
//! Each leader merges the keys of its own partitions, and the coordinating node merges the leaders'
//! responses. It requests a small share of the page from each leader, and requests more only where
//! a share is exhausted. The cost of a page is therefore roughly proportional to its size.
//!
//! A page in partition order fetches a window of partitions in the same way, and sorts its keys. The
//! window grows where keys are sparse, so empty partitions cost no requests of their own.

mod merge;
mod page;
mod range;
#[cfg(test)]
mod tests;

use placement::PartitionId;

use self::merge::{Merge, Next};
pub use self::page::KeyPage;
use self::page::PageBuilder;
pub use self::range::{ForwardRange, KeyRange, ScanResult};
use crate::partition::RecordError;

/// A window of several partitions is sized for at least this many keys. Below that, a second request
/// costs more than the extra keys.
const WINDOW_KEYS_MIN: u32 = 32;
/// A window with too many keys shrinks to the partitions of one in this many of the keys found.
const WINDOW_SHRINK: usize = 8;

/// One node's result, with the partitions that it covers.
pub type NodeResult = (Vec<PartitionId>, ScanResult);

/// The partitions' leaders, as one scan reaches them.
pub trait Leaders: Sync {
    type Error: Send;

    fn undecodable(error: RecordError) -> Self::Error;

    fn partition_of(&self, key: &[u8]) -> Result<PartitionId, Self::Error>;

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
    let page = merged(leaders, partitions, range).await?;
    KeyPage::decode(page).map_err(L::undecodable)
}

/// Returns a page with the keys of one partition after another.
pub async fn by_partition<L: Leaders>(
    leaders: &L,
    mut partitions: Vec<PartitionId>,
    range: KeyRange,
) -> Result<KeyPage, L::Error> {
    if range.reverse {
        partitions.reverse();
    }

    let mut start = range.start().cloned();
    if let Some(key) = &start {
        // The previous page's last key identifies the partition to resume in.
        let reached = leaders.partition_of(key)?;
        partitions.retain(|it| if range.reverse { *it <= reached } else { *it >= reached });
        start.take_if(|_| partitions.first() != Some(&reached));
    }

    let mut page = PageBuilder::new(&range);
    let mut density = Density::default();
    let mut remaining = &partitions[..];
    let mut width = 1;
    while !remaining.is_empty() && !page.is_full() {
        let window = &remaining[..width.min(remaining.len())];
        let is_resumed = start.is_some();
        let mut limits = page.rest(&range).with_start(start.take());

        let found = if window.len() == 1 {
            merged(leaders, window.to_vec(), limits).await?
        } else {
            limits.keys_max = window_keys(limits.keys_max).saturating_mul(2);
            limits.bytes_max = range.bytes_max;
            match whole_window(leaders, window, limits).await? {
                Window::Complete(found) => found,
                Window::TooWide { narrower } => {
                    width = narrower;
                    continue;
                }
            }
        };

        // The rest of a partition says little about the size of the others.
        if !is_resumed {
            density.add(window.len(), &found);
        }
        page.extend(found);
        remaining = &remaining[window.len()..];
        width = density.width(page.rest(&range).keys_max, &range);
    }

    KeyPage::decode(page.finish(!remaining.is_empty())).map_err(L::undecodable)
}

/// Merges the leaders' shares into a page in key order.
async fn merged<L: Leaders>(
    leaders: &L,
    partitions: Vec<PartitionId>,
    range: KeyRange,
) -> Result<ScanResult, L::Error> {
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
            Next::Item(key, record) => page.add(key, record),
            Next::Refill(partitions, start) => wanted = Some((partitions, start)),
            Next::End => return Ok(page.finish(false)),
        }
    }
}

/// The result of fetching several partitions whole.
enum Window {
    /// All their keys, in partition order.
    Complete(ScanResult),
    /// Their keys exceed the limits. Try again with this many partitions, which is fewer.
    TooWide { narrower: usize },
}

/// `window` must be in scan order.
async fn whole_window<L: Leaders>(
    leaders: &L,
    window: &[PartitionId],
    limits: KeyRange,
) -> Result<Window, L::Error> {
    let is_reverse = limits.reverse;
    let found = merged(leaders, window.to_vec(), limits).await?;

    let mut indexed = Vec::with_capacity(found.records.len());
    for record in found.records {
        let partition = leaders.partition_of(&record.0)?;
        let is_earlier =
            |it: &PartitionId| if is_reverse { *it > partition } else { *it < partition };
        indexed.push((window.partition_point(is_earlier), record));
    }
    // The sort is stable, so each partition's keys stay in order.
    indexed.sort_by_key(|(index, _)| *index);

    if found.more {
        // If one partition has most of the keys, the next window ends just before it.
        let end = indexed.get(indexed.len() / WINDOW_SHRINK).map_or(0, |(index, _)| *index);
        return Ok(Window::TooWide { narrower: end.clamp(1, window.len() - 1) });
    }
    let records = indexed.into_iter().map(|(_, record)| record).collect();
    Ok(Window::Complete(ScanResult { records, ..ScanResult::default() }))
}

/// Returns how many keys a window should have, so that it probably fills the page.
fn window_keys(keys_left: u32) -> u32 {
    keys_left.saturating_add(keys_left / 4).max(WINDOW_KEYS_MIN)
}

/// What a page has found in the partitions that it has read from their start.
#[derive(Debug, Default)]
struct Density {
    partitions: usize,
    keys: usize,
    bytes: usize,
}

impl Density {
    fn add(&mut self, partitions: usize, found: &ScanResult) {
        self.partitions += partitions;
        self.keys += found.records.len();
        self.bytes += found.records.iter().map(|(key, it)| key.len() + it.len()).sum::<usize>();
    }

    /// Returns the number of partitions for the next window. They should have half of its limits.
    fn width(&self, keys_left: u32, range: &KeyRange) -> usize {
        // A wrong guess on the first page wastes a window only once in a scan.
        if self.keys == 0 && range.start().is_none() {
            return usize::MAX;
        }

        let partitions_with =
            |wanted: u32, found: usize| self.partitions * wanted as usize / found.max(1);
        let by_keys = partitions_with(window_keys(keys_left), self.keys);
        let by_bytes = partitions_with(range.bytes_max / 2, self.bytes);
        by_keys.min(by_bytes).max(1)
    }
}
