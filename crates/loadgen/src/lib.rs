//! The load generator behind `kvctl bench` and the `bench` binary.
//!
//! It shares a machine with the nodes that it measures, so requests must be cheap. Each thread runs
//! its workers on a single-threaded runtime, each worker drives its own connections without another
//! task, and nothing is allocated per request except the request itself.
//!
//! The i-th operation depends only on the seed and i, regardless of which worker performs it.
//!
//! Start at [`run()`], which executes a [`Plan`] through any [`Client`].

mod connection;
mod flood;
mod hangup;
mod library;
mod plan;
mod resolve;
mod ringkv;
mod routing;
mod run;
mod stats;
mod timeline;
mod worker;

pub use connection::{ConnectionError, HttpResponse, Watchdog};
pub use flood::flood;
pub use hangup::is_hangup_ignored;
pub use library::run_library;
pub use plan::{Distribution, KeySets, Kind, Operation, Plan, PlanOptions};
pub use ringkv::{RingkvClient, Route, Target, Write, classify};
pub use routing::{Routes, Routing};
pub use run::{RunOptions, Schedule, run, run_ringkv};
pub use stats::{Completion, Latency, Report, Series, UNFINISHED};
pub use timeline::{SlotSummary, Timeline};
pub use worker::Client;

/// An error that prevents a load from running. Failed operations are not errors: the [`Report`]
/// counts them.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The ring could not be fetched.
    #[error(transparent)]
    Cluster(#[from] kvapi::ClientError),
    /// A runtime could not be created.
    #[error("cannot start: {0}")]
    Runtime(std::io::Error),
    /// A thread panicked.
    #[error("a load generator thread failed")]
    Panicked,
}
