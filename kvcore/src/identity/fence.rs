//! Why a node has stopped with its data intact, and how an operator overrules that.

use std::collections::{BTreeMap, BTreeSet};

use placement::PartitionId;
use serde::{Deserialize, Serialize};

use super::lineage::Lineage;
use crate::cluster::{Parting, RecoveryId, RecoveryName};
use crate::ids::Incarnation;

/// Why a node must not run until an operator decides. Stored by position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fence {
    /// Another process has this node's identity, or that of one of its peers.
    Rejected {
        /// Why.
        why: Rejection,
        /// The incarnation of this node that the peer has admitted.
        admitted: Incarnation,
    },
    /// A recovery of group 0 evicted this node.
    Barred {
        /// The recovery.
        recovery: RecoveryName,
    },
    /// This node has replicas with writes that a recovery may lack.
    LeftOut {
        /// The recovery.
        recovery: RecoveryName,
        /// The partitions of those replicas.
        partitions: Vec<PartitionId>,
    },
    /// Another history of the cluster runs.
    Rival {
        /// Where the two histories part.
        parting: Parting,
        /// When an operator chose the other history, in unix milliseconds; 0 if nobody did.
        overruled_ms: u64,
    },
}

/// Why a process is not the node. Stored by position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rejection {
    /// The process that this directory was copied from still runs.
    Twin,
    /// A peer has admitted a start that this directory does not know.
    Outdated,
    /// This node has admitted another copy of a peer than the one that a majority works with.
    Outvoted,
}

/// What an operator has decided on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Decisions {
    /// When this node's history was chosen, by the recoveries at which it parted from the other.
    chosen_ms: BTreeMap<RecoveryId, u64>,
    /// Recoveries that may destroy this node's replicas.
    accepted: BTreeSet<RecoveryId>,
}

impl Decisions {
    /// When this node's side of a parting was chosen, in unix milliseconds; 0 if never.
    #[must_use]
    pub fn chosen_ms(&self, parting: &Parting) -> u64 {
        parting.ids().filter_map(|id| self.chosen_ms.get(&id)).copied().max().unwrap_or(0)
    }

    /// Whether a recovery may destroy this node's replicas.
    #[must_use]
    pub fn accepts(&self, recovery: RecoveryId) -> bool {
        self.accepted.contains(&recovery)
    }

    /// Declares that the fenced directory is right. Returns `false` if that cannot be: the node's own group 0 has
    /// decided the recovery.
    #[must_use]
    pub fn keep(&mut self, fence: &Fence, lineage: &mut Lineage, now_ms: u64) -> bool {
        match fence {
            Fence::Rejected { admitted, .. } => lineage.declare(now_ms, *admitted),
            Fence::LeftOut { recovery, .. } if recovery.survivor.is_none() => return false,
            Fence::Barred { recovery } | Fence::LeftOut { recovery, .. } => {
                self.chosen_ms.insert(recovery.id, now_ms.max(1));
            }
            Fence::Rival { parting, overruled_ms } => {
                let at_ms = now_ms.max(overruled_ms.saturating_add(1));
                self.chosen_ms.extend(parting.ids().map(|id| (id, at_ms)));
            }
        }
        true
    }

    /// Gives up the replicas that a recovery has left out. Returns `false` for any other fence.
    #[must_use]
    pub fn discard(&mut self, fence: &Fence) -> bool {
        let Fence::LeftOut { recovery, .. } = fence else { return false };
        self.chosen_ms.remove(&recovery.id);
        self.accepted.insert(recovery.id);
        true
    }

    /// Whether a node with these recoveries must stop because a peer has: the whole of a rival history stops.
    #[must_use]
    pub fn shares(&self, fence: &Fence, recoveries: &[RecoveryName]) -> bool {
        let Fence::Rival { parting, overruled_ms } = fence else { return false };
        let is_ours = parting.ours.as_ref().is_some_and(|ours| recoveries.contains(ours));
        is_ours && self.chosen_ms(parting) <= *overruled_ms
    }
}
