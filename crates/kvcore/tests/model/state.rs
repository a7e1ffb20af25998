//! The model's state and actions.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::hash::{Hash, Hasher};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use kvcore::GroupId;
use kvcore::cluster::ClusterCommand;
use kvcore::configuration::{Configuration, Member};
use migration::{Observed, ReplicaId};
use placement::PartitionId;

use super::bounds::Bounds;
use super::group::Group;
use super::interned::{InternedState, NODES};
use super::invariants::Invariant;

/// The model's only partition.
pub const PARTITION: PartitionId = PartitionId::new(0);

#[must_use]
pub fn partition_group() -> GroupId {
    GroupId::of_partition(PARTITION)
}

/// A node's true status, which group 0's record may lag behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum NodeStatus {
    Up,
    /// The node is stopped, and its disk is intact.
    Down,
    /// The node and its disk are permanently lost.
    Lost,
    /// The node's disk is intact, but the node is evicted, so it does not matter whether it runs.
    Evicted,
}

impl NodeStatus {
    #[must_use]
    pub fn is_permanently_down(self) -> bool {
        matches!(self, Self::Lost | Self::Evicted)
    }
}

/// A leader that has not yet learned that another leader was elected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deposed {
    pub slot: usize,
    /// The last configuration that the deposed leader saw.
    pub configuration: Configuration,
    /// The deposed leader's stale report. Cleared once group 0's leader acts on a report from a
    /// later term, after which it ignores this leader's reports.
    pub observed: Option<Observed>,
}

/// The model's full state: everything that decisions can depend on.
#[derive(Clone, Debug, PartialEq)]
pub struct State {
    /// The cluster state that group 0 has committed.
    pub cluster: InternedState,
    /// Commands that group 0's leader has proposed, but that are not applied yet.
    pub proposed: Option<Arc<Vec<ClusterCommand>>>,
    /// The slot of a node that is cut off from group 0, and its stale view. All other nodes have
    /// the current view.
    pub stale_node: Option<(usize, InternedState)>,
    pub nodes: [NodeStatus; NODES],
    pub group: Group,
    /// A former leader of the partition that still acts as leader.
    pub deposed: Option<Deposed>,
    /// Destroy requests in flight.
    pub destroy_requests: BTreeSet<Member>,
    /// Replicas for which a destroy request was sent. Used only if `Rule::OrdersAreRepeated` is
    /// disabled.
    pub destroy_requested: BTreeSet<ReplicaId>,
    /// Replicas that were destroyed, and are never created again.
    pub tombstones: BTreeSet<ReplicaId>,
    pub remaining: Bounds,
    /// The invariant that the last step violated.
    pub violation: Option<Invariant>,
}

impl State {
    /// Returns a newly bootstrapped cluster. The partition has no leader yet.
    #[must_use]
    pub fn bootstrapped(bounds: &Bounds) -> Self {
        let cluster = InternedState::bootstrapped();
        let group = Group::new(cluster.replicas_of(PARTITION));
        Self {
            cluster,
            proposed: None,
            stale_node: None,
            nodes: [NodeStatus::Up; NODES],
            group,
            deposed: None,
            destroy_requests: BTreeSet::new(),
            destroy_requested: BTreeSet::new(),
            tombstones: BTreeSet::new(),
            remaining: *bounds,
            violation: None,
        }
    }

    /// Returns whether a node is running and is not an isolated, deposed leader.
    #[must_use]
    pub fn is_live(&self, slot: usize) -> bool {
        self.nodes[slot] == NodeStatus::Up && self.deposed.as_ref().is_none_or(|it| it.slot != slot)
    }

    /// Stops a node, and gives it the new status.
    pub fn halt(&mut self, slot: usize, status: NodeStatus) {
        self.nodes[slot] = status;
        self.deposed.take_if(|it| it.slot == slot);
        self.stale_node.take_if(|(it, _)| *it == slot);
        if self.group.leader_slot() == Some(slot) {
            self.group.leader = None;
        }
        if status.is_permanently_down() {
            self.group.replicas[slot] = None;
        }
    }

    /// Returns whether the live replicas form a majority.
    #[must_use]
    pub fn has_majority(&self) -> bool {
        self.group.is_majority(|slot, _| self.is_live(slot))
    }

    /// Returns a node's view of the cluster state.
    #[must_use]
    pub fn view(&self, slot: usize) -> &InternedState {
        match &self.stale_node {
            Some((stale_node, view)) if *stale_node == slot => view,
            Some(_) | None => &self.cluster,
        }
    }

    /// Returns whether a recovery is committed, but its survivor has not restarted the group yet.
    /// The survivor's new ID is higher than all earlier IDs.
    #[must_use]
    pub fn awaits_survivor(&self) -> bool {
        self.cluster.survivor(PARTITION).is_some_and(|(survivor, _)| {
            self.group.configuration.voters.iter().all(|voter| *voter < survivor.member.replica)
        })
    }

    /// Returns the leader's report on the group.
    #[must_use]
    pub fn observed(&self) -> Option<Observed> {
        self.group.observed(|slot| self.is_live(slot)).filter(|_| self.group.is_served())
    }
}

impl Hash for State {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (&self.cluster, &self.nodes, &self.group, &self.destroy_requests, &self.tombstones)
            .hash(hasher);
        (&self.remaining, &self.violation, &self.stale_node, &self.destroy_requested).hash(hasher);
        if let Some((_, view)) = &self.stale_node {
            // Only the order of revisions matters.
            let deposed = self.deposed.as_ref().map(|it| it.configuration.revision);
            let others = [self.cluster.revision, self.group.configuration.revision];
            others.into_iter().chain(deposed).for_each(|it| (view.revision >= it).hash(hasher));
        }
        if let Some(commands) = &self.proposed {
            kvcore::codec::encode(commands.as_ref()).hash(hasher);
        }
        if let Some(Deposed { slot, configuration, observed }) = &self.deposed {
            let Configuration { voters, voters_outgoing, learners, conf_change_index, .. } =
                configuration;
            (slot, voters, voters_outgoing, learners, conf_change_index).hash(hasher);
            kvcore::codec::encode(observed).hash(hasher);
        }
    }
}

/// The state that an action is building. It is cloned on the first write, because most actions turn
/// out to be impossible before that.
pub struct Successor<'a>(pub Cow<'a, State>);

impl Deref for Successor<'_> {
    type Target = State;

    fn deref(&self) -> &State {
        &self.0
    }
}

impl DerefMut for Successor<'_> {
    fn deref_mut(&mut self) -> &mut State {
        self.0.to_mut()
    }
}

/// A step of the model. Nodes are identified by their slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// A client's write is committed by the replicas in these slots, and acknowledged.
    Write(Vec<usize>),
    /// A follower receives the rest of the log.
    CatchUp(usize),
    /// A new replica is created from a snapshot, which may be corrupt.
    Transfer { slot: usize, is_corrupt: bool },
    /// An old replica installs a corrupt snapshot during the grace period.
    Reinstall(usize),
    /// An operator repairs an old replica that was found to differ.
    Scrub(usize),
    /// A replica is elected while the group has no leader.
    Elect(usize),
    /// A replica is elected while the old leader is alive, but isolated and unaware of the
    /// election.
    Depose(usize),
    /// The deposed leader learns of its successor.
    StepDown,
    /// The leader steps down because it has lost its quorum.
    Resign,
    /// A node stops.
    Stop(usize),
    /// A stopped node restarts.
    Start(usize),
    /// A node and its disk are permanently lost.
    Lose(usize),
    /// Group 0's leader records a node's health.
    UpdateHealth(usize),
    /// A node stops receiving view updates.
    FreezeView(usize),
    /// The stale node receives the current view.
    RefreshView,
    /// The leader compares the replicas' digests, if a move is waiting for that.
    Compare,
    /// The leader takes one step toward the desired configuration in its view.
    Reconcile,
    /// The leader, or the deposed leader, requests the destruction of a replica.
    RequestDestroy {
        replica: Member,
        by_deposed: bool,
        /// Whether other steps can run before the request arrives.
        is_late: bool,
    },
    /// A delayed destroy request arrives.
    Destroy(Member),
    /// A replica applies its own removal.
    ApplyRemoval(usize),
    /// Group 0's leader receives a report, and proposes the resulting commands.
    Propose {
        /// Whether the report is from the deposed leader.
        by_deposed: bool,
        /// Whether other steps can run before the proposal is committed.
        is_late: bool,
    },
    /// The delayed proposal is committed.
    Commit,
    /// The delayed proposal is lost, because group 0's leader failed.
    DropProposal,
    /// A plan whose moves have ended is finished.
    Finish,
    /// An operator changes the replication factor.
    SetFactor(u8),
    /// An operator's rebalance makes this member the primary. It replaces the old primary unless it is an owner.
    Rebalance(usize),
    /// An operator replaces an owner with a spare node.
    Replace {
        /// The owner.
        old: usize,
        /// The spare.
        new: usize,
    },
    /// An operator rolls back to the previous ring.
    RollBack,
    /// An operator cancels a plan.
    Cancel,
    /// The grace period ends.
    EndGrace,
    /// A node that has been down for too long is evicted, and its replica is rebuilt elsewhere.
    Repair(usize),
    /// An operator removes several members that are down, in one plan.
    RemoveAllDown,
    /// An operator recovers the partition from one replica.
    Recover,
    /// The survivor of a recovery restarts the group.
    RestartFromSurvivor,
}
