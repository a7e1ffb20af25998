//! A node's core: an event loop without I/O. [`Core`] runs its turns and routes events to two
//! parts:
//!
//! - [`control`] has the replica of group 0, the view, the health of other nodes, the plans and the
//!   clocks.
//! - [`shard`] has the replicas of partitions.
//!
//! The parts communicate only through [messages](crate::shard_message). Each keeps its replicas in
//! a [`host`].
//!
//! A node with several shards has a [`Core`] and a thread for each. The first core has the control.
//! The others exchange messages with it through [`remote`], and publish their statistics in
//! [`gauges`].

mod control;
mod core;
mod disk;
mod dispatch;
mod election_timeout;
mod follow_up;
mod gauges;
mod host;
mod parts;
mod remote;
mod route;
mod shard;
mod ticker;

pub use self::core::{Core, CoreConfig};
pub use self::shard::waves::may_wait as may_wait_for_wave;

#[cfg(test)]
mod tests;
