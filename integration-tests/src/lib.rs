//! What the integration tests are made of: real processes, a client that records what it saw,
//! faults, and a checker that decides whether what was seen could have happened.
//!
//! The stories are in `tests/process`, one file each. The long runs are programs of this crate:
//! `linearizability`, `kills`, `absence` and others. Nothing here is used by the store itself.
//!
//! The simulator in `simulation` (feature `faults`) needs none of it: it runs the core alone, in one thread.
//!
//! Reading order: [`wait`], [`cluster`], [`shim`], [`wire`], [`caller`], [`ledger`], [`load`], [`browser`]; then
//! [`history`], [`checker`], [`hot_keys`], [`journals`], [`set`], [`registers`], [`growth`], [`network`] and [`nemesis`],
//! which [`linearizability`] puts together.

pub mod absence;
pub mod background;
pub mod browser;
pub mod caller;
pub mod capacity;
pub mod checker;
pub mod cluster;
mod command;
pub mod counter;
pub mod fleet;
pub mod growth;
pub mod history;
pub mod hot_keys;
pub mod journals;
pub mod kills;
pub mod ledger;
pub mod linearizability;
pub mod load;
pub mod matrix;
pub mod measure;
pub mod nemesis;
pub mod network;
pub mod outage;
pub mod plain_http;
pub mod plans;
pub mod power_cut;
pub mod redis;
pub mod registers;
pub mod set;
pub mod shim;
#[cfg(all(feature = "faults", any(test, feature = "long-runs")))]
pub mod simulation;
pub mod skip;
pub mod wait;
pub mod watching;
pub mod wire;

#[cfg(test)]
mod manual;
#[cfg(test)]
mod tidy;
