//! Requests and responses for manual compactions, which an operator starts.
//!
//! The store runs these compactions. They are not replicated, and do not survive a restart.

use serde::{Deserialize, Serialize};
use storage::{CompactionProgress, Database};

/// A compaction request. Variants are encoded by position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompactionCall {
    /// Start a compaction unless one is in progress, then report its progress.
    Start,
    /// Only report progress.
    Report,
}

/// The state of a node's last manual compaction. Variants are encoded by position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompactionReport {
    /// No compaction was requested since the node started.
    Idle,
    /// The compaction is queued or in progress.
    Running(CompactionBytes),
    /// The compaction has finished or failed.
    Ended {
        bytes: CompactionBytes,
        /// Size of the store afterward, or 0 if unknown.
        disk_bytes_after: u64,
        /// The reason, if the compaction ended early.
        error: Option<String>,
    },
}

/// The progress of a compaction. All fields are 0 while it is queued.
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
    /// Executes the call on this node's store without blocking on the disk.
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
