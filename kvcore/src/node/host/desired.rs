//! The desired state of a host: the replicas and moves that the view assigns to it.

use std::collections::{BTreeMap, BTreeSet};

use migration::{Move, Observed, Step};
use placement::{NodeId, PartitionId};

use crate::cluster::ClusterState;
use crate::group::Replica;
use crate::ids::{GroupId, ReplicaId};
use crate::time::Time;

/// The reconciler's state, derived from the view and from peers' responses.
#[derive(Debug, Default)]
pub(super) struct DesiredReplicas {
    /// The open moves of each partition.
    moves: BTreeMap<PartitionId, Vec<OpenMove>>,
    /// Replicas that this node should hold and may have to create.
    pub wanted_here: Vec<(GroupId, ReplicaId)>,
    /// Whether some of these replicas may be missing.
    pub lacks_some: bool,
    /// Groups whose local replica is not in the view.
    pub without_place: Vec<GroupId>,
    /// Replicas whose nodes have confirmed their destruction.
    pub gone: BTreeMap<GroupId, BTreeSet<ReplicaId>>,
    /// The last report to group 0 for each partition, and its time.
    pub told: BTreeMap<PartitionId, (Observed, Time)>,
    pub next_reminder: Time,
    /// Since when a partition's checksum gate has been waiting for an old replica.
    pub gates_delayed: BTreeMap<GroupId, Time>,
}

#[derive(Clone, Debug)]
pub(super) struct OpenMove {
    pub moved: Move,
    /// The nodes that the move's plan evicts.
    pub lost: Vec<NodeId>,
}

impl DesiredReplicas {
    /// Rebuilds the desired state from a view, for the groups that the host `holds`.
    pub fn view_changed(
        &mut self,
        view: &ClusterState,
        node: NodeId,
        holds: impl Fn(GroupId) -> bool,
    ) {
        self.moves.clear();
        self.wanted_here.clear();
        for plan in &view.plans {
            let lost: Vec<NodeId> = plan.lost().collect();
            let is_open =
                |moved: &&Move| !moved.is_over() && holds(GroupId::of_partition(moved.partition));
            for moved in plan.moves.iter().filter(is_open) {
                let coming = moved.followers().find(|member| Some(*member) == moved.gain);
                if let Some(gain) = coming.filter(|gain| gain.node == node) {
                    let group = GroupId::of_partition(moved.partition);
                    self.wanted_here.push((group, gain.replica));
                }
                let open = OpenMove { moved: moved.clone(), lost: lost.clone() };
                self.moves.entry(moved.partition).or_default().push(open);
            }
        }
        for group in view.groups().filter(|group| holds(*group)) {
            let here = view.members(group).iter().find(|member| member.node == node);
            self.wanted_here.extend(here.map(|member| (group, member.replica)));
        }
        self.lacks_some = true;
        let moves = &self.moves;
        self.told.retain(|partition, _| moves.contains_key(partition));
        self.gone.retain(|group, _| group.partition().is_some_and(|it| moves.contains_key(&it)));
        self.gates_delayed.retain(|group, _| {
            let open = group.partition().and_then(|it| moves.get(&it));
            open.into_iter().flatten().any(|it| it.moved.stage.step() == Some(Step::CatchingUp))
        });
    }

    /// Records that a local replica was removed. The view may require a new replica of the same group.
    pub fn replica_ended(&mut self) {
        self.lacks_some = true;
    }

    /// Whether a group has open moves, or a configuration that differs from the view.
    pub fn is_unsettled<R>(&self, view: &ClusterState, replica: &Replica<R>) -> bool {
        let now = replica.raft.configuration();
        let members = view.members(replica.raft.group);
        !self.moves_of(replica.raft.group).is_empty()
            || now.is_joint()
            || !now.learners.is_empty()
            || now.voters.len() != members.len()
            || !members.iter().all(|member| now.voters.contains(&member.replica))
    }

    pub fn moves_of(&self, group: GroupId) -> &[OpenMove] {
        let partition = group.partition();
        partition.and_then(|it| self.moves.get(&it)).map_or(&[], Vec::as_slice)
    }
}
