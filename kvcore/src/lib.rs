//! The core of a ringkv node: every Raft group the node takes part in, the cluster state that
//! group 0 replicates, and the state machine of a partition.
//!
//! The core performs no I/O, reads no clock and spawns nothing. Events go in with the time at
//! which they happened ([`Event`]), effects come out ([`Effect`]); between the two the core talks
//! only to a [`storage::Store`], whose writes are visible at once and durable after a sync.
//! The same core runs in `kvnode` over RocksDB and in the simulator over a map in memory.
//!
//! Invariants kept here, whatever the shell does:
//! - what a message promises is durable before the message leaves (persist, then speak);
//! - data, applied index and configuration of a group change in one atomic batch;
//! - only a leader inside its own applied configuration proposes or holds a lease.

mod clocks;
pub mod cluster;
pub mod codec;
pub mod configuration;
pub mod decisions;
pub mod event;
pub mod faults;
pub mod flow;
pub mod group;
pub mod identity;
pub mod ids;
pub mod level;
pub mod message;
pub mod node;
pub mod outline;
pub mod partition;
pub mod read_gate;
mod rejection;
pub mod report;
pub mod settings;
pub mod shard_message;
pub mod shards;
pub mod snapshot;
pub mod storage;
#[cfg(any(test, feature = "test-store"))]
#[path = "node/tests/store.rs"]
pub mod test_store;
pub mod time;

pub use clocks::ClusterClock;
pub use event::{Effect, Event, Reply};
pub use faults::Faults;
pub use ids::*;
pub use level::Level;
pub use node::{Core, CoreConfig};
pub use rejection::Rejection;
pub use settings::Settings;
pub use shards::{ShardId, Shards};
pub use time::Time;
