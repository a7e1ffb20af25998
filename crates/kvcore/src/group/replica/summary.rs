//! The summary that a replica exposes to the rest of the node.

use std::time::Duration;

use placement::NodeId;

use crate::cluster::SurvivingReplica;
use crate::configuration::Configuration;
use crate::group::snapshot::Outpaced;
use crate::ids::{Generation, GroupId, LogIndex, LogPosition, ReplicaId, Term};
use crate::partition::{Difference, PartitionState};
use crate::storage::{Comparison, SnapshotNeed};

/// A replica's role in its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Leader,
    /// A voter that follows the leader.
    Follower,
    /// A follower without a vote.
    Learner,
    /// A candidate or pre-candidate.
    Candidate,
}

/// A summary of one replica's state.
#[derive(Clone, Debug)]
pub struct GroupSummary {
    pub group: GroupId,
    pub replica: ReplicaId,
    pub role: Role,
    /// The leader's node, if known.
    pub leader: Option<NodeId>,
    pub term: Term,
    pub commit: LogIndex,
    pub applied: LogIndex,
    /// The first index in the log.
    pub first: LogIndex,
    /// The last index in the log.
    pub last: LogIndex,
    /// The term of the last entry.
    pub last_term: Term,
    /// The approximate size of the log.
    pub log_bytes: u64,
    /// The current generation of the data.
    pub generation: Generation,
    /// The applied configuration.
    pub configuration: Configuration,
    /// The partition's replicated metadata.
    pub state: PartitionState,
    /// The last comparison of all replicas.
    pub compared: Comparison,
    /// How the replicas differ, if this replica leads and knows of a difference.
    pub difference: Option<Difference>,
    /// Whether the replica was set aside because its log contradicts its leader's.
    pub is_set_aside: bool,
    /// Whether the log contradicts that of a leader that has no majority, or that this replica does
    /// not follow.
    pub is_disputed: bool,
    /// Whether the replica has stopped serving until its data is replaced.
    pub is_damaged: bool,
    /// Describes the ranges that no replica can read.
    pub unreadable: Vec<String>,
    /// Whether the log may have lost entries, so that the replica cannot always vote.
    pub is_log_in_doubt: bool,
    /// Why the replica must not serve before it has installed a snapshot.
    pub needs_snapshot: Option<SnapshotNeed>,
    /// How far this leader is behind with the removal of expired rows.
    pub expiry_lag: Duration,
    /// What this leader's moves have long been waiting for.
    pub stalled_on: Option<migration::Awaited>,
    /// This leader's transfers that the partition's writes outpace.
    pub outpaced: Vec<Outpaced>,
}

impl GroupSummary {
    /// Describes this replica for a recovery.
    #[must_use]
    pub fn surviving_replica(&self) -> SurvivingReplica {
        SurvivingReplica {
            replica: self.replica,
            applied: self.applied,
            last: LogPosition { index: self.last, term: self.last_term },
            is_voter: self.role != Role::Learner,
            is_set_aside: self.is_set_aside,
            needs_snapshot: self.needs_snapshot.is_some(),
        }
    }
}
