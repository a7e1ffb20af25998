//! Copies data out of and into a running cluster through its HTTP API: backups, restores, undos
//! and mirrors.
//!
//! The `backup-format` crate defines the format. This crate does the I/O: it reads partitions from
//! a [`Source`] and stores files in a [`Target`]. The `s3` feature adds S3 targets.
//!
//! Invariants:
//! - A backup exists only if all of its chunks were durable when its manifest was written.
//! - An interrupted operation can be run again from any machine: all state is in the target or in
//!   the destination cluster. Only an undo has a local file.
//! - The local wall clock decides nothing. Data and names use the cluster's time, and locks and jobs
//!   the target's.
//! - Nothing is printed. Messages and progress go to an [`Observer`].

mod decisions;
mod error;
mod source;
mod target;
mod tasks;

mod access;
mod catalog;
mod chain;
mod changes;
mod contents;
mod damage;
mod health;
mod inventory;
mod lock;
mod part;
mod pins;
mod ranges;

mod create;
mod export;
mod filling;
mod follow;
mod list;
mod mirror;
mod prune;
mod restore;
mod select;
pub mod undo;
mod verify;

#[cfg(test)]
mod tests;

pub use access::{AccessChoice, RestoredAccess};
pub use catalog::{Backup, RecoveryPoint};
pub use changes::{
    IncompletePoints, Newest, Period, PeriodState, PointRequest, newest_point_ms, periods,
};
pub use create::job::files::{UnfinishedJob, unfinished_jobs};
pub use create::{Consistency, CreateOptions, Created, Finished, Job, create};
pub use decisions::resume::{RestoreRequest, UnfinishedRestore};
pub use error::Error;
pub use export::{Export, Exported};
pub use follow::{FollowOptions, Saved, follow};
pub use health::{Health, State, Verdict};
pub use list::{Entry, list};
pub use lock::{LockInfo, LockKind, unfinished};
pub use mirror::{CutOver, Mirror, Side, Snapshots};
pub use part::Part;
pub use pins::{Protection, Reader, keep, unkeep};
pub use prune::{PruneOptions, Pruned, prune};
pub use restore::{RestoreOptions, Restored, restore, unfinished_restore};
pub use select::{Keys, Selection};
pub use source::{ReadOptions, Source};
pub use target::{KeySlot, Target};
pub use verify::{Verified, verify};

/// Receives the messages and progress of an operation.
pub trait Observer: std::fmt::Debug + Send + Sync {
    /// Reports a message to the operator. The operation continues.
    fn note(&self, message: &str);

    /// Starts a task of `total` units. `what` describes the units, such as `ranges read`.
    fn start(&self, total: usize, what: &'static str) -> Counter;
}

/// Sets the completed units of a task. The task ends when its counter is dropped.
pub type Counter = Box<dyn Fn(usize) + Send + Sync>;
