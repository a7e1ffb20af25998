//! An exhaustive model check of transactions and cuts.
//!
//! Three partitions run the real `partition::apply`. The real coordinators, read rules and recovery
//! functions decide what to send. Raft is abstracted: a partition applies one command at a time.
//!
//! - [`scenarios`]: the clients and fault budgets of each exploration.
//! - [`rules`]: the rules that a test can remove, and the paths that a scenario must reach.
//! - [`state`]: the full state and the possible actions.
//! - [`partition`]: a partition, and a record of what it has done.
//! - [`steps`]: the network, the coordinators, recovery and cleanup.
//! - [`waits`]: which steps wait for which holders, and wound them.
//! - [`readers`]: single-key reads and read-only transactions.
//! - [`history`]: what clients were told, and the search for a serial order.
//! - [`invariants`]: the invariants, numbered as in ARCHITECTURE.md.
//!
//! These reductions keep the state space small:
//!
//! - A response arrives as soon as its command is applied. The commands that follow can still be
//!   delayed, and an earlier response only adds real-time constraints. For the same reason, a
//!   request begins with its first step.
//! - A timeout leaves its command in flight, to be applied at any later time or never. That covers
//!   lost commands and lost responses.
//! - A blocked command is sent again, instead of waiting in the leader's queue. That allows every
//!   order that the queue could choose.

pub mod explore;
pub mod history;
pub mod invariants;
pub mod partition;
pub mod readers;
pub mod rules;
pub mod scenarios;
pub mod shared;
pub mod state;
pub mod steps;
pub mod waits;

#[cfg(test)]
mod tests;

pub use explore::TransactionModel;
