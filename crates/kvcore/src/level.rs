//! Feature levels: the commands, messages and stored fields that every node of a cluster can read.
//!
//! A node uses a feature only after the cluster has reached the feature's level. Until then, nodes
//! can be upgraded and downgraded one at a time. The current level is part of the cluster state,
//! and an operator raises it once every node supports the next.
//!
//! Each feature has a constant, so several constants can be equal. Compare a level with the
//! constant of the feature that you need, and add a constant for a new feature.

use std::fmt;

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// A feature level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "u8", try_from = "u8")]
pub struct Level(u8);

/// A level that this binary does not support.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error(
    "feature level {number} is not supported: this version supports levels up to {}",
    Level::NEWEST
)]
pub struct UnsupportedLevel {
    number: u8,
}

impl Level {
    /// The first release.
    pub const INITIAL: Self = Self(1);

    /// Lost nodes are evicted and repaired, lost majorities are recovered, and nodes have
    /// maintenance windows.
    pub const REPAIRS: Self = Self(2);
    /// Entries carry the median of their voters' clocks.
    pub const CLUSTER_CLOCK: Self = Self(2);
    /// Heartbeats report free disk space, and leaders admit writes by it.
    pub const DISK_REPORTS: Self = Self(2);
    /// Reports have each replica's progress, and slow writes have their timings.
    pub const DETAILED_REPORTS: Self = Self(2);

    /// Expiry, idempotency keys, counters and atomic batches.
    pub const TTL_AND_BATCHES: Self = Self(3);
    /// The replicas of all partitions are compared regularly.
    pub const SCRUBS: Self = Self(3);
    /// Views are stored and sent as changes.
    pub const VIEW_DELTAS: Self = Self(3);
    /// The heartbeats of idle groups share one message for each node.
    pub const BATCHED_HEARTBEATS: Self = Self(3);

    /// Watches, access tokens and rate limits.
    pub const WATCHES_AND_TOKENS: Self = Self(4);
    /// Keys can be listed.
    pub const SCANS: Self = Self(4);
    /// Nodes serve the Redis protocol.
    pub const REDIS_PROTOCOL: Self = Self(4);
    /// Followers serve linearizable reads, and a node can be asked whether it leads.
    pub const FOLLOWER_READS: Self = Self(4);
    /// Nodes report their hottest keys.
    pub const HOT_KEY_REPORTS: Self = Self(4);
    /// One command can hold several writes to a key, and an atomic batch has its own idempotency
    /// record.
    pub const WRITE_SERIES: Self = Self(4);
    /// Group 0 tracks the voters of a partition that several plans move.
    pub const OVERLAPPING_PLANS: Self = Self(4);
    /// Group 0 stops waiting for evicted nodes, drops a removed node's maintenance window, and
    /// records the address of a node whose registration it rejects.
    pub const STRICT_MEMBERSHIP: Self = Self(4);
    /// A scrub request counts even if the clocks were ahead at the previous one.
    pub const MONOTONIC_SCRUB_REQUESTS: Self = Self(4);

    /// Restores, mirrors and read-only mode.
    pub const BACKUPS_AND_MIRRORS: Self = Self(5);
    /// A value can expire at a given time.
    pub const ABSOLUTE_EXPIRY: Self = Self(5);
    /// Watchers can receive changes of expiry.
    pub const TOUCH_EVENTS: Self = Self(5);
    /// Nodes report the requests that they have served.
    pub const TRAFFIC_REPORTS: Self = Self(5);

    /// A partition that loses its majority while two plans move it can be recovered.
    pub const OVERLAPPING_PLAN_RECOVERY: Self = Self(6);
    /// The data directory records how much of RocksDB's log and manifest was synced.
    pub const SYNC_MARKS: Self = Self(6);

    /// Nodes report their write pressure, and leaders throttle by it.
    pub const FLOW_CONTROL: Self = Self(7);
    /// Large values are stored in blob files.
    pub const BLOB_FILES: Self = Self(7);
    /// Operators can start compactions.
    pub const MANUAL_COMPACTION: Self = Self(7);

    /// Nodes admit one incarnation of each peer, and fence the others.
    pub const FENCING: Self = Self(8);
    /// Followers compare logs with their leader, and watchers detect a changed history.
    pub const LOG_COMPARISON: Self = Self(8);
    /// Recoveries have IDs and can restart partitions empty, and group 0 overtakes views that a
    /// restore has lost.
    pub const RECOVERY_HISTORY: Self = Self(8);

    /// Nodes relay connections around broken links.
    pub const RELAYS: Self = Self(9);
    /// The election timeout is a cluster setting.
    pub const CONFIGURABLE_ELECTION_TIMEOUT: Self = Self(9);
    /// Partitions keep an offset from the wall clock.
    pub const CLOCK_OFFSETS: Self = Self(9);
    /// Nodes can change zones.
    pub const REZONING: Self = Self(9);
    /// An unpublished plan does not wait for nodes that are down.
    pub const STALLED_PLAN_DETECTION: Self = Self(9);
    /// Nodes report on their disks, links and clocks.
    pub const NODE_STATS: Self = Self(9);

    /// Idle partitions sleep, and large clusters send fewer heartbeats.
    pub const SLEEPING_PARTITIONS: Self = Self(10);
    /// Snapshots are streamed without being measured first, and transfers are paced.
    pub const STREAMED_SNAPSHOTS: Self = Self(10);

    /// Leaders run Redis transactions and scripts, and batches can check keys.
    pub const REDIS_TRANSACTIONS: Self = Self(11);
    /// Redis databases can be enabled.
    pub const REDIS_DATABASES: Self = Self(11);
    /// Nodes report how many Redis commands they have rejected.
    pub const REDIS_REJECTION_REPORTS: Self = Self(11);

    /// An idempotency key is the same with and without quotes.
    pub const UNQUOTED_IDEMPOTENCY_KEYS: Self = Self(12);

    /// Nodes report their number of shards, and partitions sleep on all shards.
    pub const SHARDS: Self = Self(13);

    /// Nodes under disk pressure ask leaders to truncate logs, and nodes report the live size of
    /// their replicas.
    pub const FAILURE_ISOLATION: Self = Self(14);
    /// Membership commands have IDs, and are applied once.
    pub const IDEMPOTENT_COMMANDS: Self = Self(14);
    /// Nodes report how fresh their events are.
    pub const WATCH_FRESHNESS: Self = Self(14);
    /// A rollback can reuse its plan's checksum gate.
    pub const GATE_REUSE: Self = Self(14);
    /// A plan records the expected size of each snapshot.
    pub const PLAN_SNAPSHOT_SIZES: Self = Self(14);
    /// Scans have a direction and an upper bound.
    pub const RANGE_SCANS: Self = Self(14);
    /// Redis commands on several keys of one tag are atomic.
    pub const MULTI_KEY_COMMANDS: Self = Self(14);
    /// An operator's acceptance of a recovery names the replicas that it discards.
    pub const ACCEPTED_LOSSES: Self = Self(14);

    /// Transactions over any keys, and the cuts that keep them whole in backups.
    pub const TRANSACTIONS: Self = Self(15);

    /// Transactions have priorities, prepare in parallel under contention, and renew their locks. They
    /// take effect at the time of their commit.
    pub const WOUND_WAIT: Self = Self(16);
    /// Reads pass the locks of readers and of uncommitted transactions. Read-only transactions send
    /// one request to each node, and can delay writes.
    pub const NONBLOCKING_READS: Self = Self(16);
    /// The idempotency records of batches and transactions are packed, and keep what was read.
    pub const PACKED_RESULTS: Self = Self(16);
    /// Clients can open a multiplexed stream with `Upgrade`.
    pub const UPGRADED_STREAMS: Self = Self(16);
    /// Leaders report what their stalled moves wait for.
    pub const STALL_REPORTS: Self = Self(16);
    /// Nodes compare their latencies, and leaderships avoid sick and leaving nodes.
    pub const NODE_HEALTH: Self = Self(16);
    /// The cluster records the time of its last backup.
    pub const BACKUP_REPORTS: Self = Self(16);
    /// Group 0 rejects a maintenance that is unsafe beside the current ones.
    pub const CHECKED_MAINTENANCE: Self = Self(16);
    /// Nodes store and exchange the event journal.
    pub const EVENT_JOURNAL: Self = Self(16);
    /// Nodes report the settings that must agree, and their eviction timers.
    pub const SETTINGS_REPORTS: Self = Self(16);
    /// Plans can balance the measured load, and change the replication factor.
    pub const POLICY_PLANS: Self = Self(16);
    /// Nodes return the records that have changed since a cursor.
    pub const CONTINUOUS_BACKUPS: Self = Self(16);

    /// A node tells its peers why it has rejected a request as overloaded.
    pub const OVERLOAD_CAUSES: Self = Self(17);
    /// An idempotency record has the hash of a long key instead of the key.
    pub const HASHED_IDEMPOTENCY_ROWS: Self = Self(17);
    /// A series can write several keys of a partition.
    pub const MULTI_KEY_SERIES: Self = Self(17);
    /// Nodes report each other's repeated faults, and the packet loss between them.
    pub const FLAKY_NODES: Self = Self(17);
    /// Plans avoid nodes that cannot receive replicas, and a blocked repair can be superseded.
    pub const RESTRICTED_PLANS: Self = Self(17);
    /// Nodes report which sizes and rates are unknown, and which reads need no leader.
    pub const QUALIFIED_MEASUREMENTS: Self = Self(17);
    /// Partitions record changes for an absent archiver for a day. Nodes report that, and an operator can
    /// stop it.
    pub const LONG_RECORDING: Self = Self(17);
    /// A scan can list large values' keys without reading their versions.
    pub const SCANS_WITHOUT_VERSIONS: Self = Self(17);
    /// Leaders evaluate reads of a part of a value, and the log carries only the changed parts.
    pub const PARTIAL_VALUES: Self = Self(17);
    /// Pipelined Redis commands can share a transaction, and keep their own events.
    pub const PIPELINE_GROUPS: Self = Self(17);
    /// A request for events names the watched prefixes.
    pub const FILTERED_EVENTS: Self = Self(17);
    /// The clients that wait for a lock queue on its leader.
    pub const LOCK_QUEUES: Self = Self(17);
    /// Nodes answer operators' diagnostic queries.
    pub const DIAGNOSTICS: Self = Self(17);

    /// A comparison of digests resumes after a pause or a leader change, and followers stop the digests
    /// that their leader does not want.
    pub const RESUMED_COMPARISONS: Self = Self(18);
    /// Leaders report the transfers that writes outpace.
    pub const OUTPACED_TRANSFERS: Self = Self(18);
    /// Nodes share a monotonic time, which partitions follow. A partition's time can be behind the wall
    /// time.
    pub const TIMELINES: Self = Self(18);
    /// The cluster records the zone and weight of evicted members, which can start afresh and rejoin.
    pub const REJOINS: Self = Self(18);
    /// A plan can start without being staged, and dead spares are forgotten.
    pub const DIRECT_PLANS: Self = Self(18);
    /// Nodes report a data directory that is kept in memory.
    pub const VOLATILE_STORAGE_REPORTS: Self = Self(18);

    /// A data directory has second copies of its small files, and a node can set a corrupt store aside.
    pub const DISK_REPAIR: Self = Self(18);
    /// Replicas report damage, record whom they were copied from, and can ask for a comparison.
    pub const DAMAGE_REPORTS: Self = Self(18);
    /// A damaged replica can be rebuilt from the readable rows of several replicas.
    pub const MERGED_REBUILDS: Self = Self(18);

    /// A plan inherits no eviction of a node in maintenance, and its other changes are staged again if an
    /// evicted node returns.
    pub const RESTAGED_PLANS: Self = Self(18);
    /// Nodes with full disks are the last choice for group 0's voters.
    pub const VOTERS_WITH_SPACE: Self = Self(18);
    /// A plan that replaces a wholly lost ring does not wait for earlier plans to swap their voters.
    pub const LOST_RINGS: Self = Self(18);

    /// Key prefixes can have storage quotas.
    pub const STORAGE_QUOTAS: Self = Self(18);
    /// An increment can have a minimum and a maximum.
    pub const BOUNDED_COUNTERS: Self = Self(18);
    /// Redis has `SET IFEQ`, `DELIFEQ` and `HSCAN NOVALUES`.
    pub const VALKEY_COMMANDS: Self = Self(18);

    /// A store records up to which sequence number it has written rows again.
    pub const RECORDED_REWRITES: Self = Self(19);
    /// A comparison's verdict is logged. Outvoted replicas are rebuilt, and disputed keys are not served.
    pub const VERDICTS: Self = Self(19);
    /// A replica records that it needs a snapshot, and a discard waits until all others have done so.
    pub const DURABLE_DISTRUST: Self = Self(19);
    /// Each record in a blob file has a tag of its place, which tells it from a stale record.
    pub const BLOB_TAGS: Self = Self(19);
    /// Each table file of the Raft logs names the last entry of each group.
    pub const LOG_TABLE_ENDS: Self = Self(19);
    /// A node that has left the ring stays registered while it has replicas, whoever has its name.
    pub const PROTECTED_OLD_OWNERS: Self = Self(19);
    /// Nodes confirm each other's leaderships for reads outside the core, and leases are a setting.
    pub const CONFIRMED_READS: Self = Self(19);
    /// The cuts of tokens without the `admin` scope share a budget, and can be instant.
    pub const HOLD_BUDGET: Self = Self(19);
    /// A write can carry the time of its first attempt, and then does not take effect late.
    pub const WRITE_STAMPS: Self = Self(19);
    /// A cluster rejects clients while it is being filled, and after it was retired.
    pub const CLOSURES: Self = Self(19);
    /// Tokens can be copied and declared by their hashes, and revoked IDs are recorded.
    pub const PORTABLE_ACCESS: Self = Self(19);
    /// A partition that may have lost writes raises its versions above theirs.
    pub const RAISED_VERSIONS: Self = Self(19);
    /// A group of pipelined Redis commands can contain scripts and transactions.
    pub const PIPELINED_TRANSACTIONS: Self = Self(19);
    /// An atomic read or write can have [`Limits::ATOMIC_KEYS_MAX`] keys.
    ///
    /// [`Limits::ATOMIC_KEYS_MAX`]: crate::partition::Limits::ATOMIC_KEYS_MAX
    pub const LARGE_ATOMIC_REQUESTS: Self = Self(19);
    /// A read of a list of keys names its consistency and the part of the values that it wants.
    pub const LIST_READS: Self = Self(19);

    /// The level of the last release. A node sends and stores nothing older.
    pub const FLOOR: Self = Self(18);
    /// The newest level that this binary supports. It supports all earlier ones, too.
    pub const NEWEST: Self = Self::VERDICTS;

    #[must_use]
    pub const fn get(self) -> u8 {
        self.0
    }

    /// Returns the level at which a node works while the replicated level is this one.
    #[must_use]
    pub fn or_floor(self) -> Self {
        self.max(Self::FLOOR)
    }
}

impl TryFrom<u8> for Level {
    type Error = UnsupportedLevel;

    fn try_from(number: u8) -> Result<Self, UnsupportedLevel> {
        match (Self::INITIAL.0..=Self::NEWEST.0).contains(&number) {
            true => Ok(Self(number)),
            false => Err(UnsupportedLevel { number }),
        }
    }
}

impl From<Level> for u8 {
    fn from(level: Level) -> Self {
        level.0
    }
}

/// A cluster state without a level is at the initial level.
impl Default for Level {
    fn default() -> Self {
        Self::INITIAL
    }
}

impl fmt::Display for Level {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, formatter)
    }
}
