//! What a replica shows of itself to the rest of the node.

use placement::NodeId;

use super::verify::Difference;
use crate::cluster::Remnant;
use crate::configuration::Configuration;
use crate::ids::{Generation, GroupId, LogIndex, LogPosition, ReplicaId, Term};
use crate::partition::PartitionState;
use crate::storage::Comparison;

/// What a replica is in its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// It leads.
    Leader,
    /// It follows and votes.
    Follower,
    /// It follows without a vote.
    Learner,
    /// It tries to become leader.
    Candidate,
}

/// A replica at a glance.
#[derive(Clone, Debug)]
pub struct GroupSummary {
    /// The group.
    pub group: GroupId,
    /// The replica's id.
    pub replica: ReplicaId,
    /// What it is.
    pub role: Role,
    /// The leader's node, if known.
    pub leader: Option<NodeId>,
    /// Raft's term.
    pub term: Term,
    /// Known committed index.
    pub commit: LogIndex,
    /// Applied index.
    pub applied: LogIndex,
    /// First index of the log.
    pub first: LogIndex,
    /// Last index of the log.
    pub last: LogIndex,
    /// The term of the entry there.
    pub last_term: Term,
    /// Bytes in the log, roughly.
    pub log_bytes: u64,
    /// The generation of the data that is current.
    pub generation: Generation,
    /// The applied configuration.
    pub configuration: Configuration,
    /// The partition's state beside its records.
    pub state: PartitionState,
    /// The last comparison of all copies.
    pub compared: Comparison,
    /// How they differ, if this replica leads and knows.
    pub difference: Option<Difference>,
    /// Whether it was set aside, because its log contradicts its leader's.
    pub is_set_aside: bool,
    /// Whether its log contradicts that of a leader which has no majority, or which is not its own.
    pub is_disputed: bool,
}

impl GroupSummary {
    /// What a recovery needs to know of the replica.
    #[must_use]
    pub fn remnant(&self) -> Remnant {
        Remnant {
            replica: self.replica,
            applied: self.applied,
            last: LogPosition { index: self.last, term: self.last_term },
            is_voter: self.role != Role::Learner,
            is_set_aside: self.is_set_aside,
        }
    }
}
