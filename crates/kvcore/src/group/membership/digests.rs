//! The digests of one comparison, and its result.

use std::collections::BTreeMap;
use std::time::Duration;

use migration::{ComparisonRoles, Verification};
use placement::NodeId;

use super::own_digest::OwnDigest;
use crate::configuration::Member;
use crate::group::raft_group::RaftGroup;
use crate::ids::{LogIndex, ReplicaId, Term};
use crate::level::Level;
use crate::message::DigestOrigin;
use crate::partition::{Digest, PartitionDigest};
use crate::time::Time;

/// The range that is reported if a replica's data is unreadable.
const UNREADABLE_RANGE: &str = "all of its data: it cannot be read";

/// When a scrub has started, in Unix milliseconds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ScrubStart {
    pub at_ms: u64,
    /// The time of the last scrub command by then.
    pub requested_ms: u64,
}

#[derive(Debug)]
pub(super) struct PendingComparison {
    pub term: Term,
    pub index: LogIndex,
    pub since: Time,
    /// How long the last digest took to arrive.
    pub slowest: Option<Duration>,
    pub roles: ComparisonRoles,
    /// `None` for a comparison that a move waits for.
    pub scrub: Option<ScrubStart>,
    pub replicas: Vec<Member>,
    pub digests: BTreeMap<ReplicaId, Option<PartitionDigest>>,
    pub origins: BTreeMap<ReplicaId, DigestOrigin>,
}

impl PendingComparison {
    pub fn is_scrub(&self) -> bool {
        self.scrub.is_some()
    }

    /// Continues the comparison that the leader's own digest belongs to.
    pub fn resume(&mut self, leader: ReplicaId, own: &OwnDigest, level: Level) {
        self.index = own.index;
        self.since = own.since;
        let Some((digest, duration)) = &own.result else { return };

        self.slowest = Some(*duration);
        self.digests.insert(leader, Some(digest.clone()));
        self.origins.insert(leader, own.origin(level));
    }

    /// Returns the replicas whose digests have not arrived, with the departing ones last.
    pub fn missing(&self, leader: ReplicaId) -> Vec<ReplicaId> {
        let all = self.replicas.iter().map(|it| it.replica).chain([leader]);
        let mut missing: Vec<_> = all.filter(|it| !self.digests.contains_key(it)).collect();
        missing.sort_by_key(|it| self.roles.is_departing(*it));
        missing
    }

    /// Returns the nodes of the followers whose digests have not arrived.
    pub fn missing_nodes(&self) -> Vec<NodeId> {
        let missing = self.replicas.iter().filter(|it| !self.digests.contains_key(&it.replica));
        missing.map(|member| member.node).collect()
    }

    /// Takes a follower out of the comparison, if the others suffice. Returns whether they do.
    pub fn omit(&mut self, omitted: ReplicaId, leader: ReplicaId) -> bool {
        let all = self.replicas.iter().map(|it| it.replica).chain([leader]);
        let others: Vec<ReplicaId> = all.filter(|it| *it != omitted).collect();
        let may_omit = self.roles.may_omit(&[omitted], &others);
        if may_omit {
            self.replicas.retain(|it| it.replica != omitted);
        }
        may_omit
    }

    /// Returns whether the comparison could end without the missing digests.
    pub fn is_sufficient(&self, leader: ReplicaId) -> bool {
        let arrived: Vec<_> = self.digests.keys().copied().collect();
        arrived.contains(&leader) && self.roles.may_omit(&self.missing(leader), &arrived)
    }

    /// Returns whether the missing digests have taken `factor` times as long as the others.
    pub fn is_late(&self, factor: u32, at_least: Duration, now: Time) -> bool {
        self.slowest
            .is_some_and(|it| now.since(self.since) >= at_least.max(it.saturating_mul(factor)))
    }
}

pub(super) fn compare(raft: &RaftGroup, pending: &PendingComparison) -> Verification {
    let index = pending.index;
    let local_node = raft.configuration().node_of(raft.id);
    let unreadable = |member: Member| Verification::Differs {
        index,
        member,
        range: UNREADABLE_RANGE.to_owned(),
    };
    let Some(Some(own)) = pending.digests.get(&raft.id) else {
        let node = local_node.expect("a leader is part of its configuration");
        return unreadable(Member { replica: raft.id, node });
    };
    for member in &pending.replicas {
        let Some(Some(digest)) = pending.digests.get(&member.replica) else {
            return unreadable(*member);
        };
        if let Some(range) = own.first_difference(digest) {
            return Verification::Differs { index, member: *member, range: range.to_string() };
        }
    }
    let participants = pending.replicas.iter().map(|member| member.replica);
    let replicas = participants.chain([raft.id]).collect();
    let origins = pending.origins.iter();
    let generations = origins.filter_map(|(id, it)| Some((*id, it.generation?.get()))).collect();
    Verification::Agreed { index, digest: own.whole.0, replicas, generations }
}

/// Groups the nodes by equal digest. A replica with unreadable data matches no other replica.
pub(super) fn matching(raft: &RaftGroup, pending: &PendingComparison) -> Vec<Vec<NodeId>> {
    let mut matching: Vec<(Option<Digest>, Vec<NodeId>)> = Vec::new();
    let others = pending.replicas.iter().map(|member| member.replica);
    for replica in [raft.id].into_iter().chain(others) {
        let Some(node) = raft.configuration().node_of(replica) else { continue };
        let digest = pending.digests.get(&replica).and_then(Option::as_ref).map(|it| it.whole);
        match matching.iter_mut().find(|(other, _)| digest.is_some() && *other == digest) {
            Some((_, nodes)) => nodes.push(node),
            None => matching.push((digest, vec![node])),
        }
    }
    matching.into_iter().map(|(_, nodes)| nodes).collect()
}
