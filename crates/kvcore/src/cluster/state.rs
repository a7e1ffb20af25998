//! The cluster state, and the rules for when one state may replace another.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use migration::{Desired, Member, Move, Phase, Plan, PlanId, ReplicaId, Step};
use placement::{
    Change, Checksum, Epoch, NodeId, NodeName, PartitionId, ReplicationFactor, Restrictions,
    RingSnapshot, SnapshotError, Weight, Weighting, Zone,
};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::access_edits::CopiedAccess;
use super::access_tokens::AccessTokens;
use super::idempotent::RecentOutcomes;
use super::quotas::Quotas;
use super::rate_limits::RateLimits;
use super::recovery::{Recovery, era};
use super::settings::ClusterSettings;
use crate::codec::Since;
use crate::configuration::Configuration;
use crate::ids::{COUNTER_MAX, ClusterId, GroupId, Revision};
use crate::level::Level;

/// The maximum size of a group: the highest replication factor. Group 0 is always smaller.
const MEMBERS_MAX: usize = ReplicationFactor::MAX as usize;

/// A node's liveness. It is separate from membership: a health change moves no tokens and no data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Health {
    /// Heartbeats arrive.
    #[default]
    Up,
    /// Some heartbeats are missing.
    Suspect,
    /// Heartbeats have been missing for a long time.
    Down,
}

/// The attributes that a node reports when it registers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    /// The ID that was generated with the node's data directory.
    pub id: NodeId,
    /// Unique among the members.
    pub name: NodeName,
    /// The node's failure domain.
    pub zone: Zone,
    /// The node's share of the data, relative to other nodes.
    pub weight: Weight,
    /// The address for clients, as `host:port`.
    pub client_address: String,
    /// The address for other nodes, as `host:port`.
    pub peer_address: String,
}

/// A node's entry in the directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    pub registration: Registration,
    /// The health last recorded by group 0's leader.
    pub health: Health,
}

/// An entry in the ring's history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpochRecord {
    pub epoch: Epoch,
    /// The checksum of the epoch's ring snapshot.
    pub checksum: Checksum,
    /// When the epoch was published, in Unix milliseconds by the publisher's clock.
    pub activated_at_ms: u64,
}

/// The state that group 0 replicates. Every node keeps the latest state that it has validated as
/// its view.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterState {
    pub cluster: ClusterId,
    /// The log index of the last command that changed the state.
    pub revision: Revision,
    /// The current ring.
    pub ring: RingSnapshot,
    /// All published epochs, oldest first, including the current epoch.
    pub epochs: Vec<EpochRecord>,
    /// The directory of registered nodes.
    pub nodes: BTreeMap<NodeId, NodeRecord>,
    /// Increases with every change to `nodes`.
    pub directory_revision: u64,
    /// The replicas of each partition in owner order, indexed by partition number.
    pub replicas: Vec<Vec<Member>>,
    /// The voters of group 0.
    pub group0: Vec<Member>,
    /// The previous voters of group 0. They stay in the group until the new voters have taken over.
    pub group0_former: Vec<Member>,
    /// The next replica ID to allocate.
    pub next_replica: ReplicaId,
    pub settings: ClusterSettings,
    /// Changes that are staged but not applied yet.
    pub draft: Vec<Change>,
    /// The applied plans, oldest first: at most one moving plan, the plans in their grace period,
    /// and the most recent ended plans.
    pub plans: Vec<Plan>,
    /// The next plan ID to allocate.
    pub next_plan: PlanId,
    /// The nodes that have left or were evicted.
    pub departed: BTreeMap<NodeId, Departure>,
    /// The current feature level.
    #[serde(with = "Since::<2>")]
    pub level: Level,
    /// The nodes in maintenance. They lead a group only if no other node can.
    #[serde(with = "Since::<2>")]
    pub maintenance: BTreeSet<NodeId>,
    /// All recoveries from a lost majority, oldest first.
    #[serde(with = "Since::<2>")]
    pub recoveries: Vec<Recovery>,
    /// When an operator last requested a scrub, in Unix milliseconds; 0 if never.
    #[serde(with = "Since::<3>")]
    pub scrub_requested_ms: u64,
    #[serde(with = "Since::<4>")]
    pub rate_limits: RateLimits,
    /// Enforced on nodes that have credentials.
    #[serde(with = "Since::<4>")]
    pub access_tokens: AccessTokens,
    /// The revision at which group 0 last overtook a view from a lost history; 0 if never.
    #[serde(with = "Since::<8>")]
    pub overtaken_at: Revision,
    /// The outcomes of recent operator commands, so that a retry is not applied again.
    #[serde(with = "Since::<14>")]
    pub recent_outcomes: RecentOutcomes,
    /// When the newest complete backup began, in Unix milliseconds.
    #[serde(with = "Since::<16>")]
    pub last_backup_ms: Option<u64>,
    /// What the ring is balanced by, and the measurements from when a change was last staged.
    #[serde(with = "Since::<16>")]
    pub weighting: Weighting,
    /// Like `last_backup_ms`, for the recovery points of continuous backups.
    #[serde(with = "Since::<16>")]
    pub last_point_ms: Option<u64>,
    /// The nodes that could not receive replicas when a change was last staged.
    #[serde(with = "Since::<17>")]
    pub restrictions: Restrictions,
    /// The members that were evicted without a replacement, until a node of the same name joins.
    #[serde(with = "Since::<18>")]
    pub vacancies: BTreeMap<NodeName, Vacancy>,
    /// The newest plan that bypassed the draft. If it is superseded, its changes are not staged.
    #[serde(with = "Since::<18>")]
    pub direct_plan: Option<PlanId>,
    #[serde(with = "Since::<18>")]
    pub quotas: Quotas,
    #[serde(with = "Since::<19>")]
    pub copied_access: CopiedAccess,
}

/// The place that an evicted member had in the ring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vacancy {
    pub zone: Zone,
    pub weight: Weight,
}

/// The record of a node that left the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Departure {
    pub name: NodeName,
    /// Whether the node was evicted. If so, its ID can never rejoin, and its data stays on its
    /// disk.
    pub is_evicted: bool,
    /// The epoch from which the node is in no ring.
    pub epoch: Epoch,
}

impl ClusterState {
    /// Returns the time up to which all acknowledged writes are backed up.
    #[must_use]
    pub fn backed_up_ms(&self) -> Option<u64> {
        self.last_backup_ms.max(self.last_point_ms)
    }

    /// Returns the current epoch.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.ring.epoch()
    }

    /// Returns the replicas that should vote in a group, in order of leader preference.
    #[must_use]
    pub fn members(&self, group: GroupId) -> &[Member] {
        match group.partition() {
            None => &self.group0,
            Some(partition) => self.replicas_of(partition),
        }
    }

    /// Returns a partition's replicas in owner order, or an empty slice if the partition does not
    /// exist.
    #[must_use]
    pub fn replicas_of(&self, partition: PartitionId) -> &[Member] {
        self.replicas.get(partition.get() as usize).map_or(&[], Vec::as_slice)
    }

    /// Returns the moves that have not ended, or that still have a replica to destroy.
    pub fn open_moves(&self) -> impl Iterator<Item = &Move> {
        self.plans.iter().flat_map(|plan| &plan.moves).filter(|it| !it.is_over())
    }

    /// Returns the configuration that a group should have now.
    #[must_use]
    pub fn desired(&self, group: GroupId) -> Desired {
        let Some(partition) = group.partition() else {
            let voters = self.group0.clone();
            let learners = self.group0_former.clone();
            return Desired { voters, learners };
        };
        let moves = self.open_moves().filter(|it| it.partition == partition);
        Desired::of(self.members(group), moves)
    }

    /// Returns a group's desired voters and learners. Replicas that are due to be destroyed are
    /// excluded.
    #[must_use]
    pub fn participants(&self, group: GroupId) -> Vec<Member> {
        let Desired { mut voters, learners } = self.desired(group);
        voters.extend(learners);
        voters
    }

    /// Returns the replicas that a partition can be recovered from. From feature level 4, this
    /// includes replicas that are due to be destroyed but still exist.
    #[must_use]
    pub fn known_replicas(&self, partition: PartitionId) -> Vec<Member> {
        let mut known_replicas = self.participants(GroupId::of_partition(partition));
        if self.level >= Level::OVERLAPPING_PLANS {
            let moves = self.open_moves().filter(|mv| mv.partition == partition);
            known_replicas.extend(moves.filter_map(Move::replica_to_destroy));
        }
        known_replicas
    }

    /// Returns whether a replica belongs in its group, or may yet be added to it. A `false` result
    /// is final, because replica IDs are never reused.
    #[must_use]
    pub fn may_be_member(&self, group: GroupId, replica: ReplicaId) -> bool {
        let moves = self.open_moves().filter(|mv| Some(mv.partition) == group.partition());
        self.may_be_member_given(moves, group, replica)
    }

    /// Like `may_be_member`, for callers that already have the group's open moves.
    #[must_use]
    pub fn may_be_member_given<'a>(
        &self,
        mut moves: impl Iterator<Item = &'a Move>,
        group: GroupId,
        replica: ReplicaId,
    ) -> bool {
        let named = |member: &Option<Member>| member.is_some_and(|it| it.replica == replica);
        let former = if group == GroupId::CLUSTER { &self.group0_former[..] } else { &[] };
        replica >= self.next_replica
            || self.members(group).iter().chain(former).any(|it| it.replica == replica)
            || moves.any(|mv| {
                // After publication, the new replica is covered as an owner, until a later move
                // retires it.
                mv.stage.step().is_some_and(|step| {
                    (step.is_before_publication() && named(&mv.gain))
                        || (step != Step::Retiring && named(&mv.lose))
                })
            })
    }

    /// Returns whether a committed configuration and this view prove that a replica is permanently
    /// out of its group, so that its data may be destroyed. The view must be at least as new as the
    /// configuration.
    #[must_use]
    pub fn has_removed(
        &self,
        group: GroupId,
        configuration: &Configuration,
        replica: ReplicaId,
    ) -> bool {
        self.revision >= configuration.revision
            && !configuration.is_joint()
            && !configuration.contains(replica)
            && !self.may_be_member(group, replica)
    }

    /// Returns whether a node was evicted. Its data stays untouched on its disk, whichever process
    /// runs it.
    #[must_use]
    pub fn is_evicted(&self, node: NodeId) -> bool {
        self.departed.get(&node).is_some_and(|departure| departure.is_evicted)
    }

    /// Returns whether an unpublished plan has this replica as a target, as when it reuses a
    /// replica of an earlier ring.
    #[must_use]
    pub fn is_reused(&self, member: Member) -> bool {
        let mut moving = self.plans.iter().filter(|plan| plan.is_moving());
        moving.any(|plan| plan.moves.iter().any(|mv| mv.gain == Some(member)))
    }

    /// Returns whether a node is in the current ring, in an unpublished plan's ring, or in group 0.
    #[must_use]
    pub fn is_needed(&self, node: NodeId) -> bool {
        let is_joining = |plan: &Plan| plan.is_moving() && plan.topology.get(node).is_some();
        self.ring.topology().get(node).is_some()
            || self.plans.iter().any(is_joining)
            || self.group0.iter().any(|member| member.node == node)
    }

    /// Returns whether a node is a spare without replicas, which no plan or staged change involves.
    #[must_use]
    pub fn is_idle_spare(&self, node: NodeId) -> bool {
        let open_plans = self.plans.iter().filter(|plan| !plan.is_over());
        let changes = open_plans.flat_map(|plan| &plan.changes).chain(&self.draft);
        let is_involved = changes.flat_map(Change::nodes).any(|named| named == node)
            || self.open_moves().any(|mv| mv.is_on(node))
            || self.group0_former.iter().any(|member| member.node == node);

        self.nodes.contains_key(&node)
            && !self.is_needed(node)
            && !self.is_evicted(node)
            && !is_involved
    }

    fn all_voting_members(&self) -> impl Iterator<Item = &Member> {
        self.replicas.iter().flatten().chain(&self.group0).chain(&self.group0_former)
    }

    /// Returns whether a node can safely restart with this state instead of `later`. It may then
    /// lose only information such as plan progress and node health, which it soon receives from its
    /// peers.
    #[must_use]
    pub fn can_substitute_for(&self, later: &Self) -> bool {
        let plans = |state: &Self| state.plans.iter().map(|plan| plan.id).collect::<Vec<_>>();
        self.epoch() == later.epoch()
            && self.level == later.level
            && self.next_replica == later.next_replica
            && plans(self) == plans(later)
            && self.nodes.keys().eq(later.nodes.keys())
            && self.replicas == later.replicas
            && self.group0 == later.group0
            && self.group0_former == later.group0_former
            && self.departed == later.departed
            && self.recoveries == later.recoveries
            // A revoked token must not become valid again.
            && self.access_tokens == later.access_tokens
    }

    /// Returns the plan with this ID, if it is still on record.
    #[must_use]
    pub fn plan(&self, id: PlanId) -> Option<&Plan> {
        self.plans.iter().find(|plan| plan.id == id)
    }

    /// Returns whether an unpublished plan is paused, which stops its transfers.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.plans.iter().any(|plan| plan.paused && plan.is_moving())
    }

    /// Returns the plan that commands refer to by default: the last plan that is in progress or in
    /// its grace period, or else the last plan.
    #[must_use]
    pub fn current_plan(&self) -> Option<&Plan> {
        let is_open =
            |plan: &&Plan| !plan.is_over() && !matches!(plan.phase, Phase::Aborted { .. });
        self.plans.iter().rfind(is_open).or_else(|| self.plans.last())
    }

    /// Returns the most recently applied plan.
    #[must_use]
    pub fn last_plan(&self) -> Option<&Plan> {
        self.plans.last()
    }

    /// Returns all groups: group 0 and one per partition.
    pub fn groups(&self) -> impl Iterator<Item = GroupId> + use<> {
        let partitions = u32::try_from(self.replicas.len()).expect("at most 65536 partitions");
        std::iter::once(GroupId::CLUSTER)
            .chain((0..partitions).map(|number| GroupId::of_partition(PartitionId::new(number))))
    }

    /// Checks the invariants that every state must satisfy, whatever its source.
    ///
    /// # Errors
    /// Returns [`ViewError::Inconsistent`] with the first violated rule.
    pub fn check(&self) -> Result<(), ViewError> {
        let rule = |holds: bool, rule: &'static str| {
            if holds { Ok(()) } else { Err(ViewError::Inconsistent { rule }) }
        };

        let replica = self.next_replica.get();
        let plan = self.next_plan.get();
        let counters = [self.revision.get(), self.directory_revision, replica, plan];
        rule(counters.into_iter().all(|it| it < COUNTER_MAX), "counters are far from their end")?;

        let partitions = self.ring.partition_bits().count() as usize;
        rule(self.replicas.len() == partitions, "every partition has its line of replicas")?;
        rule(
            self.epochs.last().is_some_and(|last| {
                last.epoch == self.ring.epoch() && last.checksum == self.ring.checksum()
            }),
            "the ring history ends with the ring in force",
        )?;

        let is_few = |members: &Vec<Member>| members.len() <= MEMBERS_MAX;
        rule(
            self.replicas.iter().chain([&self.group0]).all(is_few),
            "a group has a handful of members",
        )?;

        let mut ids: Vec<_> = self.all_voting_members().map(|member| member.replica).collect();
        ids.sort();
        rule(ids.windows(2).all(|pair| pair[0] != pair[1]), "a replica id is given out once")?;
        rule(ids.last() < Some(&self.next_replica), "replica ids come from the counter")?;

        for member in self.replicas.iter().flatten().chain(&self.group0) {
            rule(self.nodes.contains_key(&member.node), "replicas are on nodes of the directory")?;
        }

        rule(
            self.nodes.iter().all(|(id, node)| node.registration.id == *id),
            "a node stands under its own identity",
        )
    }
}

/// The reason why a view was rejected.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ViewError {
    #[error("the view is from cluster {actual}, but this node belongs to {expected}")]
    OtherCluster {
        /// This node's cluster.
        expected: ClusterId,
        /// The view's cluster.
        actual: ClusterId,
    },
    #[error("the view's ring is not a successor of the current ring")]
    Ring(#[from] SnapshotError),
    /// The view violates an invariant of `ClusterState::check`.
    #[error("the view is inconsistent: {rule}")]
    Inconsistent { rule: &'static str },
}

/// Checks whether `next` may replace `current`.
///
/// Returns `false` if `next` is not newer. That is not an error, because views arrive in any order.
///
/// # Errors
/// Returns [`ViewError`] if `next` contradicts `current` or is inconsistent.
pub fn check_successor(current: &ClusterState, next: &ClusterState) -> Result<bool, ViewError> {
    if next.cluster != current.cluster {
        return Err(ViewError::OtherCluster { expected: current.cluster, actual: next.cluster });
    }

    match era(next.revision).cmp(&era(current.revision)) {
        Ordering::Equal => {}
        Ordering::Less => return Ok(false),
        // A view from after a recovery of group 0 wins. Whatever the old majority decided since is
        // void.
        Ordering::Greater => return next.check().map(|()| true),
    }

    // A view from before an overtake may belong to a lost history, so its rings are not comparable.
    if next.overtaken_at > current.revision {
        return next.check().map(|()| true);
    }
    if current.overtaken_at > next.revision {
        return Ok(false);
    }

    let same_epoch = next.epochs.iter().find(|record| record.epoch == current.epoch());
    if let Some(record) = same_epoch
        && record.checksum != current.ring.checksum()
    {
        return Err(ViewError::Ring(SnapshotError::EpochConflict {
            epoch: current.epoch(),
            current: current.ring.checksum(),
            offered: record.checksum,
        }));
    }

    if next.revision <= current.revision {
        return Ok(false);
    }
    next.check()?;
    current.ring.check_newer(&next.ring)?;
    Ok(true)
}
