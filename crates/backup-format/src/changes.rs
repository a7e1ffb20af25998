//! Change files: the recovery points of a continuous backup. `docs/data-layout.md` describes the format.
//!
//! A partition's state at a point is a full read of it, followed by all *runs* of changed records with a later version. The
//! full read is the *base* backup, or an *image* if changes were lost after the base. It may be from any moment between
//! two points, because the next run has every key that was written since the previous point.

mod overlay;
#[cfg(test)]
mod tests;

use bytes::{Buf, BufMut, Bytes};
use serde::{Deserialize, Serialize};

use crate::{ChunkError, ChunkFile, ChunkId, CutKind, Item, Naming};

pub use overlay::{Merge, Overlay};

const POINT_MAGIC: &[u8] = b"ringkv changes 1\n";
const PART_MAGIC: &[u8] = b"ringkv runs 1\n";
const CHECKSUM_DIGITS: usize = 64;

/// Describes a recovery point.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Point {
    pub cluster: String,
    /// The points of a cluster have consecutive numbers.
    pub number: u64,
    /// The checksum of the previous change file.
    pub previous: Option<ChunkId>,
    pub history: HistoryStart,
    /// The point has every write that was acknowledged before this time, in Unix milliseconds.
    pub began_ms: u64,
    /// It has no write that was sent after this time.
    pub ended_ms: u64,
    /// The shortest interval that the archiver could sustain.
    pub interval_ms_min: u64,
    pub span: SpanStart,
    /// `None` until a base backup has finished.
    pub base: Option<Base>,
    pub cut: CutKind,
    /// The partitions that may lack acknowledged writes.
    pub stale_partitions: Vec<u32>,
    pub may_split_transactions: bool,
    /// The number of records in the runs and images of this point and all earlier points.
    pub records_total: u64,
    /// The runs that precede those in the change file itself, oldest first.
    pub parts: Vec<PartRef>,
    pub images: Vec<Image>,
    /// The previous point's sum, or else a random number, plus the [fingerprints](PartName::fingerprint)
    /// and sizes of all parts of this point. Two sums show whether a listing has all parts between their points.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parts_sum: Option<u64>,
    /// Whether the target lets one archiver overwrite the change file of another.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_be_overwritten: bool,
}

/// The start of a history: a period in which the cluster has lost no write. Only versions of the same history can be compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryStart {
    /// The number of the first point.
    pub first: u64,
    pub began_ms: u64,
    pub recoveries: u64,
}

/// The first of the consecutive points that have the same base, are equally complete, and have no gap between them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpanStart {
    pub number: u64,
    pub ended_ms: u64,
    pub follows_gap: bool,
}

/// The backup on which a point builds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Base {
    pub name: String,
    /// The backup includes all changes up to the point with this number.
    pub after: u64,
    /// That point's `records_total`.
    pub records_total: u64,
}

/// A file of runs that did not fit in a change file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartRef {
    /// The number of the next point when the file was begun.
    pub number: u64,
    pub id: ChunkId,
    pub partitions: Vec<u32>,
    pub records: u64,
    /// The size of the file before encryption.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
}

/// What a listing shows of a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PartName {
    pub number: u64,
    pub id: ChunkId,
}

/// All records of a partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    pub partition: u32,
    pub version: u64,
    /// A base that has reached this version makes the image unnecessary.
    pub since: u64,
    pub parts: Vec<PartRef>,
}

/// How far a partition has been read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionProgress {
    /// `None` if the partition has not been read in this history.
    pub cursor: Option<String>,
    pub version: u64,
    /// All changes after this version are stored.
    pub since: u64,
    /// Whether an image has reached `since`.
    pub has_image: bool,
}

/// Records and tombstones of a partition at one version, in any order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Run {
    pub partition: u32,
    pub version: u64,
    pub records: u32,
    items: Bytes,
}

/// Encodes runs.
#[derive(Clone, Debug, Default)]
pub struct RunBuffer {
    bytes: Vec<u8>,
    partitions: Vec<u32>,
    records: u64,
}

/// A decoded change file.
#[derive(Clone, Debug)]
pub struct ChangeFile {
    pub checksum: ChunkId,
    pub point: Point,
    /// JSON, which a restore needs from only one of thousands of files.
    progress: Bytes,
    /// Oldest first.
    pub runs: Vec<Run>,
}

impl Point {
    /// Returns whether the point has all acknowledged writes, and only whole transactions.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.base.is_some() && self.stale_partitions.is_empty() && !self.may_split_transactions
    }

    /// Returns the parts of the runs and of the images.
    pub fn all_parts(&self) -> impl Iterator<Item = &PartRef> {
        self.parts.iter().chain(self.images.iter().flat_map(|it| &it.parts))
    }
}

impl PartitionProgress {
    /// Returns whether the stored changes continue a base with this version of the partition.
    #[must_use]
    pub fn continues(&self, base_version: u64) -> bool {
        self.cursor.is_some() && (self.has_image || base_version >= self.since)
    }
}

impl Run {
    pub fn items(&self) -> Result<Vec<Item>, ChunkError> {
        crate::chunk::decode_items(self.items.clone())
    }

    fn decode_all(mut bytes: Bytes) -> Result<Vec<Self>, ChunkError> {
        let take = |bytes: &mut Bytes| {
            let partition = bytes.try_get_u32_le().ok()?;
            let version = bytes.try_get_u64_le().ok()?;
            let records = bytes.try_get_u32_le().ok()?;
            let length = bytes.try_get_u32_le().ok()? as usize;
            (length <= bytes.len()).then(|| Self {
                partition,
                version,
                records,
                items: bytes.split_to(length),
            })
        };
        std::iter::from_fn(|| {
            bytes.has_remaining().then(|| take(&mut bytes).ok_or(ChunkError::Format))
        })
        .collect()
    }
}

impl RunBuffer {
    /// Adds a run of less than 4 GiB, unless it is empty.
    pub fn push(&mut self, partition: u32, version: u64, items: &[Item]) {
        if items.is_empty() {
            return;
        }
        self.bytes.put_u32_le(partition);
        self.bytes.put_u64_le(version);
        self.bytes.put_u32_le(items.len() as u32);
        self.bytes.put_u32_le(items.iter().map(|it| it.as_bytes().len() as u32).sum());
        items.iter().for_each(|it| self.bytes.put_slice(it.as_bytes()));
        self.partitions.push(partition);
        self.records += items.len() as u64;
    }

    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes.len()
    }

    #[must_use]
    pub fn records(&self) -> u64 {
        self.records
    }

    #[must_use]
    pub fn has(&self, partition: u32) -> bool {
        self.partitions.contains(&partition)
    }

    #[must_use]
    pub fn into_part(self, number: u64, naming: Naming) -> (PartRef, Bytes) {
        let ChunkFile { id, bytes } =
            ChunkFile::compress(&[PART_MAGIC, &self.bytes].concat(), naming);
        let part = PartRef {
            number,
            id,
            partitions: self.partitions,
            records: self.records,
            bytes: Some(bytes.len() as u64),
        };
        (part, bytes)
    }

    /// Returns a change file with its checksum.
    #[must_use]
    pub fn into_change_file(
        self,
        point: &Point,
        progress: &[PartitionProgress],
    ) -> (ChunkId, Bytes) {
        let [point, progress] = [serde_json::to_vec(point), serde_json::to_vec(progress)]
            .map(|it| it.expect("there are only strings and numbers"));
        let plain = [POINT_MAGIC, &point, b"\n", &progress, b"\n", &self.bytes].concat();
        let ChunkFile { id, bytes } = ChunkFile::compress(&plain, Naming::PLAIN);
        (id, [id.to_string().as_bytes(), &bytes].concat().into())
    }
}

impl PartName {
    #[must_use]
    pub fn fingerprint(self) -> u64 {
        self.id.fingerprint() ^ self.number
    }
}

impl PartRef {
    #[must_use]
    pub fn name(&self) -> PartName {
        PartName { number: self.number, id: self.id }
    }

    /// Verifies that `file` is this part, and returns its runs, oldest first.
    pub fn unpack(&self, file: &[u8], naming: Naming) -> Result<Vec<Run>, ChunkError> {
        Run::decode_all(ChunkFile::decompress(self.id, file, PART_MAGIC, naming)?)
    }
}

impl ChangeFile {
    /// Only an intact file of another version gives [`ChunkError::Format`].
    pub fn decode(file: &[u8]) -> Result<Self, ChunkError> {
        let (digits, body) = file.split_at(CHECKSUM_DIGITS.min(file.len()));
        let checksum = str::from_utf8(digits).ok().and_then(|it| it.parse().ok());
        let checksum = checksum
            .ok_or_else(|| ChunkError::Checksum { found: ChunkId::of(body, Naming::PLAIN) })?;
        let plain = ChunkFile::decompress(checksum, body, POINT_MAGIC, Naming::PLAIN)?;
        let [point, progress, runs] = plain.splitn(3, |it| *it == b'\n').collect::<Vec<_>>()[..]
        else {
            return Err(ChunkError::Format);
        };

        let point: Point = serde_json::from_slice(point).map_err(|_| ChunkError::Format)?;
        let after = point.base.as_ref().map_or(0, |base| base.after);
        if after.max(point.span.number) > point.number {
            return Err(ChunkError::Format);
        }

        Ok(Self {
            checksum,
            point,
            progress: plain.slice_ref(progress),
            runs: Run::decode_all(plain.slice_ref(runs))?,
        })
    }

    /// Returns an entry for each partition.
    pub fn progress(&self) -> Result<Vec<PartitionProgress>, ChunkError> {
        let progress = serde_json::from_slice::<Vec<_>>(&self.progress).ok();
        progress.filter(|it| it.len().is_power_of_two()).ok_or(ChunkError::Format)
    }
}
