//! The node's core. [`Core`] makes the turns and routes events to two parts that know nothing of each other:
//!
//! - [`control`] has the replica of group 0, the view, the health of other nodes, the plans and the clocks.
//! - [`shard`] has the replicas of partitions.
//!
//! They talk through the events and effects in [`link`]. Each keeps its replicas in a [`host`].
//!
//! A node with several shards has a [`Core`] for each, on a thread of its own. The first one has the control. The
//! others reach it by [`post`], and show it their [`gauges`].

mod control;
mod core;
mod disk;
mod dispatch;
mod election_timeout;
mod gauges;
mod host;
mod link;
mod parts;
mod post;
mod route;
mod shard;

pub use self::core::{Core, CoreConfig};

#[cfg(test)]
mod tests;
