//! The core's timeouts and limits. Every limit is a named field, documented with its reason.
//!
//! A duration marked "Scaled" is given for the default election timeout, and grows in proportion to
//! the actual timeout.

use std::time::Duration;

/// The default election timeout. It is also the minimum, so a leader assumes it for a follower that
/// reports no other timeout.
pub const ELECTION_TIMEOUT: Duration = Duration::from_millis(800);
/// The longest election timeout that a cluster can set.
pub const ELECTION_TIMEOUT_MAX: Duration = Duration::from_secs(20);

/// The node heartbeat interval may grow by one base interval for each this many nodes.
const NODES_PER_STRETCH: usize = 12;

/// A replica is behind when its missing entries, estimated from the average entry size, exceed this
/// many bytes.
pub(crate) const BEHIND_BYTES: u64 = 16 << 20;

/// Scales a duration that was chosen for the default election timeout to `election_timeout`.
#[must_use]
pub fn scaled(time: Duration, election_timeout: Duration) -> Duration {
    let nanos = time.as_nanos() * election_timeout.as_nanos() / ELECTION_TIMEOUT.as_nanos();
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

/// The settings of a node's core. Except for the election timeout and what describes the local store,
/// they are equal on all nodes of a cluster.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Interval of the periodic work.
    pub tick: Duration,
    /// The duration of [`Settings::election_ticks`]. The core keeps it in sync with the cluster
    /// setting.
    pub election_timeout: Duration,
    /// Raft ticks between a leader's heartbeats.
    pub heartbeat_ticks: usize,
    /// Raft ticks without a leader after which a follower may vote, and the replica of rank 0
    /// campaigns.
    pub election_ticks: usize,
    /// Additional Raft ticks that each further rank waits, so that the owners' election timeout
    /// ranges do not overlap.
    pub election_rank_ticks: usize,
    /// How much shorter a lease is than the followers' no-vote period. Covers clock drift and tick
    /// rounding. Scaled.
    pub lease_margin: Duration,
    /// The maximum number of pending commands per group. Further commands are rejected as
    /// overloaded.
    pub proposals_per_group_max: usize,
    /// The maximum number of pending reads per group. Further reads are rejected as overloaded.
    pub reads_per_group_max: usize,
    /// The maximum bytes of commands that are batched into one entry.
    pub entry_bytes_max: usize,
    /// A bucket of idempotency records is removed by a range deletion if a search finds this many of its
    /// rows. Each range deletion slows the store's reads a little, so small buckets are removed by row.
    pub range_deletion_rows_min: usize,
    /// Once the rows written in a turn use this much memory, the remaining committed entries wait
    /// for the next turn. Rows can be far larger than their entries: a short command may rewrite a
    /// long value, and a tiny row has a fixed overhead.
    pub turn_bytes_max: usize,
    /// Once the operations that a turn has applied and the rows that they have changed add up to this,
    /// all partitions wait for the next turn. Even on a fraction of a core, a turn is then much shorter
    /// than the election timeout.
    pub turn_work_max: usize,
    /// The maximum bytes of values that all partitions together prefetch for unapplied entries. The
    /// rows for a partition's next entry are always read.
    pub prefetch_bytes_max: usize,
    /// The bytes of committed but unapplied entries on a node at which flow control rejects writes.
    pub unapplied_bytes_max: u64,
    /// The memory for log entries. Followers accept no entries while this many bytes wait for the
    /// disk. A quarter of this amount caches applied entries.
    pub log_memory_bytes: u64,
    /// The maximum bytes of entries read from disk that are in flight to all lagging followers
    /// together.
    pub catch_up_bytes_max: u64,
    /// The maximum bytes of entries in one append message.
    pub append_bytes_max: u64,
    /// The maximum number of append messages in flight to one follower.
    pub append_inflight_max: usize,
    /// The maximum bytes of uncommitted entries per group.
    pub uncommitted_bytes_max: u64,
    /// The bytes of applied entries that a group caches for followers that lag slightly.
    pub log_cache_bytes: usize,
    /// A log larger than this is truncated up to the index that every replica has. The limit is
    /// small, so that most entries are deleted in the memtables and never reach an SST file. With
    /// large commands, an eighth of this triggers truncation.
    pub log_truncate_bytes: u64,
    /// The log that a partition of any size keeps for a lagging replica. A replica that needs more
    /// gets a snapshot.
    pub log_retain_bytes_max: u64,
    /// Whether a larger partition keeps as much log as a snapshot of it would have.
    pub log_retention_follows_size: bool,
    /// The log that a partition of any size keeps for a running snapshot transfer. A larger partition
    /// keeps as much as its snapshot has.
    pub log_transfer_bytes_max: u64,
    /// A snapshot transfer has stalled if its receiver is silent for this long. The receiver
    /// reports progress four times per such period, even while it waits for its budget. Scaled.
    pub snapshot_stall: Duration,
    /// No digest counts as late before this time. Scaled.
    pub verify_timeout: Duration,
    /// The backoff after the first failure of a snapshot transfer. Doubles with each further
    /// failure.
    pub snapshot_retry_min: Duration,
    /// The maximum backoff after a failed snapshot transfer.
    pub snapshot_retry_max: Duration,
    /// The longest backoff after writes have outpaced a snapshot transfer. It ends early when the
    /// writes slow down.
    pub snapshot_retry_blocked: Duration,
    /// How long both sides keep the data of a failed snapshot transfer that has not resumed. Longer
    /// than a restart, and no longer than a dead node is treated as temporarily absent.
    pub snapshot_retention: Duration,
    /// The shortest timeout of a leadership transfer. A transfer that times out is aborted and
    /// retried.
    pub leader_transfer_timeout_min: Duration,
    /// If a sync takes longer than this, the node transfers its leaderships. Scaled.
    pub disk_stall: Duration,
    /// Whether the node counts as sick when it is much slower than its peers.
    pub compares_latencies: bool,
    /// The base interval of node heartbeats.
    pub node_heartbeat: Duration,
    /// Missed heartbeats after which a node is suspect. Scaled.
    pub suspect_misses: u32,
    /// Missed heartbeats after which a node is down. Scaled.
    pub down_misses: u32,
    /// The node's store is a copy, such as a restored disk snapshot. A partition that has logged nothing
    /// since this time, in Unix milliseconds, may have lost writes. 0 if the store is the original.
    pub store_copied_ms: u64,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            tick: Duration::from_millis(100),
            election_timeout: ELECTION_TIMEOUT,
            heartbeat_ticks: 2,
            election_ticks: 8,
            election_rank_ticks: 2,
            lease_margin: Duration::from_millis(150),
            proposals_per_group_max: 1024,
            reads_per_group_max: 4096,
            entry_bytes_max: 1 << 20,
            range_deletion_rows_min: 128,
            turn_bytes_max: 16 << 20,
            turn_work_max: 2048,
            prefetch_bytes_max: 32 << 20,
            unapplied_bytes_max: 64 << 20,
            log_memory_bytes: 256 << 20,
            catch_up_bytes_max: 64 << 20,
            append_bytes_max: 1 << 20,
            append_inflight_max: 64,
            uncommitted_bytes_max: 32 << 20,
            log_cache_bytes: 64 << 10,
            log_truncate_bytes: 64 << 10,
            log_retain_bytes_max: 16 << 20,
            log_retention_follows_size: true,
            log_transfer_bytes_max: 512 << 20,
            snapshot_stall: Duration::from_secs(5),
            verify_timeout: Duration::from_secs(5),
            snapshot_retry_min: Duration::from_secs(1),
            snapshot_retry_max: Duration::from_secs(30),
            snapshot_retry_blocked: Duration::from_secs(600),
            snapshot_retention: Duration::from_secs(600),
            leader_transfer_timeout_min: Duration::from_millis(40),
            disk_stall: Duration::from_millis(400),
            compares_latencies: true,
            node_heartbeat: Duration::from_millis(500),
            suspect_misses: 3,
            down_misses: 10,
            store_copied_ms: 0,
        }
    }
}

impl Settings {
    /// Scales a duration that was chosen for the default election timeout to the current timeout.
    #[must_use]
    pub fn scaled(&self, time: Duration) -> Duration {
        scaled(time, self.election_timeout)
    }

    /// Returns the node heartbeat interval for a cluster of `nodes` nodes. Every node sends to all
    /// others, so the traffic grows quadratically. A large cluster can set a longer election
    /// timeout to send fewer heartbeats.
    #[must_use]
    pub fn node_heartbeat_for(&self, nodes: usize) -> Duration {
        let stretch = u32::try_from(nodes / NODES_PER_STRETCH).unwrap_or(u32::MAX);
        let stretched = self.node_heartbeat.saturating_mul(stretch);
        stretched.min(self.scaled(self.node_heartbeat) / 2).max(self.node_heartbeat)
    }

    /// Returns the log size that a partition stays below while its replicas keep up, except between
    /// a large write and the next tick.
    #[must_use]
    pub fn short_log_bytes(&self) -> u64 {
        self.log_truncate_bytes.saturating_mul(2)
    }

    /// Returns the duration of a Raft tick.
    #[must_use]
    pub fn raft_tick(&self) -> Duration {
        self.election_timeout / u32::try_from(self.election_ticks).expect("a handful of ticks")
    }

    /// Returns how long writes wait for a leadership transfer to a voter with this append latency.
    ///
    /// The target needs two round trips and two syncs: for the log, and for its vote. If writes
    /// resume before its vote request arrives, the target loses the election, and the partition has
    /// no leader for a whole election timeout. A longer election timeout implies slow disks or
    /// links, even if an idle partition has not measured them.
    #[must_use]
    pub fn leader_transfer_timeout(&self, latency: Duration) -> Duration {
        let assumed = self.election_timeout.saturating_sub(ELECTION_TIMEOUT) / 2;
        (self.leader_transfer_timeout_min + assumed.max(4 * latency)).min(self.no_vote_period())
    }

    /// Returns the no-vote period that every follower promises, whatever election timeout its view
    /// has.
    #[must_use]
    pub fn no_vote_period_min(&self) -> Duration {
        Self { election_timeout: ELECTION_TIMEOUT, ..*self }.no_vote_period()
    }

    /// Returns how long a follower rejects vote requests after a message from its leader. This is
    /// one tick less than the election timeout, because the first of the `election_ticks` may fire
    /// immediately.
    #[must_use]
    pub fn no_vote_period(&self) -> Duration {
        self.election_timeout - self.raft_tick()
    }

    /// Returns the exclusive upper bound of the election timeout, in ticks, for this rank and all
    /// lower ranks.
    #[must_use]
    pub fn election_ticks_end(&self, rank: u8) -> usize {
        self.election_ticks + (usize::from(rank) + 1) * self.election_rank_ticks.max(1)
    }

    /// Returns the length of a leader's lease, counted from the sending of a heartbeat round in
    /// which the followers promised not to vote for the duration `promised`.
    #[must_use]
    pub fn lease(&self, promised: Duration) -> Duration {
        let least = self.no_vote_period_min();
        let promised = promised.min(self.no_vote_period()).max(least);
        let margin = self.lease_margin.as_nanos() * promised.as_nanos() / least.as_nanos();
        promised.saturating_sub(Duration::from_nanos(u64::try_from(margin).unwrap_or(u64::MAX)))
    }
}
