//! Pages: the range entries of a large backup, stored as chunks so that its manifest stays small.

use serde::{Deserialize, Serialize};

use crate::chunk::{ChunkError, ChunkFile, ChunkId};
use crate::digest::ContentDigest;
use crate::encryption::Naming;
use crate::position::Range;

const MAGIC: &[u8] = b"ringkv page 1\n";

/// A manifest's reference to a page.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    pub first: Range,
    pub last: Range,
    /// The number of ranges.
    pub count: usize,
    /// The digest of the ranges' records.
    pub content: ContentDigest,
    pub chunk: Layer,
}

/// A range of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeEntry {
    pub range: Range,
    /// The digest of the range's records.
    pub content: ContentDigest,
    /// The base chunk with all records, followed by the patches, oldest first.
    pub chunks: Vec<Layer>,
}

/// A chunk of a range.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Layer {
    pub id: ChunkId,
    /// The size of the chunk file.
    pub bytes: u64,
}

impl Page {
    /// Encodes sorted entries. Returns `None` if there are none.
    pub(crate) fn pack(entries: &[RangeEntry], naming: Naming) -> Option<(Self, ChunkFile)> {
        let mut plain = MAGIC.to_vec();
        serde_json::to_writer(&mut plain, entries).expect("an entry has only strings and numbers");
        let file = ChunkFile::compress(&plain, naming);
        Some((Self::of(entries, Layer::of(&file))?, file))
    }

    /// Verifies that `file` is this page, and decodes its entries.
    pub fn unpack(&self, file: &[u8], naming: Naming) -> Result<Vec<RangeEntry>, ChunkError> {
        let json = ChunkFile::decompress(self.chunk.id, file, MAGIC, naming)?;
        let entries: Vec<RangeEntry> =
            serde_json::from_slice(&json).map_err(|_| ChunkError::Format)?;
        let is_valid = Self::of(&entries, self.chunk.clone()).as_ref() == Some(self)
            && entries.iter().all(|it| !it.chunks.is_empty())
            && entries.is_sorted_by(|one, next| one.range.precedes(next.range));
        if is_valid { Ok(entries) } else { Err(ChunkError::Format) }
    }

    /// Returns whether an entry of the page may overlap `range`.
    #[must_use]
    pub fn may_overlap(&self, range: Range) -> bool {
        !self.last.precedes(range) && !range.precedes(self.first)
    }

    fn of(entries: &[RangeEntry], chunk: Layer) -> Option<Self> {
        let mut content = ContentDigest::default();
        entries.iter().for_each(|entry| content.merge(&entry.content));
        Some(Self {
            first: entries.first()?.range,
            last: entries.last()?.range,
            count: entries.len(),
            content,
            chunk,
        })
    }
}

impl RangeEntry {
    /// Finds the entry that covers `range` among sorted entries.
    #[must_use]
    pub fn covering(entries: &[Self], range: Range) -> Option<&Self> {
        entries
            .get(entries.partition_point(|it| it.range.precedes(range)))
            .filter(|it| it.range.covers(range))
    }
}

impl Layer {
    #[must_use]
    pub fn of(file: &ChunkFile) -> Self {
        Self { id: file.id, bytes: file.bytes.len() as u64 }
    }
}
