//! The node's store: one RocksDB instance that holds the records of all partitions, the Raft logs
//! of all groups, and the node's own persistent state.
//!
//! Invariants:
//! - Each write batch from the core is one RocksDB batch. All column families use the WAL, so a
//!   crash loses only a suffix of the batches written since the last completed sync.
//! - A store whose logs or metadata are damaged does not open. A damaged data file fails only the
//!   reads that need it. A value that fails to decode is an error that names its key; no value is
//!   guessed.
//! - Every write resolves through the open data directory, never through its configured path.
//! - Data of a generation that is not current is never visible, and is swept at the next start.
//!
//! This crate only serializes Raft entries. It does not interpret them, and makes no safety
//! decisions.

mod blob_tags;
mod blobs;
mod boot;
mod buckets;
mod census;
mod checksum;
pub mod codec;
mod compaction;
mod damage;
mod data;
mod data_directory;
mod database;
mod disk_full;
mod engine;
mod error;
mod events;
mod fatal;
mod guard;
mod held_paths;
mod identity;
mod inspect;
mod internals;
pub mod keys;
mod latency;
mod legacy;
mod log;
mod lost_logs;
mod manifest;
mod memtable;
mod new_cluster;
mod options;
mod outdated;
mod page;
mod periodic;
mod pressure;
mod read_point;
mod readahead;
mod sample;
mod set_aside;
mod sidecar;
mod small_files;
pub mod snapshot;
mod stats;
mod stopped;
mod store;
mod sweep;
mod sync;
mod synced;
mod transactions;
mod trash;
mod usage;
mod wal;
mod warm;

pub use census::{CountedReplica, ReplicaSize};
pub use checksum::slow_checksum_cause;
pub use compaction::{CompactionProgress, Compactor, LogCompactor};
pub use damage::{DamagedLog, ReadRowsError};
pub use data::CacheLookup;
pub use data_directory::DataDirectory;
pub use database::Database;
pub use error::chain;
pub use error::{Damage, OpenError, StorageError, ValueError};
pub use fatal::{EXIT_STORE_FAILED, exit, flush_before_exit, flush_log_and_print, store_failed};
pub use guard::{DiskGuard, DiskSpace};
pub use held_paths::{with_escaped_real_paths, with_real_paths};
pub use identity::{
    AcceptError, FORMAT_FILE, Identity, VOLUME_ENTRIES, discard_directory, lock_directory,
};
pub use latency::{DiskMeters, LatencyMeter, disk_traffic};
pub use legacy::is_below_floor;
pub use options::StorageSettings;
pub use page::{Page, PageReader, PageRecord, PageRequest};
pub use pressure::WriteMeter;
pub use read_point::ReadPoint;
pub use set_aside::SetAsideStore;
pub use sidecar::SidecarFile;
pub use stopped::{
    LaterRow, RowsState, Salvage, SalvagedReplica, StoppedCluster, StoppedStore, WalScope,
    with_original_paths,
};
pub use store::StoreHandle;
pub use sync::{SyncThread, SyncWatch};
pub use transactions::{LockRange, decode_lock, decode_system_row};
pub use usage::{Amount, Breakdown, DiskUse, ReplicaAt, UsageQuery};
pub use wal::WalDamage;
pub use warm::WarmRead;

#[cfg(test)]
mod tests;
