//! The last resort: groups that have lost their majority for good go on from one replica that is left.
//!
//! The nodes that held the majority are barred: should their disks come back, nobody listens to them.

use std::collections::{BTreeMap, BTreeSet};

use migration::{Member, ReplicaId, Stage, Step};
use placement::{NodeId, NodeName, PartitionId};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::command::{ClusterCommand, ClusterOutcome, ClusterRefusal};
use super::histories::RecoveryId;
use super::plans::{depart, new_replica, wait_no_more};
use super::rules::check_down;
use super::state::{ClusterState, Departure, Health};
use crate::codec::Since;
use crate::ids::{Incarnation, LogPosition, Revision};
use crate::level::Level;

/// Revisions and replica ids of a cluster state that goes on from one node are this far apart from what was: whatever
/// else group 0 decided, and nobody here heard of, is older, and names other replicas.
const LEAP: u64 = 1 << 32;

/// Where a revision or a replica ID continues after a recovery of group 0.
fn leap(number: u64) -> u64 {
    (number / LEAP + 1).saturating_mul(LEAP)
}

/// How often group 0 had gone on from one node at a revision.
pub(super) fn era(revision: Revision) -> u64 {
    revision.get() / LEAP
}

/// A recovery, for the record and for the nodes that go on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// The revision since which it holds.
    pub revision: Revision,
    /// When it was ordered, in unix milliseconds.
    pub at_ms: u64,
    /// The nodes that were given up for it.
    pub gone: BTreeMap<NodeId, NodeName>,
    /// The node that group 0 went on from, if it had lost its majority.
    pub group0: Option<NodeId>,
    /// The replica that each partition went on from.
    pub survivors: BTreeMap<PartitionId, Survivor>,
    /// The history that it continues.
    #[serde(with = "Since::<8>")]
    pub origin: Option<RecoveryOrigin>,
}

impl Recovery {
    /// Whether this recovery took away a replica's membership: it replaced the replica, or restarted group 0 from a state
    /// that did not know the replica yet. Replicas that were created after the recovery are never dropped by it.
    #[must_use]
    pub fn drops(&self, partition: PartitionId, replica: ReplicaId) -> bool {
        let is_unknown = |origin: &RecoveryOrigin| {
            (origin.next_replica.get()..leap(origin.next_replica.get())).contains(&replica.get())
        };
        self.supersedes(partition, replica)
            || (self.group0.is_some() && self.origin.as_ref().is_some_and(is_unknown))
    }
}

/// What a recovery knew. Whatever lies beyond that is not its to destroy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryOrigin {
    /// The recovery's ID, drawn at random.
    pub id: RecoveryId,
    /// The recovery before it.
    pub parent: Option<RecoveryId>,
    /// The process that group 0 continued from, if it had lost its majority.
    pub incarnation: Option<Incarnation>,
    /// The first replica ID that it knew nothing of.
    pub next_replica: ReplicaId,
    /// The last entry of each survivor's log.
    pub log_ends: BTreeMap<PartitionId, LogPosition>,
}

/// An operator's command to recover partitions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryOrder {
    /// Drawn at random.
    pub id: RecoveryId,
    /// Nodes that will not come back: they are barred.
    pub gone: BTreeSet<NodeId>,
    /// What each partition continues from.
    pub partitions: Vec<(PartitionId, Continuation)>,
    /// Replicas on live nodes that count toward no majority. See [`super::Remnant::can_vote`].
    pub voteless: BTreeSet<ReplicaId>,
    /// Now, in unix milliseconds.
    pub at_ms: u64,
}

/// What a recovered partition continues from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Continuation {
    /// This replica, whose log ends there.
    Replica(ReplicaId, LogPosition),
    /// Nothing: it restarts without keys.
    Empty,
}

impl RecoveryOrder {
    /// The command for a cluster at this feature level. Below level 8, partitions cannot restart empty.
    #[must_use]
    pub fn command(self, level: Level) -> ClusterCommand {
        if level >= Level::RECOVERY_HISTORY {
            return ClusterCommand::RecoverPartitions(self);
        }
        let survivors = self.partitions.into_iter().filter_map(|(partition, from)| match from {
            Continuation::Replica(replica, _) => Some((partition, replica)),
            Continuation::Empty => None,
        });
        ClusterCommand::Recover {
            gone: self.gone,
            survivors: survivors.collect(),
            at_ms: self.at_ms,
        }
    }
}

/// A replica that was left of a partition. It goes on under another id: messages of the old majority, and of whoever
/// has joined that since, do not reach it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survivor {
    /// What it was, or [`Survivor::NOTHING`].
    pub was: ReplicaId,
    /// What it is from then on.
    pub member: Member,
}

impl Survivor {
    /// What the first replica of a partition was that restarts empty. No replica has this ID.
    pub const NOTHING: ReplicaId = ReplicaId(0);
}

impl ClusterState {
    /// Where a partition can restart empty: on a live node that owns it, or that a plan moves it to.
    #[must_use]
    pub fn home_of_empty(&self, partition: PartitionId) -> Option<NodeId> {
        let moves =
            self.open_moves().filter(|it| it.partition == partition && !it.stage.is_ended());
        let members =
            self.replicas_of(partition).iter().copied().chain(moves.filter_map(|it| it.gain));
        members
            .map(|member| member.node)
            .find(|node| !self.is_down(*node) && !self.is_barred(*node))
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

    /// The replica that a partition went on from when it was last recovered, and since which revision.
    #[must_use]
    pub fn survivor(&self, partition: PartitionId) -> Option<(Survivor, Revision)> {
        let mut latest = self.recoveries.iter().rev();
        latest.find_map(|it| Some((*it.survivors.get(&partition)?, it.revision)))
    }

    /// Members of the ring that were given up for a recovery, and whose copies have yet to be made elsewhere.
    #[must_use]
    pub fn barred_members(&self) -> BTreeSet<NodeId> {
        let members = self.ring.nodes().iter().map(|node| node.id);
        members.filter(|node| self.is_barred(*node)).collect()
    }
}

/// As [`recover`], and records what the recovery knew.
pub(super) fn recover_in_order(
    state: &mut ClusterState,
    revision: Revision,
    order: &RecoveryOrder,
) -> Result<ClusterOutcome, ClusterRefusal> {
    let mut origin = state.origin(order.id, None);
    let mut survivors = Vec::new();
    for &(partition, from) in &order.partitions {
        let (replica, end) = match from {
            Continuation::Replica(replica, end) => (replica, end),
            Continuation::Empty => (Survivor::NOTHING, LogPosition::default()),
        };
        survivors.push((partition, replica));
        origin.log_ends.insert(partition, end);
    }
    let outcome =
        recover(state, revision, (&order.gone, &order.voteless), &survivors, order.at_ms)?;
    state.recoveries.last_mut().expect("it was just recorded").origin = Some(origin);
    Ok(outcome)
}

/// Has partitions go on from one replica each, without these nodes.
pub(super) fn recover(
    state: &mut ClusterState,
    revision: Revision,
    (gone, voteless): (&BTreeSet<NodeId>, &BTreeSet<ReplicaId>),
    survivors: &[(PartitionId, ReplicaId)],
    at_ms: u64,
) -> Result<ClusterOutcome, ClusterRefusal> {
    for &node in gone.iter().filter(|node| !state.is_barred(**node)) {
        if !state.nodes.contains_key(&node) {
            return Err(ClusterRefusal::NoSuchNode { node });
        }
        check_down(state, node)?;
    }
    let mut chosen = BTreeMap::new();
    for &(partition, replica) in survivors {
        let lacks_votes = |voters: &Vec<Member>| {
            let votes = voters
                .iter()
                .filter(|it| !state.is_down(it.node) && !voteless.contains(&it.replica));
            !voteless.is_empty() && votes.count() <= voters.len() / 2
        };
        let voters = state
            .needed_by(partition)
            .or_else(|| Some(state.voters(partition)).filter(lacks_votes));
        let voters = voters.ok_or(ClusterRefusal::HasMajority { partition })?;
        let may_return = |voter: &&Member| {
            state.is_down(voter.node) && !gone.contains(&voter.node) && !state.is_barred(voter.node)
        };
        if let Some(&Member { node, replica: _ }) = voters.iter().find(may_return) {
            return Err(ClusterRefusal::StillNeeded { node });
        }
        let is_survivor = |it: &Member| it.replica == replica && !state.is_down(it.node);
        let survivor = match replica == Survivor::NOTHING && state.level >= Level::RECOVERY_HISTORY
        {
            true => state.home_of_empty(partition).map(|node| Member { replica, node }),
            false => state.copies(partition).into_iter().find(is_survivor),
        };
        let survivor = survivor.ok_or(ClusterRefusal::NoSuchReplica { partition, replica })?;
        chosen.insert(partition, survivor);
    }
    let names = bar(state, gone);
    let survivors = chosen.into_iter().map(|(partition, left)| {
        let member = start_anew(state, partition, left, at_ms);
        (partition, Survivor { was: left.replica, member })
    });
    let survivors = survivors.collect();
    state.recoveries.push(Recovery {
        revision,
        at_ms,
        gone: names,
        group0: None,
        survivors,
        origin: None,
    });
    Ok(ClusterOutcome::Done)
}

/// The state that group 0 goes on with when one node is left of it, or none, and these are gone.
#[must_use]
pub fn refounded(
    state: &ClusterState,
    (node, incarnation): (NodeId, Incarnation),
    gone: &BTreeSet<NodeId>,
    at_ms: u64,
) -> ClusterState {
    // The incarnation is random, and recovers from one revision once.
    let id = RecoveryId(xxh3_64_with_seed(&state.revision.get().to_le_bytes(), incarnation.id));
    let origin =
        (state.level >= Level::RECOVERY_HISTORY).then(|| state.origin(id, Some(incarnation)));
    let mut next = state.clone();
    next.revision = Revision(leap(state.revision.get()));
    next.next_replica = ReplicaId(leap(state.next_replica.get()));
    let voter = Member { replica: new_replica(&mut next), node };
    next.group0 = vec![voter];
    next.group0_former.clear();
    for node in gone {
        if let Some(record) = next.nodes.get_mut(node) {
            record.health = Health::Down;
        }
    }
    let (revision, gone) = (next.revision, bar(&mut next, gone));
    let (group0, survivors) = (Some(node), BTreeMap::new());
    next.recoveries.push(Recovery { revision, at_ms, gone, group0, survivors, origin });
    next.directory_revision += 1;
    next
}

/// Nobody listens to these nodes any more, and nobody waits for them. Members stay in the ring until a plan has made
/// their copies elsewhere.
fn bar(state: &mut ClusterState, gone: &BTreeSet<NodeId>) -> BTreeMap<NodeId, NodeName> {
    let epoch = state.epoch();
    let mut names = BTreeMap::new();
    for &node in gone {
        let Some(record) = state.nodes.get(&node) else { continue };
        let name = record.registration.name.clone();
        names.insert(node, name.clone());
        wait_no_more(state, node);
        state.departed.insert(node, Departure { name, is_lost: true, epoch });
        depart(state, node, true, epoch);
    }
    names
}

/// All replicas of a partition get new ids, and all but one start anew: what the others have of the log may not be what
/// goes on. Returns what the survivor is from now on.
fn start_anew(
    state: &mut ClusterState,
    partition: PartitionId,
    survivor: Member,
    at_ms: u64,
) -> Member {
    let renamed = Member { replica: new_replica(state), ..survivor };
    let mut fresh: BTreeMap<NodeId, Member> = BTreeMap::from([(survivor.node, renamed)]);
    let mut anew = |state: &mut ClusterState, member: Member| {
        if state.is_barred(member.node) {
            return None;
        }
        let known = fresh.get(&member.node).copied();
        let member = known.unwrap_or_else(|| Member { replica: new_replica(state), ..member });
        fresh.insert(member.node, member);
        Some(member)
    };
    let place = partition.get() as usize;
    let owners = std::mem::take(&mut state.replicas[place]);
    let owners: Vec<Member> = owners.iter().filter_map(|owner| anew(state, *owner)).collect();
    let is_owner = owners.contains(&renamed);
    state.replicas[place] = owners;
    let mut plans = std::mem::take(&mut state.plans);
    let moves = plans.iter_mut().flat_map(|plan| &mut plan.moves);
    for moved in moves.filter(|it| it.partition == partition) {
        if moved.stage.is_ended() {
            // It leads until others can, and is destroyed then, unless it is an owner now.
            if moved.residue == Some(survivor) {
                moved.residue = Some(renamed).filter(|_| !is_owner);
            }
            continue;
        }
        let is_published = moved.stage.step().is_some_and(|step| step >= Step::Swapping);
        moved.gain = moved.gain.and_then(|gain| anew(state, gain));
        // Former owners have nothing that the survivor lacks, and need not follow.
        moved.lose = match moved.lose {
            Some(lose) if is_published && (lose != survivor || is_owner) => None,
            Some(lose) => anew(state, lose),
            None => None,
        };
        if state.level >= Level::OVERLAPPING_PLANS {
            moved.begin_anew(at_ms);
        }
        let waits = moved.stage.step() == Some(Step::Pending);
        if state.level >= Level::OVERLAPPING_PLAN_RECOVERY && waits && moved.gain == Some(renamed) {
            // Its copy is there. While the move waited for its turn, the group would remove that, and its id for good.
            moved.stage = Stage::Running(Step::Copying);
        }
    }
    state.plans = plans;
    renamed
}
