//! The seeded simulator: several nodes in one thread, with the real core, over a network, disks and
//! clocks that misbehave by a seed. The same seed gives the same trace.
//!
//! - [`world`]: the queue of happenings, and time; [`lifecycle`]: starts, pauses and crashes;
//! - [`turn`]: a node's turn and what its shell does with the effects;
//! - [`disk`]: what is visible and what is durable;
//! - [`clients`], [`journal`], [`watchers`], [`nemesis`], [`operator`]: who makes things happen;
//! - [`reads`], [`followers`]: how nodes serve reads;
//! - [`recovery`]: majorities lost for good, and the last resort;
//! - [`meetings`]: which process of a node is admitted; [`copied_disks`]: clones, old disks, and recoveries anywhere;
//! - [`upgrade`]: a cluster in which older programs may still run;
//! - [`invariants`]: what must hold, named as in ARCHITECTURE.md;
//! - [`ending`]: a whole run, after which everything must serve again.

pub mod clients;
pub mod copied_disks;
mod cores;
mod decisions;
pub mod disk;
pub mod ending;
pub mod fixtures;
pub mod followers;
pub mod invariants;
pub mod journal;
pub mod lifecycle;
pub mod meetings;
pub mod nemesis;
pub mod network;
pub mod node;
pub mod operator;
pub mod profile;
pub mod reads;
pub mod recovery;
pub mod report;
pub mod rng;
pub mod turn;
pub mod upgrade;
pub mod watchers;
pub mod world;

pub use ending::run;
pub use profile::{Profile, Setup};
pub use report::{Counters, Outcome, Violation};
pub use world::World;

#[cfg(test)]
mod tests;
