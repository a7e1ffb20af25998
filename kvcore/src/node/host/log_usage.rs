//! What the logs of a host's replicas take in memory and on disk.
//!
//! A follower takes entries only as fast as it makes them durable and applies them. Entries that wait for a majority do
//! not count against that limit: they may need later entries in order to commit, and a partition without a majority
//! must not hold up the others.

use raft::eraftpb::Message;

use crate::flow::log_space::RetainedLogs;
use crate::group::Replica;
use crate::message::{LARGE_APPEND_BYTES, drop_entries, entries_memory};
use crate::settings::Settings;

/// The sums over a host's replicas. Each tick counts them again.
#[derive(Debug, Default)]
pub(in crate::node) struct LogUsage {
    /// Bytes of all entries in memory.
    pub memory_bytes: u64,
    pub retained: RetainedLogs,
    /// Bytes of the followers' entries that wait for this node's disk.
    backlog_bytes: u64,
    /// Bytes admitted in this turn, which the replicas have not counted yet.
    admitted_bytes: u64,
    /// Bytes of the last large append, which may have crossed the limit.
    large_bytes: u64,
}

impl LogUsage {
    /// Removes the entries from an append if there is no memory for them. The leader sends them again.
    pub fn admit<R>(&mut self, replica: &Replica<R>, message: &mut Message, settings: &Settings) {
        let bytes = entries_memory(message) as u64;
        if bytes == 0 {
            return;
        }
        let limit = settings.log_memory_bytes;
        // The last quarter is left to small appends, however far a large append has crossed its limit.
        let is_large = bytes > LARGE_APPEND_BYTES as u64;
        let shared_limit = if is_large { limit / 4 * 3 } else { limit + self.large_bytes };
        if self.backlog_bytes + self.admitted_bytes > shared_limit
            || replica.counted_backlog > limit / 2
        {
            drop_entries(message);
        } else {
            self.admitted_bytes += bytes;
            if is_large {
                self.large_bytes = bytes;
            }
        }
    }

    pub fn begin_tick(&mut self) {
        let (admitted_bytes, large_bytes) = (self.admitted_bytes, self.large_bytes);
        *self = Self { admitted_bytes, large_bytes, ..Self::default() };
    }

    /// Counts a replica at a tick.
    pub fn add<R>(&mut self, replica: &mut Replica<R>, settings: &Settings) {
        let log = replica.raft.log();
        self.memory_bytes += log.memory_bytes();
        let bytes = log.progress.log_bytes;
        if bytes > settings.short_log_bytes() {
            self.retained = self.retained.and(RetainedLogs { bytes, longest_bytes: bytes });
        }
        replica.counted_backlog = replica.raft.backlog_bytes();
        self.backlog_bytes += replica.counted_backlog;
    }

    /// Counts a replica again that this turn has driven.
    pub fn update<R>(&mut self, replica: &mut Replica<R>) {
        let bytes = replica.raft.backlog_bytes();
        let before = std::mem::replace(&mut replica.counted_backlog, bytes);
        self.backlog_bytes = (self.backlog_bytes + bytes).saturating_sub(before);
    }

    pub fn end_turn(&mut self) {
        self.large_bytes = self.large_bytes.min(self.backlog_bytes + self.admitted_bytes);
        self.admitted_bytes = 0;
    }
}
