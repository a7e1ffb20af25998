//! Snapshots of partitions, streamed in checksummed chunks.
//!
//! A snapshot is a read point of the store: its records, applied index and configuration agree. The source reads each
//! chunk when it is requested and writes nothing, so a snapshot ends with its process. The receiver writes table files,
//! keeps them over restarts until they are complete, and ingests them into a generation that nobody reads until the
//! core makes it current. Neither side holds more than a few chunks in memory; the source also keeps the first key of
//! each chunk.

mod chunk;
mod ingest;
mod install;
mod partial;
mod source;

pub use chunk::ChunkDamage;
pub use install::{InstallError, SnapshotInstaller};
pub use source::{BuildError, ChunkError, PlacedChunk, Snapshots};

pub(super) use ingest::Ingestions;
pub(super) use partial::{Header, directory_of, discard, list};
