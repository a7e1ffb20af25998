//! The disk budget of the Raft logs on a node.
//!
//! The logs may use half of the free space above the disk's reserve. A node reports in its
//! heartbeats how much of that budget is in use. The leaders of its partitions then truncate the
//! longest logs first, in the order of their [`RetentionReason`]s, and the replicas that needed
//! those logs get snapshots.

use std::collections::BTreeMap;

use placement::NodeId;
use serde::{Deserialize, Serialize};

use super::{Limit, Pressure};

/// The budget is the free space above the reserve divided by this. Compactions need the rest.
const SPARE_DIVISOR: u64 = 2;
/// Replicas that are catching up may use the reserve divided by this, so that a node with a full
/// disk can still be drained.
const RESERVE_DIVISOR: u64 = 8;
/// Heavy writes are slowed until the free space would last this many seconds. A write takes up to
/// four times its size until it is flushed and compacted, and three leaders may write to one disk. The
/// space must still outlast a few measurements.
const SPARE_SECONDS: u64 = 4;
/// The minimum write rate, so that a disk that is really filling up returns 507 promptly.
const WRITE_RATE_MIN: u64 = 9 << 20;
/// A rise of this many thousandths is reported without waiting for the next heartbeat.
const URGENT_STEP: u16 = 50;

/// The kind of replica that a log is retained for, in the order in which such logs are truncated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetentionReason {
    /// A replica that does not respond.
    Absent,
    /// A replica that responds, but is behind or waits for its transfer to start.
    Lagging,
    /// A snapshot transfer in progress.
    Transfer,
}

impl RetentionReason {
    /// Returns the budget usage, in thousandths, at which the longest log is truncated, and at
    /// which all logs are.
    const fn range(self) -> (u16, u16) {
        match self {
            Self::Absent => (500, 700),
            Self::Lagging => (700, 900),
            Self::Transfer => (1000, 1500),
        }
    }
}

/// The free space on a node's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskHeadroom {
    /// Free bytes above the reserve.
    pub spare_bytes: u64,
    pub reserve_bytes: u64,
}

/// The logs on a node that are longer than a healthy partition's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RetainedLogs {
    /// The total size.
    pub bytes: u64,
    /// The size of the longest log.
    pub longest_bytes: u64,
}

impl RetainedLogs {
    /// Combines two sets of logs.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        let longest_bytes = self.longest_bytes.max(other.longest_bytes);
        Self { bytes: self.bytes.saturating_add(other.bytes), longest_bytes }
    }
}

/// A node's request to truncate logs. The default requests nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPressure {
    /// Thousandths of the budget that are in use.
    pub per_mille: u16,
    /// The size of the node's longest log.
    pub longest_bytes: u64,
}

impl DiskHeadroom {
    /// Returns the bytes that all logs together may use.
    #[must_use]
    pub fn log_budget(self) -> u64 {
        (self.spare_bytes / SPARE_DIVISOR).max(self.reserve_bytes / RESERVE_DIVISOR)
    }

    /// Returns the WAL size at which memtables are flushed early, to free the WAL before writes
    /// reach the reserve.
    #[must_use]
    pub fn wal_budget(self) -> u64 {
        self.log_budget()
    }

    /// Returns the pressure that slows heavy writes enough for compactions to keep up in the
    /// remaining space.
    #[must_use]
    pub fn write_pressure(self) -> Pressure {
        let rate = (self.spare_bytes / SPARE_SECONDS).max(WRITE_RATE_MIN);
        Pressure::for_rate(Limit::PendingCompaction, rate)
    }

    /// Returns the overwritten bytes that a snapshot may pin on disk while no transfer reads it.
    #[must_use]
    pub fn idle_snapshot_budget(self) -> u64 {
        self.log_budget() / 2
    }

    fn pressure(self, logs: RetainedLogs) -> LogPressure {
        let per_mille_of = |budget: u64| {
            u16::try_from(logs.bytes.saturating_mul(1000) / budget.max(1)).unwrap_or(u16::MAX)
        };
        // Absent replicas get no part of the reserve.
        let (absent_start, absent_end) = RetentionReason::Absent.range();
        let of_spare = per_mille_of(self.spare_bytes / SPARE_DIVISOR).min(absent_end);
        match per_mille_of(self.log_budget()).max(of_spare) {
            per_mille if per_mille <= absent_start => LogPressure::default(),
            per_mille => LogPressure { per_mille, longest_bytes: logs.longest_bytes },
        }
    }
}

impl LogPressure {
    /// Returns the bytes of one partition's log that the node can retain for `reason`.
    pub(crate) fn bytes_allowed(self, reason: RetentionReason) -> u64 {
        let (start, end) = reason.range();
        if self.per_mille <= start {
            return u64::MAX;
        }
        self.longest_bytes / u64::from(end - start) * u64::from(end.saturating_sub(self.per_mille))
    }
}

/// The log budget usage of this node and its peers.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogSpace {
    /// `None` until the driver has measured it.
    pub headroom: Option<DiskHeadroom>,
    local: LogPressure,
    /// Only the peers that request truncation.
    others: BTreeMap<NodeId, LogPressure>,
}

impl LogSpace {
    pub fn local(&self) -> LogPressure {
        self.local
    }

    pub fn of(&self, node: NodeId) -> Option<LogPressure> {
        self.others.get(&node).copied()
    }

    pub fn record_peer(&mut self, node: NodeId, pressure: LogPressure) {
        if pressure == LogPressure::default() {
            self.others.remove(&node);
        } else {
            self.others.insert(node, pressure);
        }
    }

    /// Updates this node's pressure. Returns whether peers should be notified immediately.
    pub fn measure(&mut self, logs: RetainedLogs) -> bool {
        let pressure = self.headroom.map(|it| it.pressure(logs)).unwrap_or_default();
        let before = std::mem::replace(&mut self.local, pressure);
        pressure.per_mille / URGENT_STEP > before.per_mille / URGENT_STEP
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flow::Flow;
    use crate::time::Time;

    const MIB: u64 = 1 << 20;

    /// Returns the reasons for which the longest log, of 10 MiB, is retained.
    fn retained_for(spare_mib: u64, logs_mib: u64) -> Vec<RetentionReason> {
        let headroom = DiskHeadroom { spare_bytes: spare_mib * MIB, reserve_bytes: 512 * MIB };
        let logs = RetainedLogs { bytes: logs_mib * MIB, longest_bytes: 10 * MIB };
        let reasons =
            [RetentionReason::Absent, RetentionReason::Lagging, RetentionReason::Transfer]
                .into_iter();
        reasons.filter(|it| headroom.pressure(logs).bytes_allowed(*it) >= 10 * MIB).collect()
    }

    #[test]
    fn logs_for_absent_replicas_are_truncated_first_and_logs_for_transfers_last() {
        assert_eq!(
            retained_for(2000, 500),
            [RetentionReason::Absent, RetentionReason::Lagging, RetentionReason::Transfer]
        );
        assert_eq!(retained_for(2000, 510), [RetentionReason::Lagging, RetentionReason::Transfer]);
        assert_eq!(retained_for(2000, 710), [RetentionReason::Transfer]);
        assert_eq!(retained_for(2000, 1010), []);
    }

    #[test]
    fn heavy_writes_slow_down_with_the_free_space_and_never_stop() {
        let mib_per_second = |spare_bytes| {
            let headroom = DiskHeadroom { spare_bytes, reserve_bytes: 512 * MIB };
            let flow = Flow::default();
            let admit = || flow.admit(headroom.write_pressure(), 1 << 20, Time::ZERO).unwrap();
            let first = admit();
            let second = admit();
            (second > first).then(|| second.since(first).as_secs_f64().recip().round() as u64)
        };
        let rates = [u64::MAX, 300 * MIB, 256 * MIB, 64 * MIB, 36 * MIB, 0].map(mib_per_second);
        assert_eq!(rates, [None, None, Some(64), Some(16), Some(9), Some(9)]);
    }

    #[test]
    fn only_replicas_that_catch_up_may_use_a_part_of_the_reserve() {
        assert_eq!(retained_for(0, 10), [RetentionReason::Lagging, RetentionReason::Transfer]);
        assert_eq!(retained_for(0, 65), []);
    }
}
