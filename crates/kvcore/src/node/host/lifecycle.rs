//! Creating and removing replicas.

use std::sync::Arc;

use super::Host;
use crate::cluster::{ClusterState, Recovery};
use crate::configuration::Configuration;
use crate::event::Effect;
use crate::group::{BOOTSTRAP_POSITION, BootContext, MachineKind, Replica, ReplicaInit, Turn};
use crate::ids::{Generation, GroupId, ReplicaId};
use crate::read_gate::ReadGate;
use crate::storage::{BootReplica, Progress, WriteOp};

impl<R> Host<R> {
    /// Creates this node's replicas from the bootstrap view. Called once. The replicas are durable
    /// before they send any message, because their messages wait for this turn's sync.
    ///
    /// A node that finds the view on disk must also find all of these replicas. The first shard
    /// shares the control's batch, so it also writes the records of the other shards' replicas.
    pub fn bootstrap_replicas(&mut self, view: &Arc<ClusterState>, turn: &mut Turn<'_, R>) {
        let scope = self.scope;
        let is_written =
            |group| scope.has(group) || (scope.shard == Some(0) && group != GroupId::CLUSTER);
        for group in view.groups().filter(|group| is_written(*group)).collect::<Vec<_>>() {
            let members = view.members(group);
            let Some(rank) = members.iter().position(|member| member.node == self.node) else {
                continue;
            };
            let replica = members[rank].replica;
            let configuration = Configuration::of_voters(members);
            let init = match view.settings.starts_filling && group != GroupId::CLUSTER {
                true => ReplicaInit::Filling(configuration),
                false => ReplicaInit::Bootstrap(BOOTSTRAP_POSITION, configuration),
            };
            if group == GroupId::CLUSTER {
                turn.write(WriteOp::Cluster { state: Arc::clone(view) });
            }
            let rank = u8::try_from(rank).expect("a group has a handful of members");
            if scope.has(group) {
                self.create_replica(group, replica, rank, init, turn);
            } else {
                let (record, progress) = init.records(replica, rank, Generation(1));
                turn.write(WriteOp::Replica { group, record });
                turn.write(WriteOp::Progress { group, progress });
            }
        }
    }

    pub fn create_replica(
        &mut self,
        group: GroupId,
        id: ReplicaId,
        rank: u8,
        init: ReplicaInit,
        turn: &mut Turn<'_, R>,
    ) {
        if self.replicas.get(group).is_some() || self.tombstones.contains(&(group, id)) {
            return;
        }
        let is_initial = !matches!(init, ReplicaInit::Uninitialized);
        let used = self.generations.get(&group).map_or(0, |used| used.get());
        let generation = Generation(used + 1);
        let (record, progress) = init.records(id, rank, generation);
        turn.write(WriteOp::Replica { group, record: record.clone() });
        turn.write(WriteOp::Progress { group, progress });
        turn.sync_needed = true;
        let machine = match (group == GroupId::CLUSTER, is_initial) {
            (true, true) => MachineKind::Cluster(self.view.clone()),
            (true, false) => MachineKind::Cluster(None),
            (false, _) => MachineKind::partition(),
        };
        let boot =
            BootReplica { group, record, progress, tail: Vec::new(), generation_max: generation };
        self.start_replica(boot, machine, turn);
    }

    /// Starts a replica whose records are written in this turn. Its messages are held until those
    /// records are durable.
    pub fn start_replica(
        &mut self,
        boot: BootReplica,
        machine: MachineKind,
        turn: &mut Turn<'_, R>,
    ) {
        let gate = ReadGate::new(turn.faults.no_lease_check());
        let boot_context =
            BootContext { now: turn.now, settings: turn.settings, logger: &self.logger };
        let mut replica = Replica::boot(boot, machine, gate, &boot_context);
        replica.hold_until(turn.sync);
        self.add(replica, turn.effects);
    }

    pub fn add(&mut self, replica: Replica<R>, effects: &mut Vec<Effect<R>>) {
        let group = replica.raft.group;
        assert!(self.is_for(group), "two shards never have a replica of one group");
        effects.push(Effect::ReplicaCreated { group, gate: replica.raft.gate() });
        self.replicas.insert(replica);
        self.dirty.insert(group);
    }

    /// Tombstones a removed replica, even if the replica has not applied its removal or never
    /// existed on this node. Returns `false` if the replica is set aside, because only an operator
    /// may discard such a replica.
    pub fn tombstone_replica(
        &mut self,
        group: GroupId,
        replica: ReplicaId,
        turn: &mut Turn<'_, R>,
    ) -> bool {
        match self.replicas.get(group) {
            Some(local)
                if local.raft.id == replica
                    && local.raft.is_set_aside()
                    && !self.is_discarded(local) =>
            {
                return false;
            }
            Some(local) if local.raft.id == replica => self.remove_replica(group, turn),
            // The replica's successor exists here, which prevents any other replica of the group
            // from being created.
            Some(_) => {}
            None => {
                if self.tombstones.insert((group, replica)) {
                    turn.write(WriteOp::Tombstone { group, replica });
                }
            }
        }
        true
    }

    pub fn is_tombstoned(&self, group: GroupId, replica: ReplicaId) -> bool {
        self.tombstones.contains(&(group, replica))
    }

    /// Whether a recovery has replaced a replica. Group 0 holds no keys, so its replicas always
    /// count as replaced.
    pub fn is_superseded(&self, replica: &Replica<R>) -> bool {
        let Some(partition) = replica.raft.group.partition() else { return true };
        self.recoveries().any(|it| it.supersedes(partition, replica.raft.id))
    }

    /// Whether a replica may be deleted regardless of its contents, because the operator discarded
    /// it for a recovery in the view. Any other replica may belong to another history even if it
    /// seems merely behind, so its log must be compared first.
    pub fn is_discarded(&self, replica: &Replica<R>) -> bool {
        let Some(partition) = replica.raft.group.partition() else { return true };
        self.recoveries().any(|recovery| match recovery.origin {
            Some(_) => self.decisions.may_discard(recovery, partition, replica.raft.id),
            // The recovery was recorded before logs could be compared.
            None => recovery.supersedes(partition, replica.raft.id),
        })
    }

    fn recoveries(&self) -> impl Iterator<Item = &Recovery> {
        self.view.iter().flat_map(|view| &view.recoveries)
    }

    /// Removes a replica permanently: writes its tombstone, and deletes its data once the tombstone
    /// is durable.
    pub fn remove_replica(&mut self, group: GroupId, turn: &mut Turn<'_, R>) {
        let Some(mut replica) = self.take_replica(group) else { return };
        self.desired.replica_removed();
        replica.abandon(turn);
        self.tombstones.insert((group, replica.raft.id));
        self.generations.insert(group, replica.incoming.generation_max());
        turn.write(WriteOp::Tombstone { group, replica: replica.raft.id });
        if let Some(partition) = group.partition() {
            let generation = replica.raft.log().record.generation;
            turn.after_sync.push(Effect::SweepGeneration { partition, generation });
        }
        turn.effects.push(Effect::ReplicaRemoved { group });
    }

    /// Deletes the log and data of a replica that was set aside. The replica then needs a snapshot,
    /// and cannot vote until it has installed one.
    pub fn wipe_replica(&mut self, group: GroupId, turn: &mut Turn<'_, R>) {
        let Some(old) = self.take_replica(group) else { return };
        let log = old.raft.log();
        let generation = Generation(old.incoming.generation_max().get() + 1);
        let (record, empty) =
            ReplicaInit::Uninitialized.records(old.raft.id, log.record.rank, generation);
        let progress = Progress { term: log.progress.term, vote: log.progress.vote, ..empty };
        turn.write(WriteOp::DropEntries {
            group,
            from: log.record.truncated.index,
            to: log.last().next(),
        });
        turn.write(WriteOp::Replica { group, record: record.clone() });
        turn.write(WriteOp::Progress { group, progress });
        turn.sync_needed = true;
        let machine = match group.partition() {
            Some(partition) => {
                let generation = log.record.generation;
                turn.after_sync.push(Effect::SweepGeneration { partition, generation });
                MachineKind::partition()
            }
            None => MachineKind::Cluster(None),
        };
        let boot =
            BootReplica { group, record, progress, tail: Vec::new(), generation_max: generation };
        self.start_replica(boot, machine, turn);
    }
}
