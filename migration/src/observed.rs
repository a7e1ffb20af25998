//! A partition leader's report on its Raft group: the observed state that moves are checked
//! against.

use serde::{Deserialize, Serialize};

use crate::ids::{LogIndex, Member, ReplicaId};
use crate::since::Since;

/// A Raft group's state, as observed by its leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Observed {
    pub leader: ReplicaId,
    /// The leader's last log index.
    pub last_index: LogIndex,
    /// The leader's commit index. Later entries may still be lost.
    pub committed: LogIndex,
    /// The voters. In a joint configuration, the incoming voters.
    pub voters: Vec<ReplicaId>,
    /// The outgoing voters. Empty unless the configuration is joint.
    pub outgoing: Vec<ReplicaId>,
    /// The learners, including voters that become learners when the group leaves the joint
    /// configuration.
    pub learners: Vec<ReplicaId>,
    /// The index of the last configuration change.
    pub conf_change_index: LogIndex,
    /// All members except the leader.
    pub followers: Vec<Follower>,
    /// The result of this leader's last completed digest comparison.
    pub verification: Option<Verification>,
    /// Replicas that have left the configuration and whose data is destroyed.
    pub destroyed: Vec<ReplicaId>,
    /// The state that the returning replicas of a rollback have reported to this leader.
    #[serde(with = "Since::<14>")]
    pub installations: Vec<Installation>,
    /// Whether a comparison or a scrub, under any leader, has found a mismatch that is not repaired
    /// yet.
    #[serde(with = "Since::<14>")]
    pub is_mismatch_known: bool,
}

/// A replica's installed generation and applied index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Installation {
    pub replica: ReplicaId,
    /// Changes whenever the replica installs a snapshot.
    pub generation: u64,
    pub applied: LogIndex,
}

/// A follower's state, as observed by its leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Follower {
    pub member: Member,
    /// The follower's match index; 0 until it has responded to a new leader.
    pub matched: LogIndex,
    /// Whether the follower responded recently, has a healthy disk, and lags by few bytes of log.
    pub active: bool,
    /// Whether the follower needs a snapshot or is receiving one.
    pub needs_snapshot: bool,
    pub transfer: ObservedTransfer,
}

/// The state of a snapshot transfer to a follower.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObservedTransfer {
    pub bytes_done: u64,
    /// The total size, or 0 while it is unknown.
    pub bytes_total: u64,
    /// The number of failed attempts.
    pub failures: u32,
    /// The cause of the last failure, until a later attempt makes steady progress.
    pub last_problem: Option<TransferProblem>,
    /// Milliseconds until the next retry, if one is scheduled.
    pub retry_in_ms: Option<u64>,
}

/// The cause of a failed snapshot transfer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransferProblem {
    /// The target's disk is full.
    DiskFull,
    /// The log entries that the target needs next were truncated.
    LogTruncated,
    /// Any other failure, with its message.
    Other(String),
}

impl std::fmt::Display for TransferProblem {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::DiskFull => formatter.write_str("the target's disk is full"),
            Self::LogTruncated => {
                formatter.write_str("the new replica fell behind the retained log")
            }
            Self::Other(message) => formatter.write_str(message),
        }
    }
}

/// The result of a digest comparison.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verification {
    /// All compared replicas have the same digest.
    Agreed {
        /// The log index at which the digests were computed.
        index: LogIndex,
        digest: u128,
        /// The replicas that were compared.
        replicas: Vec<ReplicaId>,
        /// The generations that were compared.
        #[serde(with = "Since::<14>")]
        generations: Vec<(ReplicaId, u64)>,
    },
    /// A replica's digest differs from the leader's.
    Differs {
        /// The log index at which the digests were computed.
        index: LogIndex,
        /// The replica that differs.
        member: Member,
        /// The first sub-range that differs.
        range: String,
    },
}

impl Verification {
    #[must_use]
    pub fn index(&self) -> LogIndex {
        match self {
            Self::Agreed { index, .. } | Self::Differs { index, .. } => *index,
        }
    }

    /// Returns whether the result depends on this replica's data, so that replacing the data
    /// invalidates it.
    #[must_use]
    pub fn depends_on(&self, replica: ReplicaId) -> bool {
        match self {
            Self::Agreed { replicas, .. } => replicas.contains(&replica),
            Self::Differs { member, .. } => member.replica == replica,
        }
    }
}

/// The parts of a report that change only when a move can take its next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Milestones {
    pub conf_change_index: LogIndex,
    /// The followers that have acknowledged entries, and need no snapshot.
    pub installed: usize,
    /// The index of the last comparison.
    pub compared: Option<LogIndex>,
}

impl Observed {
    #[must_use]
    pub fn milestones(&self) -> Milestones {
        let is_installed = |it: &&Follower| it.matched > LogIndex(0) && !it.needs_snapshot;
        Milestones {
            conf_change_index: self.conf_change_index,
            installed: self.followers.iter().filter(is_installed).count(),
            compared: self.verification.as_ref().map(Verification::index),
        }
    }

    #[must_use]
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Returns whether a replica is in the configuration, in any role.
    #[must_use]
    pub fn contains(&self, replica: ReplicaId) -> bool {
        [&self.voters, &self.outgoing, &self.learners].iter().any(|ids| ids.contains(&replica))
    }

    #[must_use]
    pub fn follower(&self, replica: ReplicaId) -> Option<&Follower> {
        self.followers.iter().find(|follower| follower.member.replica == replica)
    }

    /// Returns whether a replica is live and at most `lag` entries behind. The leader always is.
    #[must_use]
    pub fn is_caught_up(&self, replica: ReplicaId, lag: u64) -> bool {
        replica == self.leader
            || self.follower(replica).is_some_and(|it| {
                let has_data = !it.needs_snapshot && it.matched > LogIndex(0);
                it.active
                    && has_data
                    && it.matched.get().saturating_add(lag) >= self.last_index.get()
            })
    }
}
