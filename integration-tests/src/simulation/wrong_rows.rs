//! Rows that are wrong but readable, as after a stale block or a fault in memory.
//!
//! A replica serves such rows until a comparison finds them. So the simulator tracks which data a fault
//! has touched, and exempts only that from the other invariants.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvcore::configuration::Member;
use kvcore::partition::{Record, RecordMap};
use kvcore::rebuild::Task;
use kvcore::{Generation, GroupId, LogIndex, SnapshotId};
use placement::{NodeId, PartitionId};

use super::event_log::log;
use super::world::World;

/// One generation of a replica.
pub(super) type DataId = (NodeId, GroupId, Generation);

/// What a fault does to a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Corruption {
    ChangeValue,
    /// A conditional write of the key then makes the versions of all later writes differ.
    Delete,
}

/// How one generation differs from the oracle.
#[derive(Clone, Debug)]
pub(super) struct Taint {
    /// The number of the fault. Copies inherit it.
    pub fault: u64,
    /// The keys whose records have been wrong.
    keys: BTreeSet<Bytes>,
    /// Whether the metadata or a system row has been wrong.
    pub has_diverged: bool,
    /// The index at which writes have overwritten all wrong rows.
    right_from: Option<LogIndex>,
}

/// The wrong data of a run.
#[derive(Debug, Default)]
pub(super) struct WrongRows {
    taints: BTreeMap<DataId, Taint>,
    /// The data of each snapshot.
    snapshots: BTreeMap<SnapshotId, (DataId, Option<Taint>)>,
    /// When a read last used a replica with a wrong record of each key.
    misread_at: BTreeMap<Bytes, u64>,
    /// The groups whose voters have all been wrong at once, which no comparison can repair.
    pub without_right_voter: BTreeSet<GroupId>,
}

impl WrongRows {
    pub fn source_of(&self, snapshot: SnapshotId) -> Option<DataId> {
        self.snapshots.get(&snapshot).map(|(source, _)| *source)
    }

    pub fn was_misread(&self, key: &[u8], since: u64) -> bool {
        self.misread_at.get(key).is_some_and(|at| *at >= since)
    }
}

impl World {
    /// Silently changes a key's record on a node. Returns false if it has none, or is already wrong.
    pub fn corrupt(
        &mut self,
        node: usize,
        partition: PartitionId,
        key: &Bytes,
        corruption: Corruption,
    ) -> bool {
        let group = GroupId::of_partition(partition);
        let Some((generation, rows)) = self.nodes[node].disk.visible().current(partition) else {
            return false;
        };
        let Some(row) = rows.records.get(key).filter(|_| !self.is_wrong(node, group)) else {
            return false;
        };

        self.counters.rows_corrupted += 1;
        let fault = self.counters.rows_corrupted;
        let record = Record::decode(row.clone()).expect("it was encoded when it was stored");
        let changed = Record { value: format!("wrong {fault}").into(), ..record };
        let row = (corruption == Corruption::ChangeValue).then(|| changed.encode());
        self.nodes[node].disk.replace_record((partition, generation), key, row);
        log(self.now, format_args!("n{node} group {group}: {corruption:?} of {key:?}"));

        let keys = BTreeSet::from([key.clone()]);
        let taint = Taint { fault, keys, has_diverged: false, right_from: None };
        self.wrong_rows.taints.insert((self.nodes[node].id, group, generation), taint);
        true
    }

    /// Corrupts one or two replicas of a partition whose replicas are all right.
    pub(super) fn corrupt_replicas(&mut self) {
        let keys: Vec<_> = self.keys.iter().filter(|key| !key.is_journal).cloned().collect();
        let key = keys[self.rng.index(keys.len())].clone();
        let group = GroupId::of_partition(key.partition);
        let Some((leader, summary)) = self.leader_of(group) else { return };
        if self.has_wrong_replica(group) {
            return;
        }

        let configuration = &summary.configuration;
        let members = configuration.members.iter().filter(|it| it.replica != summary.replica);
        let (voters, learners): (Vec<Member>, Vec<Member>) =
            members.partition(|it| configuration.is_voter(it.replica));
        let follower = self.rng.pick(&voters).and_then(|it| self.number_of(it.node));
        let old_owner = learners.iter().find(|it| self.oracle.has_voted(group, it.replica));
        let old_owner = old_owner.and_then(|it| self.number_of(it.node));
        let Some(follower) = follower else { return };

        // The model of transactions cannot follow a leader that issues other versions.
        let may_delete = !self.setup.profile.has_transactions();
        let corruption = match may_delete && self.rng.chance(600) {
            true => Corruption::Delete,
            false => Corruption::ChangeValue,
        };
        let corrupt = |world: &mut Self, node, corruption| {
            u64::from(world.corrupt(node, key.partition, &key.bytes, corruption))
        };

        if let Some(old_owner) = old_owner {
            self.counters.old_owners_corrupted += corrupt(self, old_owner, corruption);
            return;
        }
        match self.rng.index(5) {
            0 => self.counters.followers_corrupted += corrupt(self, follower, corruption),
            1 | 2 => self.counters.leaders_corrupted += corrupt(self, leader, corruption),
            3 => {
                corrupt(self, leader, corruption);
                corrupt(self, follower, Corruption::ChangeValue);
            }
            _ => {
                // The follower's repair copies the wrong row.
                corrupt(self, leader, corruption);
                self.damage(follower, key.partition);
            }
        }
    }

    /// Returns whether a client reads a key instead of writing it, so that its wrong record lasts.
    pub(super) fn spares_key(&mut self, key: usize) -> bool {
        if self.wrong_rows.taints.is_empty() {
            return false;
        }

        let key = &self.keys[key];
        let group = GroupId::of_partition(key.partition);
        let mut taints = (0..self.nodes.len()).filter_map(|node| self.taint(node, group));
        let is_wrong = taints.any(|taint| taint.keys.contains(&key.bytes));
        let is_disputed = self.oracle.state(group).disputed().contains(&key.bytes);
        is_wrong && !is_disputed && !self.rng.chance(30)
    }

    /// Returns a replica's current generation and applied index.
    pub(super) fn data_of(&self, node: usize, group: GroupId) -> Option<(DataId, LogIndex)> {
        let node = &self.nodes[node];
        let table = node.disk.visible().replicas.get(&group)?;
        Some(((node.id, group, table.record.generation), table.progress.applied.index))
    }

    /// Returns how a replica differs from the oracle, if it does.
    pub(super) fn taint(&self, node: usize, group: GroupId) -> Option<&Taint> {
        let (data, applied) = self.data_of(node, group)?;
        let taint = self.wrong_rows.taints.get(&data).filter(|_| applied > LogIndex(0))?;
        taint.right_from.is_none_or(|from| applied < from).then_some(taint)
    }

    #[must_use]
    pub fn is_wrong(&self, node: usize, group: GroupId) -> bool {
        self.taint(node, group).is_some()
    }

    #[must_use]
    pub fn has_wrong_replica(&self, group: GroupId) -> bool {
        (0..self.nodes.len()).any(|node| self.is_wrong(node, group))
    }

    /// Compares a replica that was wrong with the oracle. Returns whether it is still wrong.
    pub(super) fn update_taint(&mut self, node: usize, group: GroupId) -> bool {
        let Some((data, applied)) = self.data_of(node, group) else { return false };
        let Some(partition) = group.partition().filter(|_| self.is_wrong(node, group)) else {
            return false;
        };
        let Some((right_state, right)) = self.oracle.state_at(group, applied) else { return false };

        let tables = self.nodes[node].disk.visible();
        let state = tables.replicas[&group].progress.state;
        let (_, rows) = tables.current(partition).expect("the node has a replica");
        let taint = self.wrong_rows.taints.get_mut(&data).expect("the replica is wrong");
        if (&state, &rows) == (right_state, right) {
            taint.right_from = Some(applied);
            return false;
        }

        let keys = rows.records.keys().chain(right.records.keys());
        let wrong = keys.filter(|key| rows.records.get(*key) != right.records.get(*key));
        taint.keys.extend(wrong.cloned());
        taint.has_diverged |= state != *right_state || rows.system != right.system;

        if !self.has_right_voter(group) && self.wrong_rows.without_right_voter.insert(group) {
            self.counters.last_right_voters_lost += 1;
        }
        true
    }

    /// Returns the rows that a wrong replica should have, or `None` if it is right.
    pub(super) fn corrected_rows(&self, node: usize, partition: PartitionId) -> Option<RecordMap> {
        let group = GroupId::of_partition(partition);
        let (_, applied) = self.data_of(node, group).filter(|_| self.is_wrong(node, group))?;
        self.oracle.state_at(group, applied).map(|(_, rows)| rows.clone())
    }

    fn has_right_voter(&self, group: GroupId) -> bool {
        let Some(configuration) = self.oracle.configuration(group) else { return true };
        let nodes = configuration.voters.iter().filter_map(|voter| configuration.node_of(*voter));
        nodes.filter_map(|node| self.number_of(node)).any(|node| !self.is_wrong(node, group))
    }

    /// Returns whether a leader may have evaluated a write of a key differently from the oracle.
    pub(super) fn may_misjudge(&self, node: usize, group: GroupId, key: &[u8]) -> bool {
        let Some((data, applied)) = self.data_of(node, group) else { return false };
        self.wrong_rows.taints.get(&data).is_some_and(|taint| {
            taint.right_from.is_none_or(|from| applied <= from)
                && (taint.has_diverged || taint.keys.contains(key))
        })
    }

    /// Records that a read uses a generation.
    pub(super) fn note_rows_read(&mut self, node: usize, group: GroupId, generation: Generation) {
        let data = (self.nodes[node].id, group, generation);
        let is_current = self.data_of(node, group).is_some_and(|(current, _)| current == data);
        let Some(taint) = self.wrong_rows.taints.get(&data) else { return };
        if !is_current || self.is_wrong(node, group) {
            let keys: Vec<_> = taint.keys.iter().map(|key| (key.clone(), self.now)).collect();
            self.wrong_rows.misread_at.extend(keys);
        }
    }

    pub(super) fn note_snapshot_built(&mut self, node: usize, group: GroupId, id: SnapshotId) {
        if let Some((data, _)) = self.data_of(node, group) {
            let taint = self.taint(node, group).cloned();
            self.wrong_rows.snapshots.insert(id, (data, taint));
        }
    }

    /// Passes the taint of a snapshot on to the generation that receives it.
    pub(super) fn note_transfer(&mut self, target: DataId, snapshot: SnapshotId) {
        let taint = self.wrong_rows.snapshots.get(&snapshot).and_then(|(_, taint)| taint.clone());
        self.counters.wrong_snapshots += u64::from(taint.is_some());
        self.note_filled(target, taint);
    }

    /// Passes the taint of a source on to the generation of a rebuild.
    pub(super) fn note_rebuild(&mut self, node: usize, task: &Task) {
        let group = GroupId::of_partition(task.partition);
        let sources = task.basis.own.iter().chain(&task.basis.sources);
        let mut sources = sources.filter_map(|source| self.number_of(source.member.node));
        let taint = sources.find_map(|source| self.taint(source, group)).cloned();
        self.note_filled((self.nodes[node].id, group, task.generation), taint);
    }

    /// A generation's number can be used again after a power failure, or by a later replica.
    fn note_filled(&mut self, target: DataId, taint: Option<Taint>) {
        self.verdicts.forget(target);
        self.wrong_rows.taints.remove(&target);
        if let Some(taint) = taint {
            self.wrong_rows.taints.insert(target, Taint { right_from: None, ..taint });
        }
    }
}
