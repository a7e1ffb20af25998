//! The manifest: what a backup consists of. Without it there is none.

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::chunk::ChunkId;
use crate::digest::ContentDigest;
use crate::position::Range;

const FORMAT: u32 = 1;
/// How much of the SHA-256 stands in the name: enough to find accidents.
const NAME_DIGITS: usize = 12;

/// What a backup consists of.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// Number of this layout.
    format: u32,
    /// The cluster that it is of.
    pub cluster: String,
    /// When the first partition was read, in unix milliseconds. Everything acknowledged before is in.
    pub began_ms: u64,
    /// When the last partition had been read.
    pub ended_ms: u64,
    /// What it has in all.
    pub content: ContentDigest,
    /// No version in it is higher.
    pub version: u64,
    /// The moment at which each partition was read.
    pub partitions: Vec<PartitionPoint>,
    /// Partitions that could not be read, or only in part.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_partitions: Vec<u32>,
    /// All ranges with records, in order.
    pub ranges: Vec<RangeEntry>,
}

/// A partition as it was read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionPoint {
    /// Its number.
    pub partition: u32,
    /// The last entry of its log that is in, and none after it.
    pub index: u64,
    /// The last version that it had given out.
    pub version: u64,
    /// What time it was for the partition, in unix milliseconds. What had expired by then is left out.
    pub clock_ms: u64,
    /// The node that it was read from.
    pub node: String,
    /// Nobody could say whether the node had everything.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_be_old: bool,
}

/// A range of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeEntry {
    /// The positions of its records.
    pub range: Range,
    /// What it has.
    pub content: ContentDigest,
    /// Its chunks: the first has all of its records, each further one what changed since.
    pub chunks: Vec<Layer>,
}

/// A chunk of a range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layer {
    /// Its name.
    pub id: ChunkId,
    /// Length of its file.
    pub bytes: u64,
}

/// Why a file is not the manifest that its name says.
#[derive(Debug, Error)]
pub enum ManifestError {
    /// The bytes are others than those that were written.
    #[error("corrupt manifest: the checksum does not match its file name")]
    Checksum,
    /// It was written by a newer program.
    #[error(
        "manifest format {0} is not supported: this version of kvctl reads formats up to {FORMAT}"
    )]
    Newer(u32),
    /// It contradicts itself, or is none.
    #[error("invalid manifest: {0}")]
    Malformed(String),
}

impl Manifest {
    /// A manifest without partitions and ranges.
    #[must_use]
    pub fn new(cluster: String, began_ms: u64) -> Self {
        Self {
            format: FORMAT,
            cluster,
            began_ms,
            ended_ms: began_ms,
            content: ContentDigest::default(),
            version: 0,
            partitions: Vec::new(),
            missing_partitions: Vec::new(),
            ranges: Vec::new(),
        }
    }

    /// Its file, and what its name has to end with.
    ///
    /// # Panics
    /// Never: it has only strings and numbers.
    #[must_use]
    pub fn encode(&self) -> (String, Vec<u8>) {
        let bytes = serde_json::to_vec(self).expect("it has only strings and numbers");
        (checksum(&bytes), bytes)
    }

    /// Reads a file whose name ends with this checksum.
    ///
    /// # Errors
    /// [`ManifestError`].
    pub fn decode(name: &str, bytes: &[u8]) -> Result<Self, ManifestError> {
        #[derive(Deserialize)]
        struct Head {
            format: u32,
        }
        if !name.ends_with(&checksum(bytes)) {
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

    /// The chunks of the range that has this one, if there is one.
    #[must_use]
    pub fn range_covering(&self, range: Range) -> Option<&RangeEntry> {
        let after = self.ranges.partition_point(|it| it.range.start() <= range.start());
        self.ranges[..after].last().filter(|it| it.range.covers(range))
    }

    fn check(&self) -> Result<(), &'static str> {
        let mut content = ContentDigest::default();
        self.ranges.iter().for_each(|range| content.merge(&range.content));
        if content != self.content {
            return Err("the digests of the ranges do not add up to the total");
        }
        if self.ranges.iter().any(|range| range.chunks.is_empty()) {
            return Err("a range has no chunk");
        }
        let is_apart = |pair: &[RangeEntry]| {
            pair[0].range.end().is_some_and(|end| end <= pair[1].range.start())
        };
        match self.ranges.windows(2).all(is_apart) {
            true => Ok(()),
            false => Err("the ranges overlap"),
        }
    }
}

fn checksum(bytes: &[u8]) -> String {
    let mut digits = ChunkId::of(bytes).to_string();
    digits.truncate(NAME_DIGITS);
    digits
}
