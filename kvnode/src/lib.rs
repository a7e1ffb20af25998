//! A ringkv node: the core of `kvcore` with a disk, a network, a clock and a face for clients.
//!
//! The core runs on one thread and owns all state of replication. Everything around it holds
//! handles: a bounded queue into the core, tables that the core's thread publishes, and the store.

pub mod config;
pub mod control;
pub mod core_handle;
mod core_thread;
pub mod frontend;
pub mod http;
pub mod identity;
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
pub mod tls;
pub mod transport;
pub mod view;
pub mod watch;
