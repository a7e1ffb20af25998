//! The studies of the placement simulator. They add workloads, threads, timing, charts and an HTML
//! report to the pure models in `placement::simulate`.
//!
//! Each of [`balance`], [`change`], [`strategies`], [`hot_key`] and [`cache`] turns its options
//! into a [`Study`] of tables, charts and notes. Every output format is derived from a `Study`.
//!
//! Invariants:
//! - The same options give the same numbers with any number of threads. Only timings differ.
//! - Memory use does not grow with the number of keys.

mod study;

mod key_file;
mod latency;
mod replay;
mod scenario;
mod workload;

pub mod balance;
pub mod cache;
pub mod change;
pub mod hot_key;
pub mod strategies;

pub mod chart;
pub mod html;

use placement::simulate::SimulateError;

pub use key_file::{KeyFile, read_sizes};
pub use scenario::{Fleet, LiveCluster, Policy, Setup, Workload};
pub use study::{Cell, Sheet, Study, in_bytes};
pub use workload::{Keys, Sizes};

/// An option or an input file is invalid. A study cannot fail for any other reason.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

/// Receives the progress of a study.
pub trait Observer {
    /// Starts a task. `what` describes its units, such as `requests simulated`.
    fn start(&self, total: Total, what: &'static str) -> Counter;
}

/// Adds to the completed units of a task. The task ends when its counter is dropped.
pub type Counter = Box<dyn Fn(u64) + Send + Sync>;

/// The size of a task.
#[derive(Clone, Copy, Debug)]
pub enum Total {
    /// Keys, requests or rings to compute.
    Items(u64),
    /// Bytes to read from a file.
    Bytes(u64),
}

fn invalid(error: impl Into<SimulateError>) -> Error {
    Error(error.into().to_string())
}
