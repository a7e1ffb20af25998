//! Backups: what is in one, and how it is kept in files of which the next one uses most again.
//!
//! Records have a [`Position`] by the hashes of their keys. Sorted by it they are cut into [`Range`]s, whatever the
//! partitions they come from ([`Cutter`]). A range is a chunk with all of its records, and patches with what changed since
//! ([`layers`]). A [`Manifest`] lists the ranges; only with it a backup exists.
//!
//! No clock, no network: programs bring records and store files. Only [`Sorter`] uses the disk, for what is too much for
//! memory.

mod chunk;
mod cut;
mod digest;
mod item;
pub mod layers;
pub mod layout;
mod manifest;
mod position;
pub mod retention;
mod sort;

pub use chunk::{ChunkError, ChunkFile, ChunkId};
pub use cut::{Cutter, RangeContent};
pub use digest::{ContentDigest, Sum};
pub use item::{
    Content, END_BYTES, Item, MalformedItem, Piece, encode, encode_end, encode_nothing,
};
pub use manifest::{Layer, Manifest, ManifestError, PartitionPoint, RangeEntry};
pub use position::{Position, Range, RangeError};
pub use sort::{Sorted, Sorter};

#[cfg(test)]
mod tests;
