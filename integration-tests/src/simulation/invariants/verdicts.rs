//! I28: a replica that is known to be wrong never serves, and a comparison destroys no right data.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvcore::group::GroupSummary;
use kvcore::message::PeerMessage;
use kvcore::snapshot::SnapshotManifest;
use kvcore::{Effect, GroupId, LogIndex, Reply, SnapshotId, codec};
use placement::{NodeId, PartitionId};

use crate::simulation::node::ObservedReplica;
use crate::simulation::profile::SECONDS;
use crate::simulation::report::Violation;
use crate::simulation::world::World;
use crate::simulation::wrong_rows::DataId;

/// The time within which scrubs and the operator must repair all wrong replicas.
const REPAIR_TIMEOUT: u64 = 60 * SECONDS;

/// What the comparisons of a run have seen and decided.
#[derive(Debug, Default)]
pub(crate) struct Verdicts {
    /// The index of the verdict that each outvoted generation has applied.
    outvoted_at: BTreeMap<DataId, LogIndex>,
    /// The snapshots that were offered to a follower.
    offered: BTreeSet<SnapshotId>,
    compared: BTreeMap<(GroupId, LogIndex), BTreeMap<NodeId, ComparedData>>,
    /// The index of each replica's last digest. A leader concludes only that comparison.
    last_digest: BTreeMap<(NodeId, GroupId), LogIndex>,
}

/// The data behind a digest.
#[derive(Debug)]
struct ComparedData {
    /// The fault that has made it wrong.
    fault: Option<u64>,
    records: BTreeMap<Bytes, Bytes>,
}

impl Verdicts {
    pub fn forget(&mut self, data: DataId) {
        self.outvoted_at.remove(&data);
    }
}

impl World {
    /// Records whether a replica has applied a verdict against it since the last audit.
    pub(super) fn note_verdicts(
        &mut self,
        node: usize,
        summary: &GroupSummary,
        before: Option<ObservedReplica>,
    ) {
        let Some(before) = before.filter(|it| it.generation == summary.generation) else { return };
        let id = self.nodes[node].id;
        let verdict = self.oracle.verdict_against(summary.group, id, before.applied);
        if let Some(index) = verdict.filter(|index| *index <= summary.applied) {
            self.verdicts.outvoted_at.insert((id, summary.group, summary.generation), index);
            self.disrupt_repair(node);
        }
    }

    /// A power failure can lose the verdict's application, like that of any other entry.
    #[must_use]
    pub fn is_outvoted(&self, node: usize, group: GroupId) -> bool {
        self.data_of(node, group).is_some_and(|(data, applied)| {
            self.verdicts.outvoted_at.get(&data).is_some_and(|index| *index <= applied)
        })
    }

    pub(super) fn i28_an_outvoted_replica_is_closed(
        &self,
        node: usize,
        summary: &GroupSummary,
    ) -> Result<(), Violation> {
        if !self.is_outvoted(node, summary.group) || self.is_closed(node, summary) {
            return Ok(());
        }
        Err(Violation::new("I28", format!("n{node} is outvoted, and serves: {summary:?}")))
    }

    pub(crate) fn is_closed(&self, node: usize, summary: &GroupSummary) -> bool {
        let gate = self.nodes[node].process.as_ref().and_then(|it| it.gates.get(&summary.group));
        summary.is_damaged && gate.is_none_or(|gate| gate.applied() == LogIndex(0))
    }

    /// Checks a turn's effects against the verdicts of earlier turns, so it runs before the audit.
    pub(crate) fn i28_an_outvoted_replica_sends_no_data(
        &mut self,
        node: usize,
        effects: &[Effect<u64>],
    ) -> Result<(), Violation> {
        if !self.setup.profile.has_wrong_rows() {
            return Ok(());
        }

        let mut available: BTreeSet<SnapshotId> = BTreeSet::new();
        for effect in effects {
            if let Effect::Reply { to, reply: Reply::Written(_) | Reply::Readable, .. } = effect
                && let Some(pending) = self.pending_requests.get(to)
                && self.was_outvoted_before_turn(node, pending.group)
            {
                return Err(Violation::new("I28", format!("n{node} is outvoted: {effect:?}")));
            }
            if let Effect::Send { message: PeerMessage::Raft { group, message }, .. } = effect
                && message.has_snapshot()
                && *group != GroupId::CLUSTER
            {
                let manifest = codec::decode::<SnapshotManifest>(&message.get_snapshot().data);
                available.insert(manifest.expect("a leader has encoded it").id);
            }
        }

        self.verdicts.offered.extend(&available);
        let files = self.nodes[node].disk.snapshot_files.keys();
        available.extend(files.filter(|id| self.verdicts.offered.contains(id)));
        for id in available {
            let Some(source @ (_, group, _)) = self.wrong_rows.source_of(id) else { continue };
            let is_replaced = self.data_of(node, group).is_none_or(|(data, _)| data != source);
            let is_outvoted = match is_replaced {
                true => self.verdicts.outvoted_at.contains_key(&source),
                false => self.was_outvoted_before_turn(node, group),
            };
            if is_outvoted {
                let details = format!("n{node} offers {id:?} of outvoted data in group {group}");
                return Err(Violation::new("I28", details));
            }
        }
        Ok(())
    }

    fn was_outvoted_before_turn(&self, node: usize, group: GroupId) -> bool {
        let observed = self.nodes[node].process.as_ref().and_then(|it| it.observed.get(&group));
        let Some((observed, (data, _))) = observed.zip(self.data_of(node, group)) else {
            return false;
        };
        self.verdicts.outvoted_at.get(&data).is_some_and(|index| *index <= observed.applied)
    }

    /// Records the data of which a replica computes a digest.
    pub(crate) fn note_digest(&mut self, node: usize, group: GroupId, index: LogIndex) {
        let Some(partition) = group.partition().filter(|_| self.setup.profile.has_wrong_rows())
        else {
            return;
        };
        let Some((_, rows)) = self.nodes[node].disk.visible().current(partition) else { return };

        let id = self.nodes[node].id;
        let fault = self.taint(node, group).map(|taint| taint.fault);
        let data = ComparedData { fault, records: rows.records };
        self.verdicts.compared.entry((group, index)).or_default().insert(id, data);
        self.verdicts.last_digest.insert((id, group), index);
    }

    fn last_comparison(
        &self,
        leader: usize,
        group: GroupId,
    ) -> Option<&BTreeMap<NodeId, ComparedData>> {
        let index = self.verdicts.last_digest.get(&(self.nodes[leader].id, group))?;
        self.verdicts.compared.get(&(group, *index))
    }

    /// Returns whether a leader's last comparison has included a wrong replica.
    pub(crate) fn has_compared_wrong_rows(&self, leader: usize, group: GroupId) -> bool {
        let compared = self.last_comparison(leader, group);
        compared.is_some_and(|compared| compared.values().any(|data| data.fault.is_some()))
    }

    /// Checks a leader's conclusion from digests that differ.
    pub(crate) fn i28_a_verdict_is_safe(
        &self,
        leader: usize,
        group: GroupId,
    ) -> Result<(), Violation> {
        let compared = self.last_comparison(leader, group).expect("it has found a difference");
        let Some(summary) = self.summary(leader, group) else { return Ok(()) };
        let Some(difference) = &summary.difference else { return Ok(()) };

        let faults: BTreeSet<u64> = compared.values().filter_map(|data| data.fault).collect();
        let is_right = |node: &&NodeId| compared.get(node).is_none_or(|data| data.fault.is_none());
        if let Some(right) = difference.outvoted.iter().find(is_right)
            && faults.len() == 1
        {
            let details = format!("{right} is right, and one fault outvotes it: {summary:?}");
            return Err(Violation::new("I28", details));
        }
        if !difference.outvoted.is_empty() || summary.is_damaged {
            return Ok(());
        }

        let configuration = &summary.configuration;
        let voters = configuration.voters.iter().filter_map(|voter| configuration.node_of(*voter));
        let voters = voters.filter(|node| difference.matching.iter().any(|it| it.contains(node)));
        let own = &compared[&self.nodes[leader].id].records;
        let process = self.nodes[leader].process.as_ref().expect("it has a summary");
        let disputed = process.gates[&group].disputed();
        for other in voters.filter_map(|node| compared.get(&node)) {
            let keys = own.keys().chain(other.records.keys());
            let mut differing = keys.filter(|key| own.get(*key) != other.records.get(*key));
            if let Some(key) = differing.find(|key| !disputed.contains(key)) {
                let details = format!("{key:?} differs, and is not disputed: {summary:?}");
                return Err(Violation::new("I28", details));
            }
        }
        Ok(())
    }

    /// Checks a successful read that was invoked at `invoked`.
    pub(crate) fn i28_a_disputed_key_is_not_read(
        &self,
        group: GroupId,
        key: &Bytes,
        invoked: u64,
    ) -> Result<(), Violation> {
        match self.oracle.disputed_since(group, key) {
            Some(since) if since < invoked => {
                Err(Violation::new("I28", format!("{key:?} is disputed, and was read")))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Waits until the replicas of each partition are equal, and right unless no voter was left right.
    pub(crate) fn i28_wrong_replicas_are_repaired(&mut self) -> Result<(), Violation> {
        if !self.setup.profile.has_wrong_rows() {
            return Ok(());
        }

        let partitions: Vec<_> = self.initial_state.ring.partition_bits().partitions().collect();
        self.run_until("the repair of all wrong replicas", REPAIR_TIMEOUT, |world| {
            partitions.iter().all(|partition| world.is_repaired(*partition))
        })?;
        self.are_scrubs_over = true;
        Ok(())
    }

    fn is_repaired(&self, partition: PartitionId) -> bool {
        let group = GroupId::of_partition(partition);
        if self.oracle.state(group).dispute.is_some() {
            return false;
        }
        if !self.wrong_rows.without_right_voter.contains(&group) {
            return !self.has_wrong_replica(group);
        }

        let tables = self.nodes.iter().map(|node| node.disk.visible());
        let digests: Vec<_> = tables.filter_map(|it| it.digest(partition)).collect();
        digests.windows(2).all(|pair| pair[0] == pair[1])
    }
}
