//! Disaster recovery: a group that has permanently lost its majority restarts from one surviving
//! replica.
//!
//! The nodes that held the majority are evicted, so peers reject them if their disks ever return.

use std::collections::{BTreeMap, BTreeSet};

use migration::{Member, ReplicaId, Stage, Step};
use placement::{NodeId, NodeName, PartitionId};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::command::{ClusterOutcome, ClusterRejection};
use super::histories::RecoveryId;
use super::plans::{allocate_replica_id, record_departure, stop_waiting_for};
use super::rules::check_down;
use super::state::{ClusterState, Departure, Health};
use crate::codec::Since;
use crate::ids::{Incarnation, LogPosition, Revision};
use crate::level::Level;

/// A recovery of group 0 advances revisions and replica IDs to the next multiple of this value.
/// Anything that the old majority decided without the survivor therefore has a lower revision, and
/// uses different replica IDs.
const ERA_LENGTH: u64 = 1 << 32;

/// Returns the value at which a revision or replica ID continues after a recovery of group 0.
fn next_era_start(number: u64) -> u64 {
    (number / ERA_LENGTH + 1).saturating_mul(ERA_LENGTH)
}

/// Returns how many recoveries of group 0 precede a revision.
pub(super) fn era(revision: Revision) -> u64 {
    revision.get() / ERA_LENGTH
}

/// The record of a recovery. The surviving nodes act on it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// The revision at which the recovery took effect.
    pub revision: Revision,
    /// When the recovery was requested, in Unix milliseconds.
    pub at_ms: u64,
    /// The nodes that the recovery evicted.
    pub lost_nodes: BTreeMap<NodeId, NodeName>,
    /// The node that group 0 continued from, if group 0 had lost its majority.
    pub group0: Option<NodeId>,
    /// The replica that each partition continued from.
    pub survivors: BTreeMap<PartitionId, Survivor>,
    /// The history that the recovery continues.
    #[serde(with = "Since::<8>")]
    pub origin: Option<RecoveryOrigin>,
}

impl Recovery {
    /// Returns whether this recovery revoked a replica's membership: it replaced the replica, or
    /// restarted group 0 from a state that predates the replica. Replicas created after the
    /// recovery are never dropped by it.
    #[must_use]
    pub fn drops(&self, partition: PartitionId, replica: ReplicaId) -> bool {
        let is_unknown = |origin: &RecoveryOrigin| {
            (origin.next_replica.get()..next_era_start(origin.next_replica.get()))
                .contains(&replica.get())
        };
        self.supersedes(partition, replica)
            || (self.group0.is_some() && self.origin.as_ref().is_some_and(is_unknown))
    }
}

/// The history that a recovery was based on. The recovery must not destroy any data beyond that
/// history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryOrigin {
    /// The recovery's random ID.
    pub id: RecoveryId,
    /// The previous recovery.
    pub parent: Option<RecoveryId>,
    /// The process that group 0 continued from, if group 0 had lost its majority.
    pub incarnation: Option<Incarnation>,
    /// The first replica ID that was unallocated in the recovered state.
    pub next_replica: ReplicaId,
    /// The last entry of each survivor's log.
    pub log_ends: BTreeMap<PartitionId, LogPosition>,
}

/// An operator's command to recover partitions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryProposal {
    /// A random ID.
    pub id: RecoveryId,
    /// The nodes to evict.
    pub lost_nodes: BTreeSet<NodeId>,
    /// What each partition continues from.
    pub partitions: Vec<(PartitionId, Continuation)>,
    /// Replicas on live nodes that do not count toward a majority. See
    /// [`super::SurvivingReplica::can_vote`].
    pub non_voting: BTreeSet<ReplicaId>,
    /// The current time, in Unix milliseconds.
    pub at_ms: u64,
}

/// What a recovered partition continues from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Continuation {
    /// This replica, whose log ends at the given position.
    Replica(ReplicaId, LogPosition),
    /// No replica: the partition restarts without keys.
    Empty,
}

/// The replica that a partition was recovered from. It continues under a new ID, so that messages
/// from the old majority, and from replicas added to it since, cannot reach it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survivor {
    /// The replica's ID before the recovery, or [`Survivor::NO_REPLICA`].
    pub old_id: ReplicaId,
    /// The replica's identity after the recovery.
    pub member: Member,
}

impl Survivor {
    /// The `old_id` of a partition that restarts empty. No replica has this ID.
    pub const NO_REPLICA: ReplicaId = ReplicaId(0);
}

impl ClusterState {
    /// Returns a node on which a partition can restart empty: a live owner, or the live target of a
    /// move.
    #[must_use]
    pub fn node_for_empty_restart(&self, partition: PartitionId) -> Option<NodeId> {
        let moves =
            self.open_moves().filter(|it| it.partition == partition && !it.stage.is_ended());
        let members =
            self.replicas_of(partition).iter().copied().chain(moves.filter_map(|it| it.gain));
        members
            .map(|member| member.node)
            .find(|node| !self.is_down(*node) && !self.is_evicted(*node))
    }

    fn origin(&self, id: RecoveryId, incarnation: Option<Incarnation>) -> RecoveryOrigin {
        let parent = self.recoveries.last().map(Recovery::id);
        RecoveryOrigin {
            id,
            parent,
            incarnation,
            next_replica: self.next_replica,
            log_ends: BTreeMap::new(),
        }
    }

    /// Returns the survivor and the revision of a partition's last recovery.
    #[must_use]
    pub fn survivor(&self, partition: PartitionId) -> Option<(Survivor, Revision)> {
        let mut latest = self.recoveries.iter().rev();
        latest.find_map(|it| Some((*it.survivors.get(&partition)?, it.revision)))
    }

    /// Returns the ring members that a recovery evicted, and whose replicas have not been rebuilt
    /// elsewhere yet.
    #[must_use]
    pub fn evicted_members(&self) -> BTreeSet<NodeId> {
        let members = self.ring.nodes().iter().map(|node| node.id);
        members.filter(|node| self.is_evicted(*node)).collect()
    }
}

/// Like [`recover`], but also records the recovery's origin.
pub(super) fn recover_with_origin(
    state: &mut ClusterState,
    revision: Revision,
    proposal: &RecoveryProposal,
) -> Result<ClusterOutcome, ClusterRejection> {
    let mut origin = state.origin(proposal.id, None);
    let mut survivors = Vec::new();
    for &(partition, from) in &proposal.partitions {
        let (replica, end) = match from {
            Continuation::Replica(replica, end) => (replica, end),
            Continuation::Empty => (Survivor::NO_REPLICA, LogPosition::default()),
        };
        survivors.push((partition, replica));
        origin.log_ends.insert(partition, end);
    }
    let outcome = recover(
        state,
        revision,
        (&proposal.lost_nodes, &proposal.non_voting),
        &survivors,
        proposal.at_ms,
    )?;
    state.recoveries.last_mut().expect("it was just recorded").origin = Some(origin);
    Ok(outcome)
}

/// Evicts `lost_nodes`, and restarts each partition in `survivors` from one replica.
pub(super) fn recover(
    state: &mut ClusterState,
    revision: Revision,
    (lost_nodes, non_voting): (&BTreeSet<NodeId>, &BTreeSet<ReplicaId>),
    survivors: &[(PartitionId, ReplicaId)],
    at_ms: u64,
) -> Result<ClusterOutcome, ClusterRejection> {
    for &node in lost_nodes.iter().filter(|node| !state.is_evicted(**node)) {
        if !state.nodes.contains_key(&node) {
            return Err(ClusterRejection::NoSuchNode { node });
        }
        check_down(state, node)?;
    }

    let mut chosen = BTreeMap::new();
    for &(partition, replica) in survivors {
        let lacks_votes = |voters: &Vec<Member>| {
            let votes = voters
                .iter()
                .filter(|it| !state.is_down(it.node) && !non_voting.contains(&it.replica));
            !non_voting.is_empty() && votes.count() <= voters.len() / 2
        };
        let voters = state
            .required_voters(partition)
            .or_else(|| Some(state.voters(partition)).filter(lacks_votes));
        let voters = voters.ok_or(ClusterRejection::HasMajority { partition })?;

        let may_return = |voter: &&Member| {
            state.is_down(voter.node)
                && !lost_nodes.contains(&voter.node)
                && !state.is_evicted(voter.node)
        };
        if let Some(&Member { node, replica: _ }) = voters.iter().find(may_return) {
            return Err(ClusterRejection::StillNeeded { node });
        }

        let is_survivor = |it: &Member| it.replica == replica && !state.is_down(it.node);
        let survivor = match replica == Survivor::NO_REPLICA
            && state.level >= Level::RECOVERY_HISTORY
        {
            true => state.node_for_empty_restart(partition).map(|node| Member { replica, node }),
            false => state.known_replicas(partition).into_iter().find(is_survivor),
        };
        let survivor = survivor.ok_or(ClusterRejection::NoSuchReplica { partition, replica })?;
        chosen.insert(partition, survivor);
    }

    let names = evict_nodes(state, lost_nodes);
    let survivors = chosen.into_iter().map(|(partition, survivor)| {
        let member = restart_partition(state, partition, survivor, at_ms);
        (partition, Survivor { old_id: survivor.replica, member })
    });
    let survivors = survivors.collect();

    state.recoveries.push(Recovery {
        revision,
        at_ms,
        lost_nodes: names,
        group0: None,
        survivors,
        origin: None,
    });
    Ok(ClusterOutcome::Done)
}

/// Returns the state that group 0 continues with after it has lost its majority. `node` becomes the
/// only voter, `lost_nodes` are evicted, and the level is at least the floor.
#[must_use]
pub fn recover_cluster_state(
    state: &ClusterState,
    (node, incarnation): (NodeId, Incarnation),
    lost_nodes: &BTreeSet<NodeId>,
    at_ms: u64,
) -> ClusterState {
    // The ID is unique: the incarnation is random, and recovers from a given revision only once.
    let id = RecoveryId(xxh3_64_with_seed(&state.revision.get().to_le_bytes(), incarnation.id));
    let origin = Some(state.origin(id, Some(incarnation)));
    let mut next = state.clone();
    next.level = state.level.or_floor();
    next.revision = Revision(next_era_start(state.revision.get()));
    next.next_replica = ReplicaId(next_era_start(state.next_replica.get()));
    let voter = Member { replica: allocate_replica_id(&mut next), node };
    next.group0 = vec![voter];
    next.group0_former.clear();
    for node in lost_nodes {
        if let Some(record) = next.nodes.get_mut(node) {
            record.health = Health::Down;
        }
    }
    let revision = next.revision;
    let lost_nodes = evict_nodes(&mut next, lost_nodes);
    let group0 = Some(node);
    let survivors = BTreeMap::new();
    next.recoveries.push(Recovery { revision, at_ms, lost_nodes, group0, survivors, origin });
    next.directory_revision += 1;
    next
}

/// Evicts nodes, so that peers reject them and moves do not wait for them. Members stay in the ring
/// until a plan has rebuilt their replicas elsewhere.
fn evict_nodes(
    state: &mut ClusterState,
    lost_nodes: &BTreeSet<NodeId>,
) -> BTreeMap<NodeId, NodeName> {
    let epoch = state.epoch();
    let mut names = BTreeMap::new();
    for &node in lost_nodes {
        let Some(record) = state.nodes.get(&node) else { continue };
        let name = record.registration.name.clone();
        names.insert(node, name.clone());
        stop_waiting_for(state, node);
        state.departed.insert(node, Departure { name, is_evicted: true, epoch });
        record_departure(state, node, true, epoch);
    }
    names
}

/// Assigns new IDs to all replicas of a partition, and returns the survivor's new identity. The
/// other replicas restart empty, because their logs may diverge from the survivor's.
fn restart_partition(
    state: &mut ClusterState,
    partition: PartitionId,
    survivor: Member,
    at_ms: u64,
) -> Member {
    let renamed = Member { replica: allocate_replica_id(state), ..survivor };
    let mut fresh: BTreeMap<NodeId, Member> = BTreeMap::from([(survivor.node, renamed)]);
    let mut reassign_id = |state: &mut ClusterState, member: Member| {
        if state.is_evicted(member.node) {
            return None;
        }
        let known = fresh.get(&member.node).copied();
        let member =
            known.unwrap_or_else(|| Member { replica: allocate_replica_id(state), ..member });
        fresh.insert(member.node, member);
        Some(member)
    };

    let index = partition.get() as usize;
    let owners = std::mem::take(&mut state.replicas[index]);
    let owners: Vec<Member> =
        owners.iter().filter_map(|owner| reassign_id(state, *owner)).collect();
    let is_owner = owners.contains(&renamed);
    state.replicas[index] = owners;

    let mut plans = std::mem::take(&mut state.plans);
    let moves = plans.iter_mut().flat_map(|plan| &mut plan.moves);
    for mv in moves.filter(|it| it.partition == partition) {
        if mv.stage.is_ended() {
            // The survivor leads until other replicas can. It is then destroyed, unless it has
            // become an owner.
            if mv.residue == Some(survivor) {
                mv.residue = (!is_owner).then_some(renamed);
            }
            continue;
        }

        let is_published = mv.stage.step().is_some_and(|step| step >= Step::Swapping);
        mv.gain = mv.gain.and_then(|gain| reassign_id(state, gain));
        // Former owners have nothing that the survivor lacks, so they need not be learners.
        mv.lose = match mv.lose {
            Some(lose) if is_published && (lose != survivor || is_owner) => None,
            Some(lose) => reassign_id(state, lose),
            None => None,
        };

        if state.level >= Level::OVERLAPPING_PLANS {
            mv.restart(at_ms);
        }
        let waits = mv.stage.step() == Some(Step::Pending);
        if state.level >= Level::OVERLAPPING_PLAN_RECOVERY && waits && mv.gain == Some(renamed) {
            // The survivor is the move's new replica. While the move is pending, the group would
            // remove the survivor and permanently retire its ID.
            mv.stage = Stage::Running(Step::Copying);
        }
    }

    state.plans = plans;
    renamed
}
