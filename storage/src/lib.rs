//! The node's store: one RocksDB with the records of all partitions, the logs of all groups, and
//! what the node must remember of itself.
//!
//! Invariants:
//! - A batch of the core is one RocksDB batch. Every column family is in the write-ahead log, so a
//!   crash loses a suffix of the batches since the last completed sync, and nothing else.
//! - What does not open is not mended. What does not decode is an error that names its key; no
//!   value is guessed.
//! - Data of a generation that is not current is visible to nobody, and is swept at the next start.
//!
//! It knows nothing of Raft beyond the bytes of entries, and decides nothing.

mod blobs;
mod boot;
mod census;
pub mod codec;
mod compaction;
mod damage;
mod data;
mod database;
mod error;
mod events;
mod fatal;
mod guard;
mod identity;
pub mod keys;
mod log;
mod manifest;
mod memtable;
mod new_cluster;
mod no_room;
mod notes;
mod options;
mod outdated;
mod page;
mod pressure;
mod read_point;
pub mod snapshot;
mod stats;
mod stopped;
mod store;
mod sweep;
mod sync;
mod synced;
mod trash;
mod wal;
mod warm;

pub use census::{CountedReplica, ReplicaSize};
pub use compaction::{CompactionProgress, Compactor, LogCompactor};
pub use data::CacheAnswer;
pub use database::Database;
pub use error::chain;
pub use error::{Damage, OpenError, StorageError, ValueError};
pub use fatal::{EXIT_STORE_FAILED, exit, flush_before_exit, last_words, store_failed};
pub use guard::{DiskGuard, DiskSpace};
pub use identity::{AcceptError, FORMAT_FILE, Identity, lock_directory};
pub use notes::Note;
pub use options::StorageSettings;
pub use page::{Page, PageRecord, PageRequest};
pub use pressure::WriteMeter;
pub use read_point::ReadPoint;
pub use stopped::{StoppedCluster, StoppedStore, with_original_paths};
pub use store::StoreHandle;
pub use sync::{SyncThread, SyncWatch};
pub use wal::WalDamage;
pub use warm::WarmRead;

#[cfg(test)]
mod tests;
