//! Cluster settings that operators can change at runtime.

use std::time::Duration;

use placement::{Change, PlanRules, TokenPolicy};
use serde::{Deserialize, Serialize};

use crate::codec::Since;
use crate::level::Level;
use crate::settings::{ELECTION_TIMEOUT, ELECTION_TIMEOUT_MAX};

/// Limits on snapshot transfers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferLimits {
    /// The per-node rate limit, applied separately to sending and receiving. 0 pauses the transfers
    /// of plans.
    pub bytes_per_second: u64,
    /// The per-node limit on concurrent transfers, applied separately to sending and receiving.
    pub moves_per_node: u32,
}

impl TransferLimits {
    /// The limits of a new cluster, and of repairs. Each node paces its transfers below these
    /// limits, based on client latency.
    pub const PACED: Self =
        Self { bytes_per_second: PACED_BYTES_PER_SECOND, moves_per_node: MOVES_PER_NODE };

    /// Returns whether either limit is lower than in a new cluster.
    #[must_use]
    pub fn is_throttled(self) -> bool {
        self.bytes_per_second < PACED_BYTES_PER_SECOND || self.moves_per_node < MOVES_PER_NODE
    }
}

/// The limits of a cluster whose nodes may have no pacer, and of a node that has no view yet.
impl Default for TransferLimits {
    fn default() -> Self {
        Self { bytes_per_second: UNPACED_BYTES_PER_SECOND, moves_per_node: MOVES_PER_NODE }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSettings {
    pub policy: TokenPolicy,
    /// The number of tokens for a node of weight 1 under the `random` policy.
    pub vnodes_per_node: u32,
    pub transfer: TransferLimits,
    /// How long old owners keep replicating after a cut-over, so that a rollback needs no transfer.
    pub grace_ms: u64,
    /// How long a node may be down before it is evicted and its replicas are rebuilt elsewhere. 0
    /// means never, and `None` means the default.
    #[serde(with = "Since::<2>")]
    pub repair_after_ms: Option<u64>,
    /// The number of group 0 voters, 3 or 5, if there are enough nodes. `None` means the default.
    #[serde(with = "Since::<2>")]
    pub group0_voters: Option<u32>,
    /// The interval between scrubs of a partition. 0 means never, and `None` means the default.
    #[serde(with = "Since::<3>")]
    pub scrub_every_ms: Option<u64>,
    /// `None` means the default.
    #[serde(with = "Since::<9>")]
    pub election_timeout_ms: Option<u64>,
    /// Whether Redis clients can select the databases 1 to 15.
    #[serde(with = "Since::<11>")]
    pub redis_databases: bool,
    /// Whether leaders serve linearizable reads under a lease, which trusts the monotonic clocks.
    #[serde(with = "Since::<19>")]
    pub read_leases: bool,
    /// Whether the partitions' first replicas are created as filling. Their logs decide from then on.
    #[serde(with = "Since::<19>")]
    pub starts_filling: bool,
}

/// The transfer rate limit without a pacer: a fifth of what one core can send, checksum and
/// install, so that client requests are barely affected.
const UNPACED_BYTES_PER_SECOND: u64 = 32 << 20;
/// The ceiling of paced transfers: about the capacity of a 10 Gbit/s link.
const PACED_BYTES_PER_SECOND: u64 = 1 << 30;
/// The default number of concurrent moves per node. Moving a small partition takes about a second
/// of polling and verification, however fast its transfer is.
const MOVES_PER_NODE: u32 = 8;
/// The default grace period: one hour.
const GRACE_MS: u64 = 3_600_000;
/// The default downtime before a node is evicted: longer than a restart or a short outage.
const REPAIR_AFTER_MS: u64 = 600_000;
/// The default scrub interval: one week.
const SCRUB_INTERVAL_MS: u64 = 7 * 24 * 3_600_000;
/// The default number of group 0 voters, which tolerates one failure.
const GROUP0_VOTERS: u32 = 3;

impl ClusterSettings {
    /// Returns the default settings.
    #[must_use]
    pub fn new(policy: TokenPolicy, vnodes_per_node: u32) -> Self {
        Self {
            policy,
            vnodes_per_node,
            transfer: TransferLimits::default(),
            grace_ms: GRACE_MS,
            repair_after_ms: None,
            group0_voters: None,
            scrub_every_ms: None,
            election_timeout_ms: None,
            redis_databases: false,
            read_leases: false,
            starts_filling: false,
        }
    }

    /// Returns the rules for computing plans.
    #[must_use]
    pub fn rules(&self) -> PlanRules {
        PlanRules { policy: self.policy, vnodes_per_node: self.vnodes_per_node }
    }

    /// Returns the per-node transfer rate for a plan with these changes, in bytes per second; 0
    /// pauses the plan. Transfers that restore lost replicas have a separate budget.
    #[must_use]
    pub fn transfer_rate(&self, changes: &[Change]) -> u64 {
        match changes.iter().any(|change| change.lost().is_some()) {
            true => TransferLimits::PACED.bytes_per_second,
            false => self.transfer.bytes_per_second,
        }
    }

    /// Returns how long a node may be down before it is evicted, or `None` if automatic eviction is
    /// disabled.
    #[must_use]
    pub fn repair_after(&self) -> Option<Duration> {
        let after = Duration::from_millis(self.repair_after_ms.unwrap_or(REPAIR_AFTER_MS));
        (!after.is_zero()).then_some(after)
    }

    /// Returns the interval between scrubs of a partition, or `None` if scrubs run only on request.
    #[must_use]
    pub fn scrub_every(&self) -> Option<Duration> {
        let every = Duration::from_millis(self.scrub_every_ms.unwrap_or(SCRUB_INTERVAL_MS));
        (!every.is_zero()).then_some(every)
    }

    /// Returns the election timeout. The value is clamped, because a member can propose any number
    /// and leases rely on the minimum.
    #[must_use]
    pub fn election_timeout(&self) -> Duration {
        let set = Duration::from_millis(self.election_timeout_ms.unwrap_or(0));
        set.clamp(ELECTION_TIMEOUT, ELECTION_TIMEOUT_MAX)
    }

    /// Returns the number of group 0 voters, given enough nodes. Values other than 3 and 5 are
    /// ignored, because a member can propose any number and the group needs voters.
    #[must_use]
    pub fn group0_voters(&self) -> u32 {
        self.group0_voters.filter(|voters| matches!(voters, 3 | 5)).unwrap_or(GROUP0_VOTERS)
    }
}

/// A partial update of the settings. Fields that are `None` are left unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsChange {
    pub copy_bytes_per_second: Option<u64>,
    /// Values below 1 are raised to 1.
    pub moves_per_node: Option<u32>,
    pub grace_ms: Option<u64>,
    /// 0 disables automatic eviction.
    #[serde(with = "Since::<2>")]
    pub repair_after_ms: Option<u64>,
    #[serde(with = "Since::<2>")]
    pub group0_voters: Option<u32>,
    /// 0 disables periodic scrubs.
    #[serde(with = "Since::<3>")]
    pub scrub_every_ms: Option<u64>,
    #[serde(with = "Since::<9>")]
    pub election_timeout_ms: Option<u64>,
    /// Whether to enable the Redis databases 1 to 15. They cannot be disabled again.
    #[serde(with = "Since::<11>")]
    pub enable_redis_databases: bool,
    #[serde(with = "Since::<19>")]
    pub read_leases: Option<bool>,
}

impl SettingsChange {
    /// Returns the feature level that the change requires.
    #[must_use]
    pub fn since(&self) -> Level {
        if self.read_leases.is_some() { Level::CONFIRMED_READS } else { Level::FLOOR }
    }
}

impl ClusterSettings {
    /// Applies a partial update.
    pub fn change(&mut self, change: SettingsChange) {
        let SettingsChange {
            copy_bytes_per_second,
            moves_per_node,
            grace_ms,
            repair_after_ms,
            group0_voters,
            scrub_every_ms,
            election_timeout_ms,
            enable_redis_databases,
            read_leases,
        } = change;
        self.transfer.bytes_per_second =
            copy_bytes_per_second.unwrap_or(self.transfer.bytes_per_second);
        self.transfer.moves_per_node =
            moves_per_node.map_or(self.transfer.moves_per_node, |it| it.max(1));
        self.grace_ms = grace_ms.unwrap_or(self.grace_ms);
        self.repair_after_ms = repair_after_ms.or(self.repair_after_ms);
        self.group0_voters = group0_voters.or(self.group0_voters);
        self.scrub_every_ms = scrub_every_ms.or(self.scrub_every_ms);
        self.election_timeout_ms = election_timeout_ms.or(self.election_timeout_ms);
        self.redis_databases |= enable_redis_databases;
        self.read_leases = read_leases.unwrap_or(self.read_leases);
    }
}
