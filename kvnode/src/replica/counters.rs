//! Metrics for the requests served by this node's replicas.

use metrics::{Counter, counter};
use placement::PartitionId;

use crate::observability::log_once::LogOnce;

/// Request counters. Reads are counted by the path that served them.
#[derive(Clone, Debug)]
pub(crate) struct ServedCounters {
    lease: Counter,
    round: Counter,
    pub(super) stale: Counter,
    pub(crate) follower: Counter,
    pub(super) disk: Counter,
    pub(crate) writes: Counter,
    pub(crate) shed: Counter,
    pub(super) lock_waits: Counter,
    /// Deduplicates the log lines of failed reads.
    pub(super) failures: LogOnce<PartitionId>,
}

impl ServedCounters {
    /// Returns the counter of the linearizable reads on a leader.
    pub(super) fn linearizable(&self, is_leased: bool) -> &Counter {
        if is_leased { &self.lease } else { &self.round }
    }
}

impl Default for ServedCounters {
    fn default() -> Self {
        let served = |path: &'static str| counter!("ringkv_reads_total", "path" => path);
        Self {
            lease: served("lease"),
            round: served("round"),
            stale: served("stale"),
            follower: served("follower"),
            disk: counter!("ringkv_reads_from_disk_total"),
            shed: counter!("ringkv_writes_shed_total"),
            writes: counter!("ringkv_writes_total"),
            lock_waits: counter!("ringkv_read_lock_waits_total"),
            failures: LogOnce::default(),
        }
    }
}
