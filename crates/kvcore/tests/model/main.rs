//! An exhaustive model check of replica moves.
//!
//! The simulator (`integration-tests/src/simulation`) runs the whole core with randomly sampled
//! events. This model has few events, but explores every interleaving: four nodes, one partition,
//! and a bounded number of plans, node failures and writes. The real code makes all decisions:
//! group 0's state machine, the rules of `migration`, and the leaders' logic. Everything around it
//! is abstracted.
//!
//! - [`interned`]: group 0 is a state that commands change sequentially; a node's view may be
//!   stale.
//! - [`group`]: the partition's Raft group is its configuration and each replica's log length.
//! - [`state`]: the full state, with nodes and in-flight messages, and the possible actions.
//! - [`steps`] and [`group0`]: the effects of the actions.
//! - [`reductions`]: the state reductions, and why they are sound.
//! - [`decisions`]: the leaders' decisions, and the hooks that disable a [`Rule`].
//! - [`invariants`]: the invariants, numbered as in ARCHITECTURE.md.
//! - [`healing`]: the liveness check, that all plans end from every state once faults heal.
//! - `scenarios`: the tests.
//!
//! `identities` is a separate, smaller model of cloned disks, rolled-back disks and recoveries.
//! [`transactions`] is a separate model of transactions and cuts.
//!
//! `examples/model.rs` explores larger bounds than a test has time for.

// The model checker uses threads and locks, which the lints forbid for the core.
#![allow(clippy::disallowed_types, clippy::disallowed_methods)]

pub mod bounds;
pub mod decisions;
pub mod explore;
pub mod group;
pub mod group0;
pub mod healing;
pub mod interned;
pub mod invariants;
pub mod moves;
pub mod reductions;
pub mod state;
pub mod steps;
pub mod transactions;

#[cfg(test)]
mod identities;
#[cfg(test)]
mod scenarios;

pub use bounds::{Bounds, Rule};
pub use moves::MoveModel;
