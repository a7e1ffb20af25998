//! The chunks that a target has, in 12 bytes each. A target for 24 TiB has tens of millions.

use std::ops::Range;

use backup_format::layout::{CHUNKS, is_hex};
use backup_format::{ChunkId, Layer};
use futures_util::stream::{self, BoxStream, StreamExt, TryStreamExt};

use crate::Error;
use crate::damage::Marks;
use crate::target::Target;
use crate::tasks::spawned;

/// Number of directories that are listed at a time.
const LISTINGS_MAX: usize = 8;

/// Chunks are identified by 64 bits. A collision can only keep a chunk that is not needed.
#[derive(Debug)]
pub struct Inventory {
    /// Sorted, and indexed by the first byte of the ID.
    shards: Vec<Vec<Slot>>,
    pub marks: Marks,
}

#[derive(Clone, Copy, Debug)]
struct Slot {
    rest: [u8; 7],
    is_needed: bool,
    bytes: u32,
}

impl Inventory {
    pub async fn of(target: &Target) -> Result<Self, Error> {
        let mut shards = vec![Vec::new(); 256];
        let mut directories = stored_chunks(target).await?;
        while let Some(chunks) = directories.try_next().await? {
            let slot = |it: &Layer| Slot {
                rest: split(it.id).1,
                is_needed: false,
                bytes: it.bytes.try_into().unwrap_or(0),
            };
            if let Some(first) = chunks.first() {
                shards[split(first.id).0] = chunks.iter().map(slot).collect();
            }
        }
        Ok(Self { shards, marks: Marks::of(target).await? })
    }

    /// Returns whether the chunk exists, with the right size.
    pub fn has(&self, chunk: &Layer) -> bool {
        let (shard, slots) = self.find(chunk.id);
        self.shards[shard][slots].iter().any(|it| u64::from(it.bytes) == chunk.bytes)
    }

    /// Returns whether all chunks exist, and none is known to be damaged.
    pub fn is_intact(&self, chunks: &[Layer]) -> bool {
        chunks.iter().all(|it| self.has(it) && !self.marks.0.contains(&it.id))
    }

    pub fn set_needed(&mut self, id: ChunkId) {
        let (shard, slots) = self.find(id);
        self.shards[shard][slots].iter_mut().for_each(|it| it.is_needed = true);
    }

    /// Returns `None` for a chunk that is not in the inventory.
    pub fn is_needed(&self, id: ChunkId) -> Option<bool> {
        let (shard, slots) = self.find(id);
        self.shards[shard][slots].first().map(|it| it.is_needed)
    }

    /// Returns the number and the total size of the chunks that are not needed.
    pub fn unneeded(&self) -> (u64, u64) {
        let slots = self.shards.iter().flatten().filter(|it| !it.is_needed);
        slots.fold((0, 0), |(count, bytes), it| (count + 1, bytes + u64::from(it.bytes)))
    }

    fn find(&self, id: ChunkId) -> (usize, Range<usize>) {
        let (shard, rest) = split(id);
        let start = self.shards[shard].partition_point(|it| it.rest < rest);
        (
            shard,
            start
                ..start
                    + self.shards[shard][start..].iter().take_while(|it| it.rest == rest).count(),
        )
    }
}

fn split(id: ChunkId) -> (usize, [u8; 7]) {
    let [first, rest @ ..] = id.fingerprint().to_be_bytes();
    (first.into(), rest)
}

/// Lists the chunks of each directory, sorted by ID. Other files are ignored.
pub async fn stored_chunks(
    target: &Target,
) -> Result<BoxStream<'static, Result<Vec<Layer>, Error>>, Error> {
    let mut directories = target.children(CHUNKS).await?.directories;
    let target = target.clone();
    directories.retain(|name| is_hex(name, 2));
    Ok(stream::iter(directories)
        .map(move |name| spawned(list(target.clone(), name)))
        .buffered(LISTINGS_MAX)
        .boxed())
}

async fn list(target: Target, directory: String) -> Result<Vec<Layer>, Error> {
    let files = target
        .list(&format!("{CHUNKS}/{directory}"))
        .await?
        .into_iter()
        .filter(|it| it.name.starts_with(&directory));
    let mut chunks: Vec<_> =
        files.filter_map(|it| Some(Layer { id: it.name.parse().ok()?, bytes: it.bytes })).collect();
    chunks.sort_unstable_by_key(|it| it.id);
    Ok(chunks)
}
