//! Accounts for the memory and disk space that a host's Raft logs use.
//!
//! A follower accepts entries only as fast as it persists and applies them. Entries that are only
//! waiting for a majority do not count against that limit: they may need later entries in order to
//! commit, and a partition without a majority must not block other partitions.

use raft::eraftpb::Message;

use crate::flow::log_space::RetainedLogs;
use crate::group::Replica;
use crate::message::{LARGE_APPEND_BYTES, drop_entries, entries_memory};
use crate::settings::Settings;

/// Totals over a host's replicas, recomputed on every tick.
#[derive(Debug, Default)]
pub(in crate::node) struct LogUsage {
    /// Bytes of all entries in memory.
    pub memory_bytes: u64,
    pub retained: RetainedLogs,
    /// Bytes of follower entries that wait to be persisted or applied.
    backlog_bytes: u64,
    /// Bytes admitted in this turn, which the replicas have not counted yet.
    admitted_bytes: u64,
    /// The size of the last large append, which may have exceeded the limit.
    large_bytes: u64,
}

impl LogUsage {
    /// Removes the entries from an append if there is no memory for them. The leader will resend
    /// them.
    pub fn admit<R>(&mut self, replica: &Replica<R>, message: &mut Message, settings: &Settings) {
        let bytes = entries_memory(message) as u64;
        if bytes == 0 {
            return;
        }
        let limit = settings.log_memory_bytes;
        // The last quarter is reserved for small appends, however far a large append has exceeded
        // its own limit.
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
        let admitted_bytes = self.admitted_bytes;
        let large_bytes = self.large_bytes;
        *self = Self { admitted_bytes, large_bytes, ..Self::default() };
    }

    /// Adds a replica to the totals during a tick.
    pub fn add<R>(&mut self, replica: &mut Replica<R>, settings: &Settings) {
        let log = replica.raft.log();
        self.memory_bytes += log.memory_bytes();
        let bytes = log.progress.log_bytes;
        if bytes > settings.short_log_bytes() {
            self.retained = self.retained.merge(RetainedLogs { bytes, longest_bytes: bytes });
        }
        replica.counted_backlog = replica.raft.backlog_bytes();
        self.backlog_bytes += replica.counted_backlog;
    }

    /// Updates the backlog of a replica that was driven in this turn.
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
