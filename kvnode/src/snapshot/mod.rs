//! Copies of partitions between nodes: taking them, serving them, and how much of the node they may
//! use for that.
//!
//! The taker pulls: it asks for a few chunks ahead and holds no more than those in memory. Bytes per
//! second are limited in both directions, and the number of copies at a time; both may be changed
//! while copies run. What touches the disk runs on threads of its own, at low priority. Whoever waits
//! for its budget says so, and is not taken for somebody who has stalled.

mod limits;
mod receive;
mod serve;
mod throttle;

#[cfg(test)]
mod tests;

pub use limits::CopyControl;
pub(crate) use receive::{ReceiverParts, SnapshotReceiver};
pub(crate) use serve::{ChunkFault, SnapshotSource};

use crate::runtime::threads::Threads;

/// Threads for chunks: one copy in and one out at full speed.
const THREADS: usize = 2;
/// How much less of the processor they get than those that serve clients (`nice`): as little as there is, a few MiB/s of
/// a busy core.
const NICENESS: i32 = 19;

/// Starts the threads that copies run on.
///
/// # Errors
/// When the system starts no thread.
pub(crate) fn threads() -> std::io::Result<Threads> {
    Threads::spawn("copy", THREADS, NICENESS)
}
