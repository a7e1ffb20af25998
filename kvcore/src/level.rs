//! Feature levels: what every node of a cluster understands.
//!
//! A release may bring commands, messages and stored fields that older ones cannot read. Each belongs to a level,
//! and none is written before the cluster has reached it. Until then nodes are upgraded one by one, and may go back.
//! The level in force is part of the cluster state; an operator raises it once every node supports the next.
//!
//! | level | since then |
//! |---|---|
//! | 1 | the first release |
//! | 2 | the level itself is part of the cluster state |
//! | 3 | keys expire, writes can be repeated, counted and made together, and all copies are compared regularly |
//! | 4 | keys can be watched, clients have tokens, followers serve reads, and several plans may move a partition at once |
//! | 5 | backups can be restored, a cluster can be made read-only and mirrored, and nodes tell each other what they served |
//! | 6 | a partition that loses its majority while two plans move it can be recovered, and its nodes are waited for |
//! | 7 | large values are kept in blob files, nodes report their write pressure, and operators can start compactions |
//! | 8 | nodes admit one incarnation of each peer, followers compare logs with their leader, and recoveries have IDs |
//! | 9 | the election timeout can be set, nodes relay connections, partitions have clock offsets, and nodes can change zones |
//! | 10 | snapshots are streamed without being measured first, and idle partitions sleep |
//! | 11 | leaders run Redis transactions and scripts, batches can check keys, and Redis databases can be enabled |
//! | 12 | an idempotency key is the same with and without quotes |
//! | 13 | nodes report their number of shards, and partitions sleep on all shards |
//! | 14 | nodes under disk pressure ask leaders to truncate logs, membership commands are applied once, events are dated, rollbacks reuse gates, and scans have a direction and an upper bound |

use std::fmt;

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// A feature level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "u8", try_from = "u8")]
pub struct Level(u8);

/// A level that this program does not support.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error(
    "feature level {number} is not supported: this version supports levels up to {}",
    Level::NEWEST
)]
pub struct UnsupportedLevel {
    /// Its number.
    number: u8,
}

impl Level {
    /// What the first release understands.
    pub const FIRST: Self = Self(1);
    /// The level since which a cluster knows its level.
    pub const SECOND: Self = Self(2);
    /// The level since which keys expire, writes can be repeated, counted and made together, and the copies of all
    /// partitions are compared regularly.
    pub const THIRD: Self = Self(3);
    /// The level since which keys can be watched, followers serve linearizable reads, and it is known who votes in a
    /// partition that several plans move at once.
    pub const FOURTH: Self = Self(4);
    /// The level since which backups can be restored, a cluster can be made read-only, values can expire at a given time, and
    /// watchers can hear of changes of that.
    pub const FIFTH: Self = Self(5);
    /// The level since which group 0 reckons with all voters that a partition may have while they are swapped.
    pub const SIXTH: Self = Self(6);
    /// The level since which large values are kept in blob files, nodes report their write pressure, and operators can
    /// start compactions.
    pub const SEVENTH: Self = Self(7);
    /// The level since which nodes admit one incarnation of each peer, followers compare logs with their leader, and
    /// recoveries have IDs.
    pub const EIGHTH: Self = Self(8);
    /// The level since which the election timeout can be set, nodes relay connections, partitions have clock offsets,
    /// and nodes can change zones.
    pub const NINTH: Self = Self(9);
    /// The level since which snapshots are streamed without being measured first, and idle partitions sleep.
    pub const TENTH: Self = Self(10);
    /// The level since which leaders run Redis transactions and scripts, batches can check keys, and Redis databases
    /// can be enabled.
    pub const ELEVENTH: Self = Self(11);
    /// The level since which an idempotency key is the same with and without quotes.
    pub const TWELFTH: Self = Self(12);
    /// The level since which nodes report their number of shards, and partitions sleep on all shards.
    pub const THIRTEENTH: Self = Self(13);
    /// The level since which nodes under disk pressure ask leaders to truncate logs, membership commands are applied
    /// once, nodes report how fresh their events are, a rollback can reuse its plan's checksum gate, and scans have a
    /// direction and an upper bound.
    pub const FAILURE_ISOLATION: Self = Self(14);
    /// The newest level that this program supports. It supports all earlier ones, too.
    pub const NEWEST: Self = Self::FAILURE_ISOLATION;

    /// Its number.
    #[must_use]
    pub const fn get(self) -> u8 {
        self.0
    }
}

impl TryFrom<u8> for Level {
    type Error = UnsupportedLevel;

    fn try_from(number: u8) -> Result<Self, UnsupportedLevel> {
        match (Self::FIRST.0..=Self::NEWEST.0).contains(&number) {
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

/// A state that says nothing of its level has the first one.
impl Default for Level {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for Level {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, formatter)
    }
}
