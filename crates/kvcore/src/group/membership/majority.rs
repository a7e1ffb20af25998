//! Decides which replicas of a comparison are wrong.
//!
//! Rebuilding an outvoted replica could destroy the only right data. So every voter must have responded,
//! and only independent replicas form a majority: a copy repeats the faults of its source, which may be
//! unknown or gone.

use placement::NodeId;

use super::digests::PendingComparison;
use crate::configuration::Member;
use crate::group::raft_group::RaftGroup;
use crate::ids::ReplicaId;
use crate::level::Level;
use crate::message::DigestOrigin;
use crate::partition::{PartitionDigest, RangeSet};

/// What the digests of a comparison show.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Judgement {
    /// Whether every voter has responded, including the outgoing ones.
    pub is_complete: bool,
    /// The replicas that are known to be right.
    pub right: Vec<ReplicaId>,
    /// The replicas that a majority contradicts, or that are unreadable.
    pub wrong: Vec<NodeId>,
    /// The wrong replicas that must be rebuilt. A plan removes a new learner that differs.
    pub outvoted: Vec<NodeId>,
    /// Where the replicas differ, unless they are only new learners.
    pub differing: RangeSet,
}

/// One replica's part in a comparison.
#[derive(Clone, Copy)]
struct Ballot<'a> {
    member: Member,
    digest: &'a PartitionDigest,
    origin: DigestOrigin,
    role: Role,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// Only such a replica leads, and sends snapshots.
    Voter,
    OutgoingVoter,
    /// A learner that a move will remove.
    OldOwner,
    Learner,
}

impl Ballot<'_> {
    /// Returns whether the replica has a say: it is a voter, an old owner or a verified learner.
    fn counts(&self) -> bool {
        self.role != Role::Learner || self.origin.is_independent
    }

    fn differences(&self, other: &Self) -> RangeSet {
        let differing = RangeSet::between(self.digest, other.digest);
        // Replicas with different counters give every later write different versions.
        match !differing.is_empty() && self.origin.version != other.origin.version {
            true => RangeSet::all(self.digest.bits),
            false => differing,
        }
    }
}

pub(super) fn judge(raft: &RaftGroup, pending: &PendingComparison, level: Level) -> Judgement {
    let configuration = raft.configuration();
    let mut ballots = Vec::new();
    for member in configuration.members.iter().copied() {
        let Some(digest) = pending.digests.get(&member.replica) else { continue };
        let Some(digest) = digest else {
            return Judgement { wrong: vec![member.node], ..Judgement::default() };
        };

        let mut origin = pending.origins.get(&member.replica).copied().unwrap_or_default();
        if level < Level::VERDICTS {
            // This only lets the alarm name a node.
            origin.is_independent = origin.copied_from.is_none();
        }
        let role = match configuration.is_voter(member.replica) {
            true if configuration.is_staying_voter(member.replica) => Role::Voter,
            true => Role::OutgoingVoter,
            false if pending.roles.is_departing(member.replica) => Role::OldOwner,
            false => Role::Learner,
        };
        ballots.push(Ballot { member, digest, origin, role });
    }

    let mut voters = configuration.voters.iter().chain(&configuration.voters_outgoing);
    let is_complete = voters.all(|voter| pending.digests.contains_key(voter));
    let mut judgement = count(&ballots, is_complete);

    // Copies agree with their source even if it is wrong. Once verified, they could outvote an absent old
    // owner that has the right data.
    let independent = ballots.iter().filter(|ballot| ballot.origin.is_independent).count();
    if independent < 2 && ballots.len() < configuration.members.len() {
        judgement.right.clear();
    }
    judgement
}

fn count(ballots: &[Ballot<'_>], is_complete: bool) -> Judgement {
    let counted: Vec<_> = ballots.iter().filter(|ballot| ballot.counts()).collect();
    let Some(first) = counted.first() else { return Judgement::default() };
    let differences = counted.iter().map(|ballot| ballot.differences(first));
    let differing = differences.fold(RangeSet::default(), RangeSet::union);
    let mut judgement = Judgement { is_complete, differing, ..Judgement::default() };

    let has_majority = |candidate: &&&Ballot<'_>| {
        let (equal, others): (Vec<&Ballot<'_>>, Vec<_>) =
            counted.iter().copied().partition(|it| it.digest.whole == candidate.digest.whole);
        let independent = equal.iter().filter(|it| it.origin.is_independent).count();
        candidate.role == Role::Voter && independent > others.len().max(1)
    };
    let is_unanimous = ballots.iter().all(|ballot| ballot.digest.whole == first.digest.whole);
    let winner = match is_unanimous {
        true => Some(first),
        false => counted.iter().find(has_majority),
    };
    let Some(winner) = winner.filter(|_| is_complete || differing.is_empty()) else {
        return judgement;
    };

    for ballot in ballots {
        if ballot.digest.whole != winner.digest.whole {
            judgement.wrong.push(ballot.member.node);
            judgement.outvoted.extend(ballot.counts().then_some(ballot.member.node));
        } else if is_complete {
            judgement.right.push(ballot.member.replica);
        }
    }
    judgement
}

#[cfg(test)]
mod tests {
    use placement::{PartitionBits, PartitionId};

    use super::*;
    use crate::ids::Version;
    use crate::partition::{PartitionDigestBuilder, PartitionState};

    fn digest(value: u8, version: u64) -> PartitionDigest {
        let bits = PartitionBits::new(0).expect("one partition is allowed");
        let mut digest = PartitionDigestBuilder::new(PartitionId::new(0), bits);
        digest.add(b"key", &[value]);
        digest.finish(&PartitionState { version: Version(version), ..PartitionState::default() })
    }

    /// Each word is a replica's value, then `c` for a copy, `l` for a learner, `o` for an outgoing
    /// voter, `d` for an old owner and `v` for another version counter. The replicas are numbered from 1.
    fn judged(replicas: &str, is_complete: bool) -> Judgement {
        let words: Vec<_> = replicas.split(' ').collect();
        let version = |word: &str| u64::from(word.contains('v'));
        let digests: Vec<_> =
            words.iter().map(|it| digest(it.as_bytes()[0], version(it))).collect();

        let mut ballots = Vec::new();
        for (number, (word, digest)) in (1_u64..).zip(words.iter().zip(&digests)) {
            let member = Member { replica: ReplicaId(number), node: node(number) };
            let origin = DigestOrigin {
                is_independent: !word.contains('c'),
                version: Version(version(word)),
                ..DigestOrigin::default()
            };
            let role = match (word.contains('l'), word.contains('o')) {
                _ if word.contains('d') => Role::OldOwner,
                (true, _) => Role::Learner,
                (false, true) => Role::OutgoingVoter,
                (false, false) => Role::Voter,
            };
            ballots.push(Ballot { member, digest, origin, role });
        }
        count(&ballots, is_complete)
    }

    fn node(number: u64) -> NodeId {
        NodeId::from_u128(number.into())
    }

    #[test]
    fn only_a_majority_of_independent_replicas_outvotes_another() {
        for (replicas, outvoted) in [
            ("B A A", &[1][..]),
            ("A A Bc", &[3]),
            ("A A Ac B", &[4]),
            ("A A A B C", &[4, 5]),
            ("A A A Bl", &[4]),
            ("A A A Bcd", &[4]),
            ("B A A Bcl", &[1]),
            ("A Ac B", &[]),
            ("Ac Ac B", &[]),
            ("A B", &[]),
            ("A B C", &[]),
            ("A A B B", &[]),
            ("A A Ac B C", &[]),
            ("A A B Bl", &[]),
            ("B Al Al", &[]),
            ("B Ao Ao", &[]),
        ] {
            let judgement = judged(replicas, true);
            assert_eq!(judgement.outvoted, Vec::from_iter(outvoted.iter().copied().map(node)));
            assert_eq!(judgement.right.is_empty(), outvoted.is_empty(), "{replicas}");
            assert!(judgement.differing.contains(b"key"), "{replicas}");
        }
    }

    #[test]
    fn nobody_is_outvoted_or_verified_while_a_voter_is_silent() {
        for replicas in ["A A A B", "A A"] {
            let judgement = judged(replicas, false);
            assert!(judgement.outvoted.is_empty() && judgement.right.is_empty(), "{replicas}");
        }
    }

    #[test]
    fn a_new_learner_that_differs_is_named_but_disputes_no_key() {
        let judgement = judged("A A A Bcl", true);
        assert_eq!(judgement.wrong, [node(4)]);
        assert!(judgement.outvoted.is_empty() && judgement.differing.is_empty());
        assert!(judged("A Bcl", true).differing.is_empty());
    }

    #[test]
    fn equal_copies_become_independent() {
        assert_eq!(judged("A Ac Ac", true).right, [1, 2, 3].map(ReplicaId));
    }

    #[test]
    fn different_metadata_disputes_every_key() {
        let disputed = |replicas| {
            let differing = judged(replicas, true).differing;
            (0..=u8::MAX).filter(|key| differing.contains(&[*key])).count()
        };
        assert!(disputed("A B") < 16);
        assert_eq!([disputed("A Av"), disputed("A Bv")], [256, 256]);
    }
}
