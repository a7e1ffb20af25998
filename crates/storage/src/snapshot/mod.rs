//! Partition snapshots, streamed in checksummed chunks.
//!
//! A snapshot is a read point of the store, so its records, applied index and configuration are
//! consistent. The source reads each chunk on request and writes nothing, so a snapshot does not
//! survive the source's process. The receiver writes table files, keeps them across restarts until
//! they are complete, and ingests them into a generation that is not read until the core makes it
//! current. Neither side holds more than a few chunks in memory; the source also keeps the first
//! key of each chunk.

mod chunk;
mod ingest;
mod install;
mod partial;
mod rebuild;
mod source;

pub use chunk::ChunkDamage;
pub use install::{InstallError, SnapshotInstaller};
pub use rebuild::RebuildWriter;
pub use source::{BuildError, ChunkError, ServedChunk, Snapshots};

pub(super) use ingest::Ingestions;
pub(super) use partial::{Header, directory_of, discard, list};
