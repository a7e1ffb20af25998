//! Tests of the store on real RocksDB, in temporary directories.

mod census;
mod cold;
mod compaction;
mod damage;
mod damaged_files;
mod damaged_logs;
mod directory;
mod fenced;
mod garbage;
mod identity;
mod layout;
mod manifest;
mod memtable;
mod reads;
mod rebuild;
mod restart;
mod resume;
mod salvage;
mod snapshots;
mod space;
mod stale_values;
pub(crate) mod support;
mod sync;
mod truncated;
mod unreadable_log;
mod usage;
