//! Reads a range of a backup from its chunks, and writes the changes to a range.

use std::fmt;
use std::sync::Arc;

use backup_format::layers::{self, Change};
use backup_format::layout::chunk_path;
use backup_format::{
    ChunkFile, ChunkId, ContentDigest, Item, Layer, Range, RangeContent, RangeEntry,
};

use super::target::Target;
use crate::{Error, Observer};

/// A missing or corrupt chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    pub chunk: ChunkId,
    pub reason: String,
}

impl fmt::Display for Damage {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}: {}", chunk_path(self.chunk), self.reason)
    }
}

/// The result of writing a range.
#[derive(Debug)]
pub struct WrittenRange {
    /// The range's entry in the manifest.
    pub entry: RangeEntry,
    /// Bytes written to the target.
    pub bytes: u64,
}

/// Reads and unpacks the chunks of a range. The outer error is an I/O failure of the target.
pub async fn chunks(
    target: &Target,
    layers: &[Layer],
) -> Result<Result<Vec<Vec<Item>>, Damage>, Error> {
    let mut unpacked = Vec::with_capacity(layers.len());
    for &Layer { id, bytes: _ } in layers {
        let Some(file) = target.read(&chunk_path(id)).await? else {
            return Ok(Err(Damage { chunk: id, reason: "the chunk is missing".to_owned() }));
        };
        match run_blocking(move || ChunkFile::unpack(id, &file)).await? {
            Ok(items) => unpacked.push(items),
            Err(error) => return Ok(Err(Damage { chunk: id, reason: error.to_string() })),
        }
    }
    Ok(Ok(unpacked))
}

/// Reads the records of a range, and verifies their digest against the manifest.
pub async fn records(
    target: &Target,
    entry: &RangeEntry,
) -> Result<Result<Vec<Item>, Damage>, Error> {
    let unpacked = match chunks(target, &entry.chunks).await? {
        Ok(unpacked) => unpacked,
        Err(damage) => return Ok(Err(damage)),
    };
    let (range, want) = (entry.range, entry.content);
    let merged = run_blocking(move || {
        let records = layers::merge(range, &unpacked);
        (digest(&records) == want).then_some(records)
    });
    let chunk = entry.chunks.first().expect("checked when the manifest was read").id;
    let reason = "the chunk is intact, but its records do not match the manifest".to_owned();
    Ok(merged.await?.ok_or(Damage { chunk, reason }))
}

/// Writes a range, and reuses chunks where possible. `before` is an earlier entry that covers the
/// range.
pub async fn write(
    target: Target,
    before: Option<RangeEntry>,
    RangeContent { range, items }: RangeContent,
    observer: Arc<dyn Observer>,
) -> Result<WrittenRange, Error> {
    let layers = before.as_ref().map(|entry| entry.chunks.clone()).unwrap_or_default();
    let (items, content) = run_blocking(move || {
        let content = digest(&items);
        (items, content)
    })
    .await?;
    if before.is_some_and(|entry| entry.range == range && entry.content == content) {
        return Ok(WrittenRange { entry: RangeEntry { range, content, chunks: layers }, bytes: 0 });
    }
    let unpacked = chunks(&target, &layers).await?.unwrap_or_else(|damage| {
        observer.note(&format!("{damage}; rewriting its range"));
        Vec::new()
    });
    let (after, file) = run_blocking(move || packed(range, &unpacked, &items)).await?;
    let mut entry = RangeEntry { range, content, chunks: layers };
    let Some(file) = file else { return Ok(WrittenRange { entry, bytes: 0 }) };
    entry.chunks.truncate(after);
    entry.chunks.push(Layer { id: file.id, bytes: file.bytes.len() as u64 });
    let bytes = store(&target, file).await?;
    Ok(WrittenRange { entry, bytes })
}

/// Returns how many of the old chunks to keep, and the new chunk to add after them, if any.
fn packed(range: Range, unpacked: &[Vec<Item>], items: &[Item]) -> (usize, Option<ChunkFile>) {
    match layers::change(range, unpacked, items) {
        Change::Unchanged => (unpacked.len(), None),
        Change::Patch { after, items } => (after, Some(ChunkFile::pack(&items))),
        Change::Full => (0, Some(ChunkFile::pack(items))),
    }
}

/// Stores a chunk, unless an intact copy already exists. Returns the number of bytes written.
async fn store(target: &Target, ChunkFile { id, bytes }: ChunkFile) -> Result<u64, Error> {
    let path = chunk_path(id);
    if target.read(&path).await? == Some(bytes.clone()) {
        return Ok(0);
    }
    let length = bytes.len() as u64;
    target.write(&path, bytes).await?;
    Ok(length)
}

/// Computes the count and digest of the records.
pub fn digest(records: &[Item]) -> ContentDigest {
    let mut digest = ContentDigest::default();
    records.iter().for_each(|record| digest.add(record.as_bytes()));
    digest
}

/// Runs CPU-intensive work on the blocking thread pool.
pub async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Error> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|interrupted| Error::other(interrupted.to_string()))
}
