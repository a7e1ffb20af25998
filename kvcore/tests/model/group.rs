//! An abstraction of the partition's Raft group, limited to what moves depend on.
//!
//! Raft itself is assumed to be correct. There is one log, and each replica holds a prefix of it. A majority commits an entry, and an elected leader is at least as up to date as a majority.

use std::collections::BTreeSet;
use std::hash::{Hash, Hasher};

use kvcore::Revision;
use kvcore::configuration::{Configuration, Member};
use migration::{
    Copy, Follower, GroupStep, Installation, LogIndex, Observed, ReplicaId, Verification,
};

use super::known::{NODES, place_of};

/// The number of log entries per modeled write. A replica that lacks one write counts as caught up, and a replica that lacks two does not.
pub const WRITE_ENTRIES: u64 = migration::LAG_MAX * 3 / 4;

/// A replica's on-disk state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Replica {
    pub id: ReplicaId,
    /// The replica's last log index.
    pub has: LogIndex,
    /// Whether the replica's data differs from its source.
    pub is_wrong: bool,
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
    pub gone: BTreeSet<ReplicaId>,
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
            let (id, has) = (owner.replica, LogIndex(1));
            let replica = Replica { id, has, is_wrong: false, has_voted: true, generation: 0 };
            replicas[place_of(owner.node)] = Some(replica);
        }
        let configuration =
            Configuration { changed_at: LogIndex(1), ..Configuration::of_voters(owners) };
        Self { configuration, last: LogIndex(1), acknowledged: LogIndex(1), replicas, leader: None }
    }

    /// Returns the replica in a slot, if it is in the configuration.
    #[must_use]
    pub fn member_at(&self, place: usize) -> Option<&Replica> {
        let here = self.replicas[place].as_ref();
        here.filter(|replica| self.configuration.contains(replica.id))
    }

    #[must_use]
    pub fn leader_place(&self) -> Option<usize> {
        let leader = self.leader.as_ref()?;
        self.configuration.node_of(leader.replica).map(place_of)
    }

    /// Returns whether the replicas that satisfy the predicate form a quorum. A joint configuration needs a majority of both halves.
    pub fn is_majority(&self, has: impl Fn(usize, &Replica) -> bool) -> bool {
        self.configuration.has_majority(|node| {
            let place = place_of(node);
            self.member_at(place).is_some_and(|replica| has(place, replica))
        })
    }

    /// Returns whether the group has a leader that may propose, which requires that it is a voter.
    #[must_use]
    pub fn is_served(&self) -> bool {
        self.leader.as_ref().is_some_and(|it| self.configuration.is_voter(it.replica))
    }

    /// Commits a write that is replicated to these slots.
    pub fn write(&mut self, places: &[usize]) {
        self.last = LogIndex((self.last.get() / WRITE_ENTRIES + 1) * WRITE_ENTRIES);
        self.acknowledged = self.last;
        for place in places {
            self.catch_up(*place);
        }
    }

    /// Brings the replica in a slot to the end of the log.
    pub fn catch_up(&mut self, place: usize) {
        if let Some(replica) = &mut self.replicas[place] {
            replica.has = self.last;
        }
    }

    /// Elects the replica in a slot. Log entries that it lacks are lost.
    pub fn elect(&mut self, place: usize) {
        let Some(replica) = self.member_at(place) else { return };
        let (id, has) = (replica.id, replica.has);
        self.last = has;
        for other in self.replicas.iter_mut().flatten() {
            other.has = other.has.min(has);
        }
        self.leader = Some(Leader { replica: id, verification: None, gone: BTreeSet::new() });
    }

    /// Commits a configuration change made under a view of this revision, and returns whether it had a quorum. Every live replica that is up to date receives the change.
    #[must_use]
    pub fn change(
        &mut self,
        step: &GroupStep,
        revision: Revision,
        lives: impl Fn(usize) -> bool,
    ) -> bool {
        if let GroupStep::HandOver(to) = step {
            let Some(place) = self.configuration.node_of(*to).map(place_of) else { return false };
            let is_heard = self.is_majority(|place, _| lives(place));
            if is_heard {
                // The transferee campaigns once it has the whole log.
                self.catch_up(place);
                self.elect(place);
            }
            return is_heard;
        }
        let last = self.last;
        let follows = |place: usize, replica: &Replica| lives(place) && replica.has == last;
        if !self.is_majority(follows) {
            return false;
        }
        let here: Vec<usize> = (0..NODES)
            .filter(|it| self.member_at(*it).is_some_and(|replica| follows(*it, replica)))
            .collect();
        self.last = last.next();
        here.into_iter().for_each(|place| self.catch_up(place));
        let now = &mut self.configuration;
        match step {
            GroupStep::AddLearner(member) => {
                now.learners.push(member.replica);
                now.members.push(*member);
            }
            GroupStep::Swap { promote, demote } => {
                now.voters_outgoing.clone_from(&now.voters);
                now.voters.retain(|voter| !demote.contains(voter));
                now.voters.extend(promote);
                now.learners.retain(|learner| !promote.contains(learner));
                now.learners_next.clone_from(demote);
            }
            GroupStep::LeaveJoint => {
                now.voters_outgoing.clear();
                let demoted = std::mem::take(&mut now.learners_next);
                now.learners.extend(demoted);
            }
            GroupStep::Remove(replica) => now.learners.retain(|learner| learner != replica),
            GroupStep::HandOver(_) => {}
        }
        let members = std::mem::take(&mut now.members);
        now.members = members.into_iter().filter(|it| now.contains(it.replica)).collect();
        for ids in [&mut now.voters, &mut now.learners, &mut now.learners_next] {
            ids.sort_unstable();
        }
        now.members.sort_unstable();
        now.changed_at = self.last;
        now.revision = now.revision.max(revision);
        for replica in self.replicas.iter_mut().flatten() {
            replica.has_voted |= now.is_voter(replica.id);
        }
        true
    }

    /// Returns the leader's report on the group.
    #[must_use]
    pub fn observed(&self, lives: impl Fn(usize) -> bool) -> Option<Observed> {
        let leader = self.leader.as_ref()?;
        let now = &self.configuration;
        let others = now.members.iter().filter(|member| member.replica != leader.replica);
        let follower = |member: &Member| {
            let place = place_of(member.node);
            let replica = self.replicas[place].as_ref().filter(|it| it.id == member.replica);
            Follower {
                member: *member,
                matched: replica.map_or(LogIndex(0), |replica| replica.has),
                active: replica.is_some() && lives(place),
                copying: false,
                copy: Copy::default(),
            }
        };
        let learners = (0..NODES).filter(|place| lives(*place)).filter_map(|it| self.member_at(it));
        let installation = |it: &Replica| Installation {
            replica: it.id,
            generation: it.generation,
            applied: it.has,
        };
        let installations =
            learners.filter(|it| it.has_voted && !now.is_voter(it.id)).map(installation);
        Some(Observed {
            installations: installations.collect(),
            is_mismatch_known: false,
            leader: leader.replica,
            last: self.last,
            committed: self.last,
            voters: now.voters.clone(),
            outgoing: now.voters_outgoing.clone(),
            learners: now.learners.iter().chain(&now.learners_next).copied().collect(),
            changed_at: now.changed_at,
            followers: others.map(follower).collect(),
            verification: leader.verification.clone(),
            gone: leader.gone.iter().copied().filter(|id| !now.contains(*id)).collect(),
        })
    }

    /// Compares the replicas in these slots with the leader's, at the end of the log.
    pub fn compare(&mut self, places: &[usize], finds_differences: bool) {
        places.iter().for_each(|place| self.catch_up(*place));
        let compared = places.iter().filter_map(|place| self.replicas[*place].as_ref());
        let wrong = compared.clone().find(|it| it.is_wrong && finds_differences).map(|it| it.id);
        let wrong = wrong.and_then(|id| {
            let node = self.configuration.node_of(id)?;
            Some(Member { replica: id, node })
        });
        let index = self.last;
        let verification = match wrong {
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
    pub fn go_on_alone(&mut self, member: Member, revision: Revision) {
        let place = place_of(member.node);
        let Some(replica) = &mut self.replicas[place] else { return };
        replica.id = member.replica;
        self.last = replica.has;
        // The operator has been warned that writes may be lost.
        self.acknowledged =
            self.acknowledged.min(LogIndex(replica.has.get() / WRITE_ENTRIES * WRITE_ENTRIES));
        self.configuration = Configuration {
            changed_at: replica.has,
            revision,
            ..Configuration::of_voters(&[member])
        };
        self.elect(place);
    }
}

impl Hash for Group {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        let Configuration { voters, voters_outgoing, learners, learners_next, changed_at, .. } =
            &self.configuration;
        (voters, voters_outgoing, learners, learners_next, changed_at).hash(hasher);
        (self.last, self.acknowledged, &self.replicas).hash(hasher);
        let Some(leader) = &self.leader else { return };
        (leader.replica, &leader.gone).hash(hasher);
        match &leader.verification {
            Some(Verification::Agreed { index, generations, .. }) => {
                (index, generations).hash(hasher)
            }
            Some(Verification::Differs { index, member, .. }) => (index, member).hash(hasher),
            None => {}
        }
    }
}
