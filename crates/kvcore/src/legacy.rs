//! The feature levels up to the floor that still matter when an old log is replayed.
//!
//! Group 0's `apply` compares them with the replicated level, because replicas that apply an entry
//! under different rules diverge. A partition's commands and rows name them to keep their encoding,
//! which digests hash. Neither use may change, and nothing else may use them.

use crate::level::Level;

impl Level {
    /// Lost nodes are evicted and repaired, lost majorities are recovered, and nodes have
    /// maintenance windows.
    pub(crate) const REPAIRS: Self = Self(2);
    /// Entries carry the median of their voters' clocks.
    pub(crate) const CLUSTER_CLOCK: Self = Self(2);
    /// Expiry, idempotency keys, counters and atomic batches.
    pub(crate) const TTL_AND_BATCHES: Self = Self(3);
    /// The replicas of all partitions are compared regularly.
    pub(crate) const SCRUBS: Self = Self(3);
    /// Watches, access tokens and rate limits.
    pub(crate) const WATCHES_AND_TOKENS: Self = Self(4);
    /// One command can hold several writes to a key, and an atomic batch has its own idempotency
    /// record.
    pub(crate) const WRITE_SERIES: Self = Self(4);
    /// Group 0 tracks the voters of a partition that several plans move.
    pub(crate) const OVERLAPPING_PLANS: Self = Self(4);
    /// Group 0 stops waiting for evicted nodes, drops a removed node's maintenance window, and
    /// records the address of a node whose registration it rejects.
    pub(crate) const STRICT_MEMBERSHIP: Self = Self(4);
    /// A scrub request counts even if the clocks were ahead at the previous one.
    pub(crate) const MONOTONIC_SCRUB_REQUESTS: Self = Self(4);
    /// Restores, mirrors and read-only mode.
    pub(crate) const BACKUPS_AND_MIRRORS: Self = Self(5);
    /// A value can expire at a given time.
    pub(crate) const ABSOLUTE_EXPIRY: Self = Self(5);
    /// Watchers can receive changes of expiry.
    pub(crate) const TOUCH_EVENTS: Self = Self(5);
    /// A partition that loses its majority while two plans move it can be recovered.
    pub(crate) const OVERLAPPING_PLAN_RECOVERY: Self = Self(6);
    /// Recoveries have IDs and can restart partitions empty, and group 0 overtakes views that a
    /// restore has lost.
    pub(crate) const RECOVERY_HISTORY: Self = Self(8);
    /// Nodes can change zones.
    pub(crate) const REZONING: Self = Self(9);
    /// An unpublished plan does not wait for nodes that are down.
    pub(crate) const STALLED_PLAN_DETECTION: Self = Self(9);
    /// Leaders run Redis transactions and scripts, and batches can check keys.
    pub(crate) const REDIS_TRANSACTIONS: Self = Self(11);
    /// An idempotency key is the same with and without quotes.
    pub(crate) const UNQUOTED_IDEMPOTENCY_KEYS: Self = Self(12);
    /// Redis commands on several keys of one tag are atomic.
    pub(crate) const MULTI_KEY_COMMANDS: Self = Self(14);
    /// Transactions over any keys, and the cuts that keep them whole in backups.
    pub(crate) const TRANSACTIONS: Self = Self(15);
    /// Transactions have priorities, prepare in parallel under contention, and renew their locks. They
    /// take effect at the time of their commit.
    pub(crate) const WOUND_WAIT: Self = Self(16);
    /// The idempotency records of batches and transactions are packed, and keep what was read.
    pub(crate) const PACKED_RESULTS: Self = Self(16);
    /// Plans can balance the measured load, and change the replication factor.
    pub(crate) const POLICY_PLANS: Self = Self(16);
    /// Nodes return the records that have changed since a cursor.
    pub(crate) const CONTINUOUS_BACKUPS: Self = Self(16);
    /// An idempotency record has the hash of a long key instead of the key.
    pub(crate) const HASHED_IDEMPOTENCY_ROWS: Self = Self(17);
    /// A series can write several keys of a partition.
    pub(crate) const MULTI_KEY_SERIES: Self = Self(17);
    /// Plans avoid nodes that cannot receive replicas, and a blocked repair can be superseded.
    pub(crate) const RESTRICTED_PLANS: Self = Self(17);
    /// Partitions record changes for an absent archiver for a day. Nodes report that, and an operator can
    /// stop it.
    pub(crate) const LONG_RECORDING: Self = Self(17);
    /// Leaders evaluate reads of a part of a value, and the log carries only the changed parts.
    pub(crate) const PARTIAL_VALUES: Self = Self(17);
    /// The cluster records the zone and weight of evicted members, which can start afresh and rejoin.
    pub(crate) const REJOINS: Self = Self(18);
    /// A plan inherits no eviction of a node in maintenance, and its other changes are staged again if an
    /// evicted node returns.
    pub(crate) const RESTAGED_PLANS: Self = Self(18);
    /// A plan that replaces a wholly lost ring does not wait for earlier plans to swap their voters.
    pub(crate) const LOST_RINGS: Self = Self(18);
    /// An increment can have a minimum and a maximum.
    pub(crate) const BOUNDED_COUNTERS: Self = Self(18);
}
