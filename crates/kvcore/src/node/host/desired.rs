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
    pub wanted: Vec<(GroupId, ReplicaId)>,
    /// Whether some of these replicas may be missing.
    pub may_be_missing: bool,
    /// Groups whose local replica is not in the view.
    pub orphans: Vec<GroupId>,
    /// Replicas whose nodes have confirmed their destruction.
    pub destroyed: BTreeMap<GroupId, BTreeSet<ReplicaId>>,
    /// The last report to group 0 for each partition, and its time.
    pub reported: BTreeMap<PartitionId, (Observed, Time)>,
    pub next_resend: Time,
    /// Since when a partition's checksum gate has been waiting for an old replica.
    pub gates_delayed: BTreeMap<GroupId, Time>,
}

#[derive(Clone, Debug)]
pub(super) struct OpenMove {
    pub mv: Move,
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
        self.wanted.clear();

        for plan in &view.plans {
            let lost: Vec<NodeId> = plan.lost().collect();
            let is_open = |mv: &&Move| !mv.is_over() && holds(GroupId::of_partition(mv.partition));
            for mv in plan.moves.iter().filter(is_open) {
                let incoming = mv.followers().find(|member| Some(*member) == mv.gain);
                if let Some(gain) = incoming.filter(|gain| gain.node == node) {
                    let group = GroupId::of_partition(mv.partition);
                    self.wanted.push((group, gain.replica));
                }

                let open = OpenMove { mv: mv.clone(), lost: lost.clone() };
                self.moves.entry(mv.partition).or_default().push(open);
            }
        }

        for group in view.groups().filter(|group| holds(*group)) {
            let local = view.members(group).iter().find(|member| member.node == node);
            self.wanted.extend(local.map(|member| (group, member.replica)));
        }
        self.may_be_missing = true;

        let moves = &self.moves;
        self.reported.retain(|partition, _| moves.contains_key(partition));
        self.destroyed
            .retain(|group, _| group.partition().is_some_and(|it| moves.contains_key(&it)));
        self.gates_delayed.retain(|group, _| {
            let open = group.partition().and_then(|it| moves.get(&it));
            open.into_iter().flatten().any(|it| it.mv.stage.step() == Some(Step::CatchingUp))
        });
    }

    /// Records that a local replica was removed. The view may require a new replica of the same
    /// group.
    pub fn replica_removed(&mut self) {
        self.may_be_missing = true;
    }

    /// Whether a group has open moves, or a configuration that differs from the view.
    pub fn is_unsettled<R>(&self, view: &ClusterState, replica: &Replica<R>) -> bool {
        let configuration = replica.raft.configuration();
        let members = view.members(replica.raft.group);
        !self.moves_of(replica.raft.group).is_empty()
            || configuration.is_joint()
            || !configuration.learners.is_empty()
            || configuration.voters.len() != members.len()
            || !members.iter().all(|member| configuration.voters.contains(&member.replica))
    }

    /// Iterates over the groups that have open moves.
    pub fn moving_groups(&self) -> impl Iterator<Item = GroupId> {
        self.moves.keys().map(|partition| GroupId::of_partition(*partition))
    }

    pub fn moves_of(&self, group: GroupId) -> &[OpenMove] {
        let partition = group.partition();
        partition.and_then(|it| self.moves.get(&it)).map_or(&[], Vec::as_slice)
    }
}
