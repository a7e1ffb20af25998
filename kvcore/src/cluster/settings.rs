//! What operators may set of a cluster while it runs.

use std::time::Duration;

use placement::{Change, PlanRules, TokenPolicy};
use serde::{Deserialize, Serialize};

use crate::codec::Since;
use crate::level::Level;
use crate::settings::{ELECTION_TIMEOUT, ELECTION_TIMEOUT_MAX};

/// Limits on copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyLimits {
    /// Bytes per second that a node takes, and as many that it gives; 0 pauses the copies of plans.
    pub bytes_per_second: u64,
    /// Moves that may copy to a node at a time, and from a node.
    pub moves_per_node: u32,
}

impl CopyLimits {
    /// The limits of a new cluster, and of repairs. Each node paces transfers below them by the latency of its clients.
    pub const PACED: Self =
        Self { bytes_per_second: PACED_BYTES_PER_SECOND, moves_per_node: MOVES_PER_NODE };

    /// Whether a limit is lower than in a new cluster.
    #[must_use]
    pub fn is_throttled(self) -> bool {
        self.bytes_per_second < PACED_BYTES_PER_SECOND || self.moves_per_node < MOVES_PER_NODE
    }
}

/// The limits of a cluster whose nodes may have no pacer, and of a node that has seen no view yet.
impl Default for CopyLimits {
    fn default() -> Self {
        Self { bytes_per_second: COPY_BYTES_PER_SECOND, moves_per_node: MOVES_PER_NODE }
    }
}

/// Settings of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSettings {
    /// How tokens are placed.
    pub policy: TokenPolicy,
    /// Tokens of a node of weight 1 under the policy `random`.
    pub vnodes_per_node: u32,
    /// Limits on copies.
    pub copy: CopyLimits,
    /// Milliseconds for which old owners follow after a cut-over, so that a rollback moves nothing.
    pub grace_ms: u64,
    /// Milliseconds after which a node that is down is given up, and its copies are restored on others: 0 for
    /// never, none for the default.
    #[serde(with = "Since::<2>")]
    pub repair_after_ms: Option<u64>,
    /// Voters of group 0 where there are enough nodes, three or five; none for the default.
    #[serde(with = "Since::<2>")]
    pub group0_voters: Option<u32>,
    /// Milliseconds after which the copies of a partition are compared again: 0 for never, none for the default.
    #[serde(with = "Since::<3>")]
    pub scrub_every_ms: Option<u64>,
    /// The election timeout in milliseconds; none for the default.
    #[serde(with = "Since::<9>")]
    pub election_timeout_ms: Option<u64>,
    /// Whether Redis clients can select the databases 1 to 15.
    #[serde(with = "Since::<11>")]
    pub redis_databases: bool,
}

/// Bytes per second of copies unless set otherwise: a fifth of what one core can send, checksum and
/// install, so that the foreground hardly notices.
const COPY_BYTES_PER_SECOND: u64 = 32 << 20;
/// The ceiling of paced transfers: about what a link of 10 Gbit/s carries.
const PACED_BYTES_PER_SECOND: u64 = 1 << 30;
/// Moves at a time per node unless set otherwise: a move of a small partition takes about a second of
/// looks and comparisons, whatever its copy takes.
const MOVES_PER_NODE: u32 = 8;
/// The grace unless set otherwise: an hour.
const GRACE_MS: u64 = 3_600_000;
/// After which a node is given up unless set otherwise: longer than a restart takes, or a short outage.
const REPAIR_AFTER_MS: u64 = 600_000;
/// Time between comparisons of copies unless set otherwise: a week.
const SCRUB_EVERY_MS: u64 = 7 * 24 * 3_600_000;
/// Voters of group 0 unless set otherwise: one of them may fail.
const GROUP0_VOTERS: u32 = 3;

impl ClusterSettings {
    /// The settings of a new cluster.
    #[must_use]
    pub fn new(policy: TokenPolicy, vnodes_per_node: u32) -> Self {
        Self {
            policy,
            vnodes_per_node,
            copy: CopyLimits::default(),
            grace_ms: GRACE_MS,
            repair_after_ms: None,
            group0_voters: None,
            scrub_every_ms: None,
            election_timeout_ms: None,
            redis_databases: false,
        }
    }

    /// The rules by which plans are made.
    #[must_use]
    pub fn rules(&self) -> PlanRules {
        PlanRules { policy: self.policy, vnodes_per_node: self.vnodes_per_node }
    }

    /// Bytes per second that a node takes for a plan with these changes; 0 pauses it. Copies that restore what was
    /// lost have a budget of their own.
    #[must_use]
    pub fn copy_rate(&self, changes: &[Change]) -> u64 {
        match changes.iter().any(|change| change.lost().is_some()) {
            true => CopyLimits::PACED.bytes_per_second,
            false => self.copy.bytes_per_second,
        }
    }

    /// After which a node that is down is given up; none if never.
    #[must_use]
    pub fn repair_after(&self) -> Option<Duration> {
        let after = Duration::from_millis(self.repair_after_ms.unwrap_or(REPAIR_AFTER_MS));
        (!after.is_zero()).then_some(after)
    }

    /// Time between comparisons of the copies of a partition; none if they are made on order only.
    #[must_use]
    pub fn scrub_every(&self) -> Option<Duration> {
        let every = Duration::from_millis(self.scrub_every_ms.unwrap_or(SCRUB_EVERY_MS));
        (!every.is_zero()).then_some(every)
    }

    /// The election timeout. Members can set any number, and leases rest on the shortest.
    #[must_use]
    pub fn election_timeout(&self) -> Duration {
        let set = Duration::from_millis(self.election_timeout_ms.unwrap_or(0));
        set.clamp(ELECTION_TIMEOUT, ELECTION_TIMEOUT_MAX)
    }

    /// Voters of group 0 where there are enough nodes. Members can set any number, and without voters there is no group.
    #[must_use]
    pub fn group0_voters(&self) -> u32 {
        self.group0_voters.filter(|voters| matches!(voters, 3 | 5)).unwrap_or(GROUP0_VOTERS)
    }
}

/// Settings to change; what is `None` stays.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsChange {
    /// Bytes per second of copies.
    pub copy_bytes_per_second: Option<u64>,
    /// Moves at a time per node; at least one.
    pub moves_per_node: Option<u32>,
    /// The grace, in milliseconds.
    pub grace_ms: Option<u64>,
    /// Milliseconds after which a node that is down is given up; 0 for never.
    #[serde(with = "Since::<2>")]
    pub repair_after_ms: Option<u64>,
    /// Voters of group 0 where there are enough nodes.
    #[serde(with = "Since::<2>")]
    pub group0_voters: Option<u32>,
    /// Milliseconds after which the copies of a partition are compared again; 0 for never.
    #[serde(with = "Since::<3>")]
    pub scrub_every_ms: Option<u64>,
    /// The election timeout in milliseconds.
    #[serde(with = "Since::<9>")]
    pub election_timeout_ms: Option<u64>,
    /// Whether to enable the Redis databases 1 to 15. They cannot be disabled again.
    #[serde(with = "Since::<11>")]
    pub enable_redis_databases: bool,
}

impl SettingsChange {
    /// The feature level from which on such a change can be made.
    #[must_use]
    pub fn since(&self) -> Level {
        if self.enable_redis_databases {
            Level::REDIS_DATABASES
        } else if self.election_timeout_ms.is_some() {
            Level::CONFIGURABLE_ELECTION_TIMEOUT
        } else if self.scrub_every_ms.is_some() {
            Level::SCRUBS
        } else if self.repair_after_ms.is_some() || self.group0_voters.is_some() {
            Level::REPAIRS
        } else {
            Level::INITIAL
        }
    }
}

impl ClusterSettings {
    /// Takes a change over.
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
        } = change;
        self.copy.bytes_per_second = copy_bytes_per_second.unwrap_or(self.copy.bytes_per_second);
        self.copy.moves_per_node = moves_per_node.map_or(self.copy.moves_per_node, |it| it.max(1));
        self.grace_ms = grace_ms.unwrap_or(self.grace_ms);
        self.repair_after_ms = repair_after_ms.or(self.repair_after_ms);
        self.group0_voters = group0_voters.or(self.group0_voters);
        self.scrub_every_ms = scrub_every_ms.or(self.scrub_every_ms);
        self.election_timeout_ms = election_timeout_ms.or(self.election_timeout_ms);
        self.redis_databases |= enable_redis_databases;
    }
}
