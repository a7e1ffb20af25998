//! Compares two histories of one cluster, and determines which replicas a recovery leaves out.
//!
//! A history is identified by its recoveries of group 0. Everything else is decided by group 0's
//! log, which cannot fork.

use std::fmt;

use placement::{NodeId, PartitionId};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::recovery::{Recovery, era};
use super::state::ClusterState;
use super::survivors::SurvivingReplica;
use crate::codec;
use crate::ids::Revision;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RecoveryId(pub u64);

impl fmt::Display for RecoveryId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:016x}", self.0)
    }
}

/// The description of a recovery that is sent to peers and shown to operators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryInfo {
    pub id: RecoveryId,
    /// In Unix milliseconds.
    pub at_ms: u64,
    /// The node that group 0 continued from, or `None` if group 0 had a majority.
    pub survivor: Option<NodeId>,
}

/// The first recoveries in which two histories differ. A side is `None` if its history ends before
/// that point.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Divergence {
    /// The recovery in this node's history.
    pub local: Option<RecoveryInfo>,
    /// The recovery in the other history.
    pub remote: Option<RecoveryInfo>,
}

impl Divergence {
    /// Returns where two histories diverge, or `None` if they are the same.
    #[must_use]
    pub fn of(local: &[RecoveryInfo], remote: &[RecoveryInfo]) -> Option<Self> {
        let shared = local.iter().zip(remote).take_while(|(one, other)| one.id == other.id).count();
        let local = local.get(shared).cloned();
        let remote = remote.get(shared).cloned();
        (local.is_some() || remote.is_some()).then_some(Self { local, remote })
    }

    /// Returns whether the histories are rivals: neither continues the other.
    #[must_use]
    pub fn is_rivalry(&self) -> bool {
        self.local.is_some() && self.remote.is_some()
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = RecoveryId> {
        self.local.iter().chain(&self.remote).map(|recovery| recovery.id)
    }
}

impl Recovery {
    /// Returns the recovery's ID. Below feature level 8, the ID is a hash of the record, which
    /// includes the survivor and the time.
    #[must_use]
    pub fn id(&self) -> RecoveryId {
        let hash = || RecoveryId(xxh3_64(&codec::encode(self)));
        self.origin.as_ref().map_or_else(hash, |origin| origin.id)
    }

    #[must_use]
    pub fn info(&self) -> RecoveryInfo {
        RecoveryInfo { id: self.id(), at_ms: self.at_ms, survivor: self.group0 }
    }

    /// Returns whether a replica that has not applied this recovery may hold writes that the
    /// recovery lacks.
    #[must_use]
    pub fn leaves_out(&self, partition: PartitionId, replica: &SurvivingReplica) -> bool {
        let Some(origin) = self.origin.as_ref().filter(|_| replica.rank().is_some()) else {
            return false;
        };
        if self.group0.is_some() {
            return replica.replica >= origin.next_replica;
        }
        let end = origin.log_ends.get(&partition).copied().unwrap_or_default();
        // Terms order logs only within one history: a survivor from a cloned disk may have a later
        // term and less data.
        let is_ahead = (replica.last.term, replica.last.index) > (end.term, end.index)
            || replica.applied > end.index;
        self.supersedes(partition, replica.replica) && (is_ahead || replica.is_set_aside)
    }
}

impl ClusterState {
    /// Returns the recoveries of group 0, oldest first.
    #[must_use]
    pub fn group0_recoveries(&self) -> Vec<RecoveryInfo> {
        self.recoveries.iter().filter(|it| it.group0.is_some()).map(Recovery::info).collect()
    }

    /// Returns the recoveries in `next` that this state does not have.
    pub(crate) fn recoveries_added_by<'a>(
        &'a self,
        next: &'a Self,
    ) -> impl Iterator<Item = &'a Recovery> {
        let shared = self.recoveries.iter().zip(&next.recoveries).take_while(|(a, b)| a == b);
        next.recoveries.iter().skip(shared.count())
    }

    /// Returns whether `revision` and this state follow the same recovery of group 0.
    pub(crate) fn is_same_era(&self, revision: Revision) -> bool {
        era(revision) == era(self.revision)
    }
}
