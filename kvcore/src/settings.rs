//! Times and limits of the core. Every limit is a named field with its reason.

use std::time::Duration;

/// The election timeout of a cluster that has not set one. It is also the shortest: a leader counts on it from a
/// follower that names no other.
pub const ELECTION_TIMEOUT: Duration = Duration::from_millis(800);
/// The longest election timeout that a cluster can set.
pub const ELECTION_TIMEOUT_MAX: Duration = Duration::from_secs(20);

/// Node heartbeats may be one more interval apart for each so many nodes.
const NODES_PER_STRETCH: usize = 12;

/// A replica is behind when the entries that it lacks take more bytes than this, at their average size.
pub(crate) const BEHIND_BYTES: u64 = 16 << 20;

/// What a time that suits the default election timeout becomes under another one.
#[must_use]
pub fn scaled(time: Duration, election_timeout: Duration) -> Duration {
    let nanos = time.as_nanos() * election_timeout.as_nanos() / ELECTION_TIMEOUT.as_nanos();
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

/// Settings of a node's core. All but the election timeout are equal on all nodes of a cluster.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Interval of the periodic work.
    pub tick: Duration,
    /// The length of [`Settings::election_ticks`]. The core keeps it in line with the cluster's setting.
    pub election_timeout: Duration,
    /// Raft ticks between heartbeats of a leader.
    pub heartbeat_ticks: usize,
    /// Raft ticks without a leader after which a follower may vote and the first in rank campaigns.
    pub election_ticks: usize,
    /// Raft ticks that each further rank waits longer, so that the owners' election ranges are disjoint.
    pub election_rank_ticks: usize,
    /// What a lease is shorter than the refusal to vote: covers drift between two clocks and the
    /// rounding of ticks. Scaled.
    pub lease_margin: Duration,
    /// Commands that may wait in one group before the next is refused as overloaded.
    pub proposals_per_group_max: usize,
    /// Reads that may wait in one group before the next is refused as overloaded.
    pub reads_per_group_max: usize,
    /// Bytes of commands that share one entry.
    pub entry_bytes_max: usize,
    /// A turn whose rows take this much memory leaves the other committed entries to the next turn. Rows can be far
    /// larger than their entries: a short command may rewrite a long value, and a tiny row has a fixed overhead.
    pub turn_bytes_max: usize,
    /// Bytes of values that all partitions together read ahead for entries that wait to be applied. What a
    /// partition's next entry needs is read in any case.
    pub prefetch_bytes_max: usize,
    /// Bytes of committed entries that may wait to be applied on a node before flow control rejects writes.
    pub unapplied_bytes_max: u64,
    /// Memory for log entries. Followers take no entries while this many bytes wait for the disk, and a quarter of it
    /// caches applied entries.
    pub log_memory_bytes: u64,
    /// Bytes of entries from disk that may be in flight to all followers that catch up.
    pub catch_up_bytes_max: u64,
    /// Bytes of entries in one append message.
    pub append_bytes_max: u64,
    /// Append messages under way to one follower.
    pub append_inflight_max: usize,
    /// Bytes of proposed entries of one group that are not committed yet.
    pub uncommitted_bytes_max: u64,
    /// Bytes of applied entries that a group keeps in memory for followers that lag a little.
    pub log_cache_bytes: usize,
    /// A log longer than this is truncated up to what every replica has. Small, so that most entries
    /// die in the memtables and never reach a table file. Beside large commands, an eighth of this is enough.
    pub log_truncate_bytes: u64,
    /// A log longer than this is truncated without waiting for voters that are behind; they come
    /// back by snapshot.
    pub log_retain_bytes_max: u64,
    /// Twice [`Settings::log_retain_bytes_max`] is kept for a follower that takes a snapshot. A copy
    /// that is slower than the writes falls off all the same and begins again with twice as much,
    /// up to this; beyond it waits for [`Settings::copy_retry_blocked`].
    pub log_copy_bytes_max: u64,
    /// A follower of which nothing was heard for this long while it takes a snapshot has stalled.
    /// It gives a sign of life four times as often, also while it waits for its budget. Scaled.
    pub snapshot_stall: Duration,
    /// A comparison of digests that is not complete after this long is given up and made again: an
    /// answer was lost, or the partition is large. Doubled with each time in a row. Scaled.
    pub verify_patience: Duration,
    /// Pause after the first failure of a copy; doubled by each further one.
    pub copy_retry_min: Duration,
    /// The longest pause after a failure of a copy.
    pub copy_retry_max: Duration,
    /// Pause after a copy that fell off the log although the most was kept for it: time for an
    /// operator to act on throttle, disk or load.
    pub copy_retry_blocked: Duration,
    /// How long both sides keep the files of a copy that failed and was not taken up again: longer
    /// than a restart, no longer than a node that is gone counts as absent.
    pub copy_keep: Duration,
    /// A transfer of leadership that has not succeeded after this long is given up and tried again.
    pub transfer_patience: Duration,
    /// A sync that takes longer than this makes the node hand its leaderships on. Scaled.
    pub disk_stall: Duration,
    /// Interval of a node's heartbeats to group 0.
    pub node_heartbeat: Duration,
    /// Missed heartbeats after which a node is suspect. Scaled.
    pub suspect_misses: u32,
    /// Missed heartbeats after which a node is down. Scaled.
    pub down_misses: u32,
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
            turn_bytes_max: 16 << 20,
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
            log_copy_bytes_max: 512 << 20,
            snapshot_stall: Duration::from_secs(5),
            verify_patience: Duration::from_secs(5),
            copy_retry_min: Duration::from_secs(1),
            copy_retry_max: Duration::from_secs(30),
            copy_retry_blocked: Duration::from_secs(600),
            copy_keep: Duration::from_secs(600),
            transfer_patience: Duration::from_millis(40),
            disk_stall: Duration::from_millis(400),
            node_heartbeat: Duration::from_millis(500),
            suspect_misses: 3,
            down_misses: 10,
        }
    }
}

impl Settings {
    /// What a time that suits the default election timeout is now.
    #[must_use]
    pub fn scaled(&self, time: Duration) -> Duration {
        scaled(time, self.election_timeout)
    }

    /// Interval of the heartbeats that each of so many nodes sends to all others. Their number grows with the square of
    /// the nodes, so a large cluster uses a longer election timeout to send fewer.
    #[must_use]
    pub fn node_heartbeat_among(&self, nodes: usize) -> Duration {
        let stretch = u32::try_from(nodes / NODES_PER_STRETCH).unwrap_or(u32::MAX);
        let stretched = self.node_heartbeat.saturating_mul(stretch);
        stretched.min(self.scaled(self.node_heartbeat) / 2).max(self.node_heartbeat)
    }

    /// A partition whose replicas keep up has a shorter log, except between a large write and the next tick.
    #[must_use]
    pub fn short_log_bytes(&self) -> u64 {
        self.log_truncate_bytes.saturating_mul(2)
    }

    /// Length of a Raft tick.
    #[must_use]
    pub fn raft_tick(&self) -> Duration {
        self.election_timeout / u32::try_from(self.election_ticks).expect("a handful of ticks")
    }

    /// How long writes wait for a transfer of leadership. A longer election timeout is meant for slow disks and links,
    /// and the target needs two syncs: for the log, and for its vote. If writes resume before its vote request arrives,
    /// it loses the election, and the partition has no leader for a whole election timeout.
    #[must_use]
    pub fn transfer_timeout(&self) -> Duration {
        self.transfer_patience + self.election_timeout.saturating_sub(ELECTION_TIMEOUT) / 2
    }

    /// The refusal to vote that every follower promises, whatever its view.
    #[must_use]
    pub fn vote_refusal_min(&self) -> Duration {
        Self { election_timeout: ELECTION_TIMEOUT, ..*self }.vote_refusal()
    }

    /// How long a follower that heard from its leader refuses to vote for another: the first of
    /// the `election_ticks` may come at once.
    #[must_use]
    pub fn vote_refusal(&self) -> Duration {
        self.election_timeout - self.raft_tick()
    }

    /// The first number of ticks that a replica of this rank and all lower ones never wait for.
    #[must_use]
    pub fn election_ticks_end(&self, rank: u8) -> usize {
        self.election_ticks + (usize::from(rank) + 1) * self.election_rank_ticks.max(1)
    }

    /// Length of a leader's lease, from the sending of a round in which the followers `promised` not to vote for so long.
    #[must_use]
    pub fn lease(&self, promised: Duration) -> Duration {
        let least = self.vote_refusal_min();
        let promised = promised.min(self.vote_refusal()).max(least);
        let margin = self.lease_margin.as_nanos() * promised.as_nanos() / least.as_nanos();
        promised.saturating_sub(Duration::from_nanos(u64::try_from(margin).unwrap_or(u64::MAX)))
    }
}
