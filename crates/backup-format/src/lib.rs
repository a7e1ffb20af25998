//! The backup format: the contents of a backup, and how they are stored in files that the next
//! backup mostly reuses.
//!
//! Each record has a [`Position`] derived from the hashes of its key. Records are sorted by
//! position and split into [`Range`]s, independently of their partitions ([`Cutter`]). A range is
//! stored as a base chunk with all its records, plus patches with later changes ([`layers`]). A
//! [`Manifest`] lists the ranges, or their [`Page`]s; a backup exists only once its manifest does.
//! [`changes`] continue a backup to later points in time.
//!
//! This crate uses no clock and no network: callers supply the records and store the files. Only
//! key files and data that does not fit in memory are read from the disk.

pub mod access;
pub mod changes;
mod chunk;
mod cut;
mod digest;
pub mod encryption;
mod item;
pub mod layers;
pub mod layout;
mod manifest;
mod page;
mod position;
pub mod retention;
mod sort;
mod temp_file;

pub use chunk::{ChunkError, ChunkFile, ChunkId};
pub use cut::{Cutter, RangeContent};
pub use digest::{ContentDigest, Sum};
pub use encryption::Naming;
pub use item::{
    Content, END_BYTES, Item, MalformedItem, StreamElement, encode, encode_end, encode_keepalive,
};
pub use manifest::{CutKind, Manifest, ManifestError, PartitionPoint};
pub use page::{Layer, Page, RangeEntry};
pub use position::{Position, Range, RangeError};
pub use sort::{Sorted, Sorter};

#[cfg(test)]
mod tests;
