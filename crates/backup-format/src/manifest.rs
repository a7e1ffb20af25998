//! The manifest, which lists the contents of a backup. A backup exists only once its manifest does.

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::chunk::{ChunkFile, ChunkId};
use crate::digest::ContentDigest;
use crate::encryption::Naming;
use crate::layout::FileSizes;
use crate::page::{Page, RangeEntry};
use crate::position::Range;

/// A manifest without pages keeps the format that all releases read.
const FORMAT_WITHOUT_PAGES: u32 = 1;
const FORMAT: u32 = 2;
/// A finished manifest itself lists at most this fraction of a page.
const INLINE_DIVISOR: usize = 16;
/// The number of SHA-256 hex digits in the name: enough to detect accidental corruption.
pub(crate) const NAME_DIGITS: usize = 12;

/// The description of one backup, stored as JSON. Earlier releases ignore unknown fields, so a
/// field that a restore does not need keeps the format version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The manifest format version.
    format: u32,
    /// The ID of the source cluster.
    pub cluster: String,
    /// When the cut was requested or the first partition was read, in Unix milliseconds. The backup
    /// includes every write acknowledged before that.
    pub began_ms: u64,
    /// When the last partition had been read.
    pub ended_ms: u64,
    /// The digest of all records.
    pub content: ContentDigest,
    /// An upper bound on the versions of the records.
    pub version: u64,
    /// The point at which each partition was read.
    pub partitions: Vec<PartitionPoint>,
    /// Partitions that were unreadable, entirely or in part.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_partitions: Vec<u32>,
    /// The kind of cut at which the partitions were read.
    #[serde(default, skip_serializing_if = "CutKind::is_none")]
    pub cut: CutKind,
    /// Whether the backup is known to be at risk of having only a part of a transaction.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_split_transactions: bool,
    /// Whether the times are the cluster's, rather than those of the machine that wrote the backup.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_cluster_time: bool,
    /// The pages that list the first ranges with records, in order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pages: Vec<Page>,
    /// The ranges that follow those in the pages.
    pub ranges: Vec<RangeEntry>,
}

/// How the points at which the partitions were read relate to each other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CutKind {
    /// Each partition was read at a point of its own.
    #[default]
    None,
    /// Each transaction is whole or absent.
    Atomic,
    /// The backup is the cluster's state at one instant.
    Instant,
}

impl CutKind {
    /// Returns the name that the manifest uses.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Atomic => "atomic",
            Self::Instant => "instant",
        }
    }

    fn is_none(&self) -> bool {
        *self == Self::None
    }
}

/// The point at which a partition was read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionPoint {
    pub partition: u32,
    /// The index of the last log entry that the backup includes.
    pub index: u64,
    /// The last version that the partition had assigned.
    pub version: u64,
    /// The partition's clock, in Unix milliseconds. Records that had expired by then are omitted.
    pub clock_ms: u64,
    /// The node from which the partition was read.
    pub node: String,
    /// Whether the data may be stale, because the node could not be confirmed to be up to date.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_be_old: bool,
    /// Set if the partition was recording its changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cursor: Option<String>,
    /// How often an operator had discarded unreadable keys of the partition.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub discards: u32,
}

fn is_zero(count: &u32) -> bool {
    *count == 0
}

/// Why a manifest file is invalid.
#[derive(Debug, Error)]
pub enum ManifestError {
    /// The contents do not match the checksum in the name.
    #[error("corrupt manifest: the checksum does not match its file name")]
    Checksum,
    /// The manifest was written by a newer version.
    #[error(
        "manifest format {0} is not supported: this version of kvctl reads formats up to {FORMAT}"
    )]
    Newer(u32),
    /// The manifest is unparsable or inconsistent.
    #[error("invalid manifest: {0}")]
    Malformed(String),
}

impl Manifest {
    /// Creates a manifest without partitions and ranges.
    #[must_use]
    pub fn new(cluster: String, began_ms: u64) -> Self {
        Self {
            format: FORMAT_WITHOUT_PAGES,
            cluster,
            began_ms,
            ended_ms: began_ms,
            content: ContentDigest::default(),
            version: 0,
            partitions: Vec::new(),
            missing_partitions: Vec::new(),
            cut: CutKind::None,
            may_split_transactions: false,
            has_cluster_time: false,
            pages: Vec::new(),
            ranges: Vec::new(),
        }
    }

    /// Adds the next range. Returns a page to store, if one is full.
    #[must_use]
    pub fn push(
        &mut self,
        entry: RangeEntry,
        sizes: FileSizes,
        naming: Naming,
    ) -> Option<ChunkFile> {
        self.content.merge(&entry.content);
        self.ranges.push(entry);
        self.page_if_over(sizes.page_ranges - 1, naming)
    }

    /// Returns the last page to store, unless few ranges are left.
    #[must_use]
    pub fn finish(&mut self, sizes: FileSizes, naming: Naming) -> Option<ChunkFile> {
        self.page_if_over(sizes.page_ranges / INLINE_DIVISOR, naming)
    }

    fn page_if_over(&mut self, ranges_max: usize, naming: Naming) -> Option<ChunkFile> {
        if self.ranges.len() <= ranges_max {
            return None;
        }
        let (page, file) = Page::pack(&std::mem::take(&mut self.ranges), naming)?;
        self.format = FORMAT;
        self.pages.push(page);
        Some(file)
    }

    /// Adds the manifest of further partitions, which were read at the same cut and follow the
    /// partitions so far. May return a page to store.
    #[must_use]
    pub fn append(&mut self, later: Self, sizes: FileSizes, naming: Naming) -> Option<ChunkFile> {
        let page = self
            .page_if_over(if later.pages.is_empty() { sizes.page_ranges - 1 } else { 0 }, naming);
        self.format = self.format.max(later.format);
        if self.cluster.is_empty() {
            self.cluster = later.cluster;
        }
        self.ended_ms = self.ended_ms.max(later.ended_ms);
        self.content.merge(&later.content);
        self.version = self.version.max(later.version);
        self.partitions.extend(later.partitions);
        self.missing_partitions.extend(later.missing_partitions);
        self.may_split_transactions |= later.may_split_transactions;
        self.pages.extend(later.pages);
        self.ranges.extend(later.ranges);
        page
    }

    /// Returns the number of ranges, including those in pages.
    #[must_use]
    pub fn range_count(&self) -> usize {
        self.pages.iter().map(|page| page.count).sum::<usize>() + self.ranges.len()
    }

    /// Returns the partitions that may lack acknowledged writes.
    #[must_use]
    pub fn stale_partitions(&self) -> Vec<u32> {
        self.partitions.iter().filter(|it| it.may_be_old).map(|it| it.partition).collect()
    }

    /// Returns the checksum that the file name must end with, and the file contents.
    #[must_use]
    pub fn encode(&self, naming: Naming) -> (String, Vec<u8>) {
        let bytes = serde_json::to_vec(self).expect("a manifest has only strings and numbers");
        (checksum(&bytes, naming), bytes)
    }

    /// Decodes a manifest, and verifies it against the checksum at the end of `name`.
    pub fn decode(name: &str, bytes: &[u8], naming: Naming) -> Result<Self, ManifestError> {
        #[derive(Deserialize)]
        struct Head {
            format: u32,
        }
        if !name.ends_with(&checksum(bytes, naming)) {
            return Err(ManifestError::Checksum);
        }
        let malformed = |error: serde_json::Error| ManifestError::Malformed(error.to_string());
        let Head { format } = serde_json::from_slice(bytes).map_err(malformed)?;
        if format > FORMAT {
            return Err(ManifestError::Newer(format));
        }
        let manifest: Self = serde_json::from_slice(bytes).map_err(malformed)?;
        manifest.check().map_err(|reason| ManifestError::Malformed(reason.to_owned()))?;
        Ok(manifest)
    }

    /// Returns the page that may have an entry that covers `range`.
    #[must_use]
    pub fn page_for(&self, range: Range) -> Option<&Page> {
        self.pages
            .get(self.pages.partition_point(|it| it.last.precedes(range)))
            .filter(|it| it.may_overlap(range))
    }

    fn check(&self) -> Result<(), &'static str> {
        let mut content = ContentDigest::default();
        self.ranges.iter().for_each(|range| content.merge(&range.content));
        self.pages.iter().for_each(|page| content.merge(&page.content));
        if content != self.content {
            return Err("the digests of the ranges do not add up to the total");
        }
        if self.ranges.iter().any(|range| range.chunks.is_empty()) {
            return Err("a range has no chunk");
        }
        if self.pages.iter().any(|page| u32::try_from(page.count).is_err()) {
            return Err("a page has too many ranges");
        }
        let spans = self
            .pages
            .iter()
            .map(|it| (it.first, it.last))
            .chain(self.ranges.iter().map(|it| (it.range, it.range)));
        match spans.is_sorted_by(|(_, last), (next, _)| last.precedes(*next)) {
            true => Ok(()),
            false => Err("the ranges overlap"),
        }
    }
}

fn checksum(bytes: &[u8], naming: Naming) -> String {
    let mut digits = ChunkId::of(bytes, naming).to_string();
    digits.truncate(NAME_DIGITS);
    digits
}
