//! Snapshot transfers between nodes: receiving, serving and their resource limits.
//!
//! The receiver pulls: it requests a few chunks ahead and holds only those in memory. The rate in
//! each direction and the number of concurrent transfers are limited, and both limits can change
//! during a transfer. Within these limits, each side's pacer sets the rate. Disk work runs on
//! dedicated threads. A transfer that waits for its budget reports that, so it does not count as
//! stalled.

mod disk;
mod limits;
mod memory;
mod queues;
mod rebuild;
mod receive;
mod saved_rows;
mod serve;
mod stalled;
mod throttle;

#[cfg(test)]
mod tests;

pub(crate) use disk::Allowance;
pub use limits::TransferControl;
pub(crate) use receive::{ReceiverParts, SnapshotReceiver};
pub(crate) use saved_rows::report_saved_rows;
pub(crate) use serve::{ChunkFault, SnapshotSource};

use crate::runtime::threads::Threads;

/// Threads for chunks: enough to keep a disk busy while some wait for a sync or an ingestion.
const THREADS: usize = 8;

/// Starts the thread pool for transfers.
pub(crate) fn threads() -> std::io::Result<Threads> {
    Threads::spawn("copy", THREADS)
}
