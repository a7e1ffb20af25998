//! A ringkv node: connects the core of `kvcore` to the disk, the network, the clock and the client
//! frontends.
//!
//! The core owns all replication state and runs on the core threads, one per shard. All other
//! modules hold only handles: bounded queues into the core, tables that the core threads publish,
//! and the store.

pub mod admission;
pub mod config;
pub mod control;
pub mod core_handle;
mod core_thread;
pub mod frontend;
pub mod http;
pub mod identity;
mod legacy;
pub mod node;
pub mod observability;
mod offline;
pub mod pacer;
pub mod program;
pub mod rate_limits;
pub mod redis;
pub mod replica;
pub mod router;
pub mod rpc;
pub mod runtime;
pub mod service;
pub mod snapshot;
pub mod status;
pub mod storage_quotas;
pub mod tls;
pub mod transport;
pub mod view;
pub mod watch;
