//! Fences, which stop a node with its data intact, and the operator decisions that lift them.

use std::collections::{BTreeMap, BTreeSet};

use placement::PartitionId;
use serde::{Deserialize, Serialize};

use super::lineage::Lineage;
use crate::cluster::{Divergence, Recovery, RecoveryId, RecoveryInfo};
use crate::codec::Since;
use crate::ids::{Incarnation, ReplicaId};

/// Why a node must not run until an operator intervenes. Variants are encoded by position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fence {
    /// Another process has the identity of this node, or of one of its peers.
    Rejected {
        reason: IdentityConflict,
        /// The incarnation of this node that the peer has admitted.
        admitted: Incarnation,
    },
    /// A recovery of group 0 evicted this node.
    Evicted { recovery: RecoveryInfo },
    /// This node has replicas with writes that a recovery may lack.
    LeftOut {
        recovery: RecoveryInfo,
        /// The partitions of those replicas.
        partitions: Vec<PartitionId>,
        /// The IDs of those replicas, in the same order. Empty below feature level 14.
        #[serde(with = "Since::<14>")]
        replicas: Vec<ReplicaId>,
    },
    /// Another part of the cluster is running with a rival history.
    Rival {
        /// Where the two histories diverge.
        divergence: Divergence,
        /// When an operator chose the other history, in unix milliseconds; 0 if never.
        overruled_ms: u64,
    },
}

/// Why a process was rejected in the handshake. Variants are encoded by position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum IdentityConflict {
    /// The process whose data directory was cloned is still running.
    Duplicate,
    /// A peer has admitted an incarnation that is not in this directory's lineage.
    Outdated,
    /// This node has admitted a different clone of a peer than the majority has.
    Outvoted,
}

/// The decisions that an operator made to unfence this node.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct OperatorDecisions {
    /// When the operator chose this node's history, keyed by the recoveries at which it diverged
    /// from its rival.
    chosen_ms: BTreeMap<RecoveryId, u64>,
    /// Recoveries that may destroy this node's replicas.
    accepted: BTreeSet<RecoveryId>,
    /// The replicas that each accepted recovery may discard. A recovery accepted below feature
    /// level 14 has no entry.
    #[serde(with = "Since::<14>")]
    discarded: BTreeMap<RecoveryId, BTreeSet<(PartitionId, ReplicaId)>>,
}

impl OperatorDecisions {
    /// Returns when the operator chose this node's side of a divergence, in unix milliseconds; 0 if
    /// never.
    #[must_use]
    pub fn chosen_ms(&self, divergence: &Divergence) -> u64 {
        divergence.ids().filter_map(|id| self.chosen_ms.get(&id)).copied().max().unwrap_or(0)
    }

    /// Whether the operator has accepted that a recovery leaves out this replica.
    #[must_use]
    pub fn accepts(
        &self,
        recovery: RecoveryId,
        partition: PartitionId,
        replica: ReplicaId,
    ) -> bool {
        self.accepted.contains(&recovery)
            && self.discarded.get(&recovery).is_none_or(|it| it.contains(&(partition, replica)))
    }

    /// Whether a node that adopts a recovery may delete this replica without comparing logs. If no
    /// list of replicas was recorded, this applies only to the replicas that the accepted recovery
    /// itself dropped.
    #[must_use]
    pub fn may_discard(
        &self,
        recovery: &Recovery,
        partition: PartitionId,
        replica: ReplicaId,
    ) -> bool {
        let id = recovery.id();
        self.accepts(id, partition, replica)
            && (self.discarded.contains_key(&id) || recovery.drops(partition, replica))
    }

    /// Returns the decisions without the list of replicas, which peers do not need and which may
    /// not fit in a handshake.
    #[must_use]
    pub fn for_peers(&self) -> Self {
        let chosen_ms = self.chosen_ms.clone();
        let accepted = self.accepted.clone();
        Self { chosen_ms, accepted, discarded: BTreeMap::new() }
    }

    /// Records the decision to keep the fenced directory as the authoritative one. Returns `false`
    /// if that is impossible because this node's own group 0 committed the recovery.
    #[must_use]
    pub fn keep(&mut self, fence: &Fence, lineage: &mut Lineage, now_ms: u64) -> bool {
        match fence {
            Fence::Rejected { admitted, .. } => lineage.declare(now_ms, *admitted),
            Fence::LeftOut { recovery, .. } if recovery.survivor.is_none() => return false,
            Fence::Evicted { recovery } | Fence::LeftOut { recovery, .. } => {
                self.chosen_ms.insert(recovery.id, now_ms.max(1));
            }
            Fence::Rival { divergence, overruled_ms } => {
                let at_ms = now_ms.max(overruled_ms.saturating_add(1));
                self.chosen_ms.extend(divergence.ids().map(|id| (id, at_ms)));
            }
        }
        true
    }

    /// Records the decision to discard the replicas that a `LeftOut` fence lists. Returns `false`
    /// for any other fence.
    #[must_use]
    pub fn discard(&mut self, fence: &Fence) -> bool {
        let Fence::LeftOut { recovery, partitions, replicas } = fence else { return false };
        if replicas.is_empty() {
            // A list from an earlier fence would lack these replicas, and the node would be fenced
            // again.
            self.discarded.remove(&recovery.id);
        } else {
            let named = partitions.iter().copied().zip(replicas.iter().copied());
            self.discarded.entry(recovery.id).or_default().extend(named);
        }
        self.chosen_ms.remove(&recovery.id);
        self.accepted.insert(recovery.id);
        true
    }

    /// Whether a peer's fence also applies to this node, whose history is `recoveries`. All nodes
    /// of a rival history must stop.
    #[must_use]
    pub fn shares_fence(&self, fence: &Fence, recoveries: &[RecoveryInfo]) -> bool {
        let Fence::Rival { divergence, overruled_ms } = fence else { return false };
        let is_ours = divergence.local.as_ref().is_some_and(|ours| recoveries.contains(ours));
        is_ours && self.chosen_ms(divergence) <= *overruled_ms
    }
}
