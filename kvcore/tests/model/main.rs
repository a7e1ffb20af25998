//! A model of how partitions move, of which every state is looked at.
//!
//! The simulator (`integration-tests/src/simulation`) runs the whole core, and draws what happens to it. Here little happens, but
//! in every order: four nodes with one partition, some plans, some nodes that stop or are lost, some writes. Who decides is
//! the real code: group 0's state machine, the rules of `migration`, and what leaders make of them. What lies around them is
//! pretended:
//!
//! - [`known`]: group 0 is a state that commands change one after another; a node may know an older one;
//! - [`group`]: the partition's Raft group is its configuration, and how much of the log each replica has;
//! - [`state`]: both together, with the nodes, messages on their way, and all that may happen;
//! - [`steps`] and [`group0`]: what happens then;
//! - [`reductions`]: what is forgotten of it, and why that hides nothing;
//! - [`decisions`]: what leaders decide, and where a [`Rule`] can be left out;
//! - [`invariants`]: what must hold, named as in ARCHITECTURE.md;
//! - [`healing`]: from every state, once nothing fails any more, all plans come to their end;
//! - [`stories`]: the tests.
//!
//! `identities` is a smaller model of its own, in which disks are cloned, go back, and are recovered anywhere.
//!
//! `examples/model.rs` looks at more states than a test has time for.

// The checker has threads: what the core must not do, its tests may.
#![allow(clippy::disallowed_types, clippy::disallowed_methods)]

pub mod bounds;
pub mod decisions;
pub mod explore;
pub mod group;
pub mod group0;
pub mod healing;
pub mod invariants;
pub mod known;
pub mod moves;
pub mod reductions;
pub mod state;
pub mod steps;

#[cfg(test)]
mod identities;
#[cfg(test)]
mod stories;

pub use bounds::{Bounds, Rule};
pub use moves::Moves;
