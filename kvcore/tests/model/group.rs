//! The partition's Raft group, as far as moves depend on it. That Raft itself is right is taken for granted: there is one
//! log, of which each replica holds a beginning; an entry is committed by a majority, and whoever is elected is at least
//! as far as a majority.

use std::collections::BTreeSet;
use std::hash::{Hash, Hasher};

use kvcore::Revision;
use kvcore::configuration::{Configuration, Member};
use migration::{
    Copy, Follower, GroupStep, Installation, LogIndex, Observed, ReplicaId, Verification,
};

use super::known::{NODES, place_of};

/// Log entries of one write of the model: who lacks one is close enough to take over, who lacks two is not.
pub const WRITE_ENTRIES: u64 = migration::LAG_MAX * 3 / 4;

/// A replica as its node's disk has it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Replica {
    /// Its id.
    pub id: ReplicaId,
    /// The last entry of the log that it has.
    pub has: LogIndex,
    /// Its copy differs from what it was made of.
    pub is_wrong: bool,
    /// It votes, or did.
    pub has_voted: bool,
    /// How often its data was replaced.
    pub generation: u64,
}

/// What the leader keeps in memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leader {
    /// Which replica leads.
    pub replica: ReplicaId,
    /// The last comparison.
    pub verification: Option<Verification>,
    /// Replicas whose nodes have said that their data is destroyed.
    pub gone: BTreeSet<ReplicaId>,
}

/// The group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// The committed configuration.
    pub configuration: Configuration,
    /// The last committed entry.
    pub last: LogIndex,
    /// The last write that a client was told of.
    pub acknowledged: LogIndex,
    /// What is on the nodes' disks.
    pub replicas: [Option<Replica>; NODES],
    /// Who leads, if somebody does.
    pub leader: Option<Leader>,
}

impl Group {
    /// The group of these owners, before anything was written.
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

    /// The replica that takes part in the group from this place.
    #[must_use]
    pub fn member_at(&self, place: usize) -> Option<&Replica> {
        let here = self.replicas[place].as_ref();
        here.filter(|replica| self.configuration.contains(replica.id))
    }

    /// Where the leader is.
    #[must_use]
    pub fn leader_place(&self) -> Option<usize> {
        let leader = self.leader.as_ref()?;
        self.configuration.node_of(leader.replica).map(place_of)
    }

    /// Whether the replicas in some places are a majority of voters, of both halves while the configuration is joint.
    pub fn is_majority(&self, has: impl Fn(usize, &Replica) -> bool) -> bool {
        self.configuration.has_majority(|node| {
            let place = place_of(node);
            self.member_at(place).is_some_and(|replica| has(place, replica))
        })
    }

    /// Whether the leader may propose: it votes.
    #[must_use]
    pub fn is_served(&self) -> bool {
        self.leader.as_ref().is_some_and(|it| self.configuration.is_voter(it.replica))
    }

    /// Commits a write that reaches these places.
    pub fn write(&mut self, places: &[usize]) {
        self.last = LogIndex((self.last.get() / WRITE_ENTRIES + 1) * WRITE_ENTRIES);
        self.acknowledged = self.last;
        for place in places {
            self.catch_up(*place);
        }
    }

    /// Brings the replica in a place to the end of the log.
    pub fn catch_up(&mut self, place: usize) {
        if let Some(replica) = &mut self.replicas[place] {
            replica.has = self.last;
        }
    }

    /// Elects the replica in a place. What it lacks of the log is lost.
    pub fn elect(&mut self, place: usize) {
        let Some(replica) = self.member_at(place) else { return };
        let (id, has) = (replica.id, replica.has);
        self.last = has;
        for other in self.replicas.iter_mut().flatten() {
            other.has = other.has.min(has);
        }
        self.leader = Some(Leader { replica: id, verification: None, gone: BTreeSet::new() });
    }

    /// Commits a change of the configuration, made under a view of this revision, if there is a majority for it. Whoever
    /// lives and has the log so far has the change as well.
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
                // It is told to campaign once it has the whole log.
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

    /// The group as its leader sees it.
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

    /// Compares the replicas in some places with the leader's, at the end of the log.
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

    /// The group goes on from the replica in a place, which has another id from now on.
    pub fn go_on_alone(&mut self, member: Member, revision: Revision) {
        let place = place_of(member.node);
        let Some(replica) = &mut self.replicas[place] else { return };
        replica.id = member.replica;
        self.last = replica.has;
        // An operator has been told what may be missing.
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
