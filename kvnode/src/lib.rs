//! A ringkv node: the core of `kvcore` with a disk, a network, a clock and a face for clients.
//!
//! The core runs on one thread and owns all state of replication. Everything around it holds
//! handles: a bounded queue into the core, tables that the core's thread publishes, and the store.

pub mod admission;
mod alarms;
mod allocator;
pub mod clock;
pub mod compaction;
pub mod config;
pub mod contents;
pub mod copy;
pub mod core_handle;
mod core_thread;
pub mod describe;
mod draft;
pub mod events;
pub mod fatal;
pub mod founding;
pub mod groups;
pub mod hot_keys;
pub mod http;
pub mod identity;
mod lasting;
pub mod listen;
pub mod listing;
pub mod logging;
pub mod metrics;
pub mod node;
mod offline;
pub mod orders;
mod peer_service;
pub mod program;
pub mod rate_limits;
pub mod recovery;
pub mod redis;
pub mod registration;
mod repairer;
mod reporter;
pub mod router;
pub mod scrub;
pub mod security;
pub mod seeds;
pub mod service;
pub mod spent;
mod threads;
pub mod traffic;
pub mod transport;
pub mod view;
mod view_keeper;
pub mod watch;
