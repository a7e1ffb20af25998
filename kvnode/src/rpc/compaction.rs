//! Requests and responses for the compactions that an operator starts.
//!
//! The store runs these compactions. They are not replicated, and a restart forgets them.

use serde::{Deserialize, Serialize};
use storage::{CompactionProgress, Database};

/// What a node is asked to do. Stored on the wire by position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompactionCall {
    /// Start a compaction unless one is in progress, then report.
    Start,
    /// Only report.
    Report,
}

/// The last compaction that was requested on a node. Stored on the wire by position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompactionReport {
    /// None was requested since the node started.
    Idle,
    /// It is waiting to start, or in progress.
    Running(CompactionBytes),
    /// It has ended.
    Ended {
        /// How far it came.
        bytes: CompactionBytes,
        /// Size of the store afterwards; 0 if unknown.
        disk_bytes_after: u64,
        /// Why it ended early.
        error: Option<String>,
    },
}

/// The progress of a compaction. All are 0 while it waits to start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CompactionBytes {
    /// Bytes of files that have been processed.
    pub done: u64,
    /// Bytes of files to process.
    pub total: u64,
    /// Size of the store at the start.
    pub disk_before: u64,
}

impl CompactionCall {
    /// Executes the call on this node's store. It does not wait for the disk.
    #[must_use]
    pub fn execute(self, database: &Database) -> CompactionReport {
        match self {
            Self::Start => database.start_compaction(),
            Self::Report => {}
        }
        let progress = database.compaction_progress();
        if progress == CompactionProgress::default() {
            return CompactionReport::Idle;
        }
        let bytes = CompactionBytes {
            done: progress.bytes_done,
            total: progress.bytes_total,
            disk_before: progress.disk_bytes_before,
        };
        if progress.running {
            return CompactionReport::Running(bytes);
        }
        let CompactionProgress { disk_bytes_after, error, .. } = progress;
        CompactionReport::Ended { bytes, disk_bytes_after, error }
    }
}
