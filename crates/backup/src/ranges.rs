//! Reads the pages and the ranges of a backup. In nested results, the outer error is a failure of the whole target.

use std::ops;
use std::sync::Arc;

use backup_format::layout::chunk_path;
use backup_format::{
    ChunkError, ChunkFile, ChunkId, ContentDigest, Item, Layer, Manifest, Naming, Page, Range,
    RangeEntry, layers,
};
use futures_util::stream::{self, BoxStream, StreamExt, TryStreamExt};

use crate::Error;
use crate::damage::{Damage, Loss};
use crate::error::TargetFault;
use crate::target::Target;
use crate::tasks::{run_blocking, spawned};

const PAGES_AHEAD: usize = 4;
const READS_PER_CORE: usize = 2;

/// One item for each readable range, in order.
pub type Ranges<T> = BoxStream<'static, Result<Result<T, Loss>, Error>>;

/// Returns all entries of a manifest.
pub fn all_entries(target: &Target, manifest: &Arc<Manifest>) -> Ranges<RangeEntry> {
    entries(target, manifest, 0..usize::MAX, (Range::ALL, Range::ALL))
}

/// Returns the entries with these indexes that overlap the positions from `first` to `last`. Only their pages are read.
pub fn entries(
    target: &Target,
    manifest: &Arc<Manifest>,
    indexes: ops::Range<usize>,
    (first, last): (Range, Range),
) -> Ranges<RangeEntry> {
    let mut offset = 0;
    let mut next_slice = |count: usize| {
        let [start, end] =
            [indexes.start, indexes.end].map(|it| it.saturating_sub(offset).min(count));
        offset += count;
        start..end
    };

    let pages = manifest.pages.iter().map(|page| (page.clone(), next_slice(page.count)));
    let pages: Vec<_> = pages
        .filter(|(page, slice)| {
            !slice.is_empty() && !page.last.precedes(first) && !last.precedes(page.first)
        })
        .collect();

    let target = target.clone();
    let manifest = Arc::clone(manifest);
    let inline =
        next_slice(manifest.ranges.len()).map(move |index| Ok(Ok(manifest.ranges[index].clone())));
    let paged = stream::iter(pages)
        .map(move |(page, slice)| spawned(page_slice(target.clone(), page, slice)));
    let paged =
        paged.buffered(PAGES_AHEAD).map_ok(|entries| stream::iter(entries).map(Ok)).try_flatten();

    let is_outside = move |it: &RangeEntry| it.range.precedes(first) || last.precedes(it.range);
    paged
        .chain(stream::iter(inline))
        .try_filter(move |it| std::future::ready(!it.as_ref().is_ok_and(is_outside)))
        .boxed()
}

async fn page_slice(
    target: Target,
    page: Page,
    slice: ops::Range<usize>,
) -> Result<Vec<Result<RangeEntry, Loss>>, Error> {
    // An estimate, whose sum over all slices is exact.
    let records_before =
        |index: usize| page.content.records.saturating_mul(index as u64) / page.count as u64;
    let ranges = slice.len();
    let records = records_before(slice.end) - records_before(slice.start);
    Ok(match read_page(&target, page).await? {
        Ok(mut entries) => entries.drain(slice).map(Ok).collect(),
        Err(damage) => vec![Err(Loss { damage, ranges, records })],
    })
}

pub async fn read_page(
    target: &Target,
    page: Page,
) -> Result<Result<Vec<RangeEntry>, Damage>, Error> {
    read_chunk(target, page.chunk.id, move |file, naming| page.unpack(file, naming)).await
}

/// Returns how many ranges to read at a time to keep the local cores busy.
pub fn local_concurrency() -> usize {
    READS_PER_CORE * std::thread::available_parallelism().map_or(1, usize::from).clamp(2, 32)
}

/// Reads the records of each entry.
pub fn with_records(
    target: &Target,
    entries: Ranges<RangeEntry>,
    concurrency: usize,
) -> Ranges<(RangeEntry, Vec<Item>)> {
    let target = target.clone();
    let read = move |entry: Result<RangeEntry, Loss>| {
        let target = target.clone();
        spawned(async move {
            Ok(match entry {
                Ok(entry) => records(&target, &entry).await?.map(|records| (entry, records)),
                Err(loss) => Err(loss),
            })
        })
    };
    entries.map_ok(read).try_buffered(concurrency).boxed()
}

/// Reads the records of a range, and verifies their digest against the manifest.
pub async fn records(
    target: &Target,
    entry: &RangeEntry,
) -> Result<Result<Vec<Item>, Loss>, Error> {
    let range = entry.range;
    let want = entry.content;
    let lost = |damage| Ok(Err(Loss { damage, ranges: 1, records: want.records }));
    let unpacked = match chunks(target, &entry.chunks).await? {
        Ok(unpacked) => unpacked,
        Err(damage) => return lost(damage),
    };
    if let Some(records) =
        run_blocking(move || Some(layers::merge(range, &unpacked)).filter(|it| digest(it) == want))
            .await?
    {
        return Ok(Ok(records));
    }
    let chunk = entry.chunks.last().expect("checked when the entry was read").id;
    let defect = Some("the chunk is intact, but its records do not match the manifest".to_owned());
    lost(Damage { chunk, defect, is_denied: false }.marked(target).await)
}

/// Reads and unpacks the chunks of a range. Marks each damaged chunk, and returns the first damage.
pub async fn chunks(
    target: &Target,
    layers: &[Layer],
) -> Result<Result<Vec<Vec<Item>>, Damage>, Error> {
    let mut unpacked = Vec::with_capacity(layers.len());
    for &Layer { id, bytes: _ } in layers {
        match read_chunk(target, id, move |file, naming| ChunkFile::unpack(id, file, naming))
            .await?
        {
            Ok(items) => unpacked.push(Ok(items)),
            Err(damage) => unpacked.push(Err(damage.marked(target).await)),
        }
    }
    Ok(unpacked.into_iter().collect())
}

async fn read_chunk<T: Send + 'static>(
    target: &Target,
    chunk: ChunkId,
    unpack: impl FnOnce(&[u8], Naming) -> Result<T, ChunkError> + Send + 'static,
) -> Result<Result<T, Damage>, Error> {
    let naming = target.naming();
    let unpacked = match target.try_read(&chunk_path(chunk)).await? {
        Ok(Some(file)) => run_blocking(move || unpack(&file, naming))
            .await?
            .map_err(|error| Some(error.to_string())),
        Ok(None) => Err(None),
        Err(error) => {
            let is_denied = error.target_fault == Some(TargetFault::Denied);
            return Ok(Err(Damage { chunk, defect: Some(error.message), is_denied }));
        }
    };
    Ok(unpacked.map_err(|defect| Damage { chunk, defect, is_denied: false }))
}

/// Computes the count and digest of the records.
pub fn digest(records: &[Item]) -> ContentDigest {
    let mut digest = ContentDigest::default();
    records.iter().for_each(|record| digest.add(record.as_bytes()));
    digest
}
