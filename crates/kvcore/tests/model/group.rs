//! An abstraction of the partition's Raft group, limited to what moves depend on.
//!
//! Raft itself is assumed to be correct. There is one log, and each replica holds a prefix of it. A
//! majority commits an entry, and an elected leader is at least as up to date as a majority.

use std::collections::BTreeSet;
use std::hash::{Hash, Hasher};

use kvcore::Revision;
use kvcore::configuration::{Configuration, Member};
use migration::{
    Follower, GroupStep, Installation, LogIndex, Observed, ObservedTransfer, ReplicaId,
    Verification,
};

use super::interned::{NODES, slot_of};

/// The number of log entries per modeled write. A replica that lacks one write counts as caught up,
/// and a replica that lacks two does not.
pub const WRITE_ENTRIES: u64 = migration::LAG_MAX * 3 / 4;

/// A replica's on-disk state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Replica {
    pub id: ReplicaId,
    /// The replica's last log index.
    pub matched: LogIndex,
    /// Whether the replica's data differs from its source.
    pub is_corrupt: bool,
    /// Whether the replica is or was a voter.
    pub has_voted: bool,
    /// How often the replica's data was replaced.
    pub generation: u64,
}

/// The leader's in-memory state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leader {
    pub replica: ReplicaId,
    /// The result of the last digest comparison.
    pub verification: Option<Verification>,
    /// Replicas whose nodes have confirmed that their data is destroyed.
    pub destroyed: BTreeSet<ReplicaId>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// The committed configuration.
    pub configuration: Configuration,
    /// The last committed entry.
    pub last: LogIndex,
    /// The last write that was acknowledged to a client.
    pub acknowledged: LogIndex,
    /// The replica on each node's disk, indexed by slot.
    pub replicas: [Option<Replica>; NODES],
    pub leader: Option<Leader>,
}

impl Group {
    /// Creates a group of these owners, with no writes yet.
    #[must_use]
    pub fn new(owners: &[Member]) -> Self {
        let mut replicas = [const { None }; NODES];
        for owner in owners {
            let (id, matched) = (owner.replica, LogIndex(1));
            let replica =
                Replica { id, matched, is_corrupt: false, has_voted: true, generation: 0 };
            replicas[slot_of(owner.node)] = Some(replica);
        }
        let configuration =
            Configuration { conf_change_index: LogIndex(1), ..Configuration::of_voters(owners) };
        Self { configuration, last: LogIndex(1), acknowledged: LogIndex(1), replicas, leader: None }
    }

    /// Returns the replica in a slot, if it is in the configuration.
    #[must_use]
    pub fn member_at(&self, slot: usize) -> Option<&Replica> {
        let local = self.replicas[slot].as_ref();
        local.filter(|replica| self.configuration.contains(replica.id))
    }

    #[must_use]
    pub fn leader_slot(&self) -> Option<usize> {
        let leader = self.leader.as_ref()?;
        self.configuration.node_of(leader.replica).map(slot_of)
    }

    /// Returns whether the replicas that satisfy the predicate form a quorum. A joint configuration
    /// needs a majority of both halves.
    pub fn is_majority(&self, matched: impl Fn(usize, &Replica) -> bool) -> bool {
        self.configuration.has_majority(|node| {
            let slot = slot_of(node);
            self.member_at(slot).is_some_and(|replica| matched(slot, replica))
        })
    }

    /// Returns whether the group has a leader that may propose, which requires that it is a voter.
    #[must_use]
    pub fn is_served(&self) -> bool {
        self.leader.as_ref().is_some_and(|it| self.configuration.is_voter(it.replica))
    }

    /// Commits a write that is replicated to these slots.
    pub fn write(&mut self, slots: &[usize]) {
        self.last = LogIndex((self.last.get() / WRITE_ENTRIES + 1) * WRITE_ENTRIES);
        self.acknowledged = self.last;
        for slot in slots {
            self.catch_up(*slot);
        }
    }

    /// Brings the replica in a slot to the end of the log.
    pub fn catch_up(&mut self, slot: usize) {
        if let Some(replica) = &mut self.replicas[slot] {
            replica.matched = self.last;
        }
    }

    /// Elects the replica in a slot. Log entries that it lacks are lost.
    pub fn elect(&mut self, slot: usize) {
        let Some(replica) = self.member_at(slot) else { return };
        let (id, matched) = (replica.id, replica.matched);
        self.last = matched;
        for other in self.replicas.iter_mut().flatten() {
            other.matched = other.matched.min(matched);
        }
        self.leader = Some(Leader { replica: id, verification: None, destroyed: BTreeSet::new() });
    }

    /// Commits a configuration change made under a view of this revision, and returns whether it
    /// had a quorum. Every live replica that is up to date receives the change.
    #[must_use]
    pub fn change(
        &mut self,
        step: &GroupStep,
        revision: Revision,
        is_live: impl Fn(usize) -> bool,
    ) -> bool {
        if let GroupStep::TransferLeader(to) = step {
            let Some(slot) = self.configuration.node_of(*to).map(slot_of) else { return false };
            let has_quorum = self.is_majority(|slot, _| is_live(slot));
            if has_quorum {
                // The transferee campaigns once it has the whole log.
                self.catch_up(slot);
                self.elect(slot);
            }
            return has_quorum;
        }
        let last = self.last;
        let follows = |slot: usize, replica: &Replica| is_live(slot) && replica.matched == last;
        if !self.is_majority(follows) {
            return false;
        }
        let local: Vec<usize> = (0..NODES)
            .filter(|it| self.member_at(*it).is_some_and(|replica| follows(*it, replica)))
            .collect();
        self.last = last.next();
        local.into_iter().for_each(|slot| self.catch_up(slot));
        let config = &mut self.configuration;
        match step {
            GroupStep::AddLearner(member) => {
                config.learners.push(member.replica);
                config.members.push(*member);
            }
            GroupStep::Swap { promote, demote } => {
                config.voters_outgoing.clone_from(&config.voters);
                config.voters.retain(|voter| !demote.contains(voter));
                config.voters.extend(promote);
                config.learners.retain(|learner| !promote.contains(learner));
                config.learners_next.clone_from(demote);
            }
            GroupStep::LeaveJoint => {
                config.voters_outgoing.clear();
                let demoted = std::mem::take(&mut config.learners_next);
                config.learners.extend(demoted);
            }
            GroupStep::Remove(replica) => config.learners.retain(|learner| learner != replica),
            GroupStep::TransferLeader(_) => {}
        }
        let members = std::mem::take(&mut config.members);
        config.members = members.into_iter().filter(|it| config.contains(it.replica)).collect();
        for ids in [&mut config.voters, &mut config.learners, &mut config.learners_next] {
            ids.sort_unstable();
        }
        config.members.sort_unstable();
        config.conf_change_index = self.last;
        config.revision = config.revision.max(revision);
        for replica in self.replicas.iter_mut().flatten() {
            replica.has_voted |= config.is_voter(replica.id);
        }
        true
    }

    /// Returns the leader's report on the group.
    #[must_use]
    pub fn observed(&self, is_live: impl Fn(usize) -> bool) -> Option<Observed> {
        let leader = self.leader.as_ref()?;
        let config = &self.configuration;
        let others = config.members.iter().filter(|member| member.replica != leader.replica);
        let follower = |member: &Member| {
            let slot = slot_of(member.node);
            let replica = self.replicas[slot].as_ref().filter(|it| it.id == member.replica);
            Follower {
                member: *member,
                matched: replica.map_or(LogIndex(0), |replica| replica.matched),
                active: replica.is_some() && is_live(slot),
                needs_snapshot: false,
                transfer: ObservedTransfer::default(),
            }
        };
        let learners = (0..NODES).filter(|slot| is_live(*slot)).filter_map(|it| self.member_at(it));
        let installation = |it: &Replica| Installation {
            replica: it.id,
            generation: it.generation,
            applied: it.matched,
        };
        let installations =
            learners.filter(|it| it.has_voted && !config.is_voter(it.id)).map(installation);
        Some(Observed {
            installations: installations.collect(),
            is_mismatch_known: false,
            leader: leader.replica,
            last_index: self.last,
            committed: self.last,
            voters: config.voters.clone(),
            outgoing: config.voters_outgoing.clone(),
            learners: config.learners.iter().chain(&config.learners_next).copied().collect(),
            conf_change_index: config.conf_change_index,
            followers: others.map(follower).collect(),
            verification: leader.verification.clone(),
            destroyed: leader
                .destroyed
                .iter()
                .copied()
                .filter(|id| !config.contains(*id))
                .collect(),
        })
    }

    /// Compares the replicas in these slots with the leader's, at the end of the log.
    pub fn compare(&mut self, slots: &[usize], finds_differences: bool) {
        slots.iter().for_each(|slot| self.catch_up(*slot));
        let compared = slots.iter().filter_map(|slot| self.replicas[*slot].as_ref());
        let corrupt =
            compared.clone().find(|it| it.is_corrupt && finds_differences).map(|it| it.id);
        let corrupt = corrupt.and_then(|id| {
            let node = self.configuration.node_of(id)?;
            Some(Member { replica: id, node })
        });
        let index = self.last;
        let verification = match corrupt {
            Some(member) => Verification::Differs { index, member, range: String::new() },
            None => {
                let replicas = compared.clone().map(|replica| replica.id).collect();
                let generations =
                    compared.map(|replica| (replica.id, replica.generation)).collect();
                Verification::Agreed { index, digest: 0, replicas, generations }
            }
        };
        if let Some(leader) = &mut self.leader {
            leader.verification = Some(verification);
        }
    }

    /// Restarts the group from one surviving replica, under the replica's new ID.
    pub fn restart_from_survivor(&mut self, member: Member, revision: Revision) {
        let slot = slot_of(member.node);
        let Some(replica) = &mut self.replicas[slot] else { return };
        replica.id = member.replica;
        self.last = replica.matched;
        // The operator has been warned that writes may be lost.
        self.acknowledged =
            self.acknowledged.min(LogIndex(replica.matched.get() / WRITE_ENTRIES * WRITE_ENTRIES));
        self.configuration = Configuration {
            conf_change_index: replica.matched,
            revision,
            ..Configuration::of_voters(&[member])
        };
        self.elect(slot);
    }
}

impl Hash for Group {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        let Configuration {
            voters,
            voters_outgoing,
            learners,
            learners_next,
            conf_change_index,
            ..
        } = &self.configuration;
        (voters, voters_outgoing, learners, learners_next, conf_change_index).hash(hasher);
        (self.last, self.acknowledged, &self.replicas).hash(hasher);
        let Some(leader) = &self.leader else { return };
        (leader.replica, &leader.destroyed).hash(hasher);
        match &leader.verification {
            Some(Verification::Agreed { index, generations, .. }) => {
                (index, generations).hash(hasher)
            }
            Some(Verification::Differs { index, member, .. }) => (index, member).hash(hasher),
            None => {}
        }
    }
}
