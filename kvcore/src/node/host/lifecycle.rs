//! Replicas begin and end.

use std::sync::Arc;

use super::Host;
use crate::cluster::{ClusterState, Recovery};
use crate::configuration::Configuration;
use crate::event::Effect;
use crate::group::{BIRTH, Birth, Machine, Origin, Replica, Turn};
use crate::ids::{Generation, GroupId, ReplicaId};
use crate::read_gate::ReadGate;
use crate::storage::{BootReplica, Progress, WriteOp};

impl<R> Host<R> {
    /// Creates this node's replicas of a founding view, once: they are durable before their first
    /// message, since every message of theirs waits for a sync of this turn.
    ///
    /// A node that has the view on disk must find all of them there. So the first shard, which writes in the control's
    /// batch, also writes those of the other shards.
    pub fn found_replicas(&mut self, view: &Arc<ClusterState>, turn: &mut Turn<'_, R>) {
        let scope = self.scope;
        let is_written =
            |group| scope.has(group) || (scope.shard == Some(0) && group != GroupId::CLUSTER);
        for group in view.groups().filter(|group| is_written(*group)).collect::<Vec<_>>() {
            let members = view.members(group);
            let Some(rank) = members.iter().position(|member| member.node == self.node) else {
                continue;
            };
            let replica = members[rank].replica;
            let birth = Birth::Founder(BIRTH, Configuration::of_voters(members));
            if group == GroupId::CLUSTER {
                turn.write(WriteOp::Cluster { state: Arc::clone(view) });
            }
            let rank = u8::try_from(rank).expect("a group has a handful of members");
            if scope.has(group) {
                self.create_replica(group, replica, rank, birth, turn);
            } else {
                let (record, progress) = birth.records(replica, rank, Generation(1));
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
        birth: Birth,
        turn: &mut Turn<'_, R>,
    ) {
        if self.replicas.get(group).is_some() || self.tombstones.contains(&(group, id)) {
            return;
        }
        let founder = !matches!(birth, Birth::Later);
        let used = self.generations.get(&group).map_or(0, |used| used.get());
        let generation = Generation(used + 1);
        let (record, progress) = birth.records(id, rank, generation);
        turn.write(WriteOp::Replica { group, record: record.clone() });
        turn.write(WriteOp::Progress { group, progress });
        turn.sync_needed = true;
        let machine = match (group == GroupId::CLUSTER, founder) {
            (true, true) => Machine::Cluster(self.view.clone()),
            (true, false) => Machine::Cluster(None),
            (false, _) => Machine::partition(),
        };
        let boot =
            BootReplica { group, record, progress, tail: Vec::new(), generation_max: generation };
        self.begin(boot, machine, turn);
    }

    /// Puts a replica to work whose records are written in this turn; its messages wait until they are durable.
    pub fn begin(&mut self, boot: BootReplica, machine: Machine, turn: &mut Turn<'_, R>) {
        let gate = ReadGate::new(turn.faults.no_lease_check());
        let origin = Origin { now: turn.now, settings: turn.settings, logger: &self.logger };
        let mut replica = Replica::boot(boot, machine, gate, &origin);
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

    /// A replica was removed, whether or not it knows, and whether or not it was ever here. Returns `false` if it was
    /// set aside: only an operator gives that up.
    pub fn bar_replica(
        &mut self,
        group: GroupId,
        replica: ReplicaId,
        turn: &mut Turn<'_, R>,
    ) -> bool {
        match self.replicas.get(group) {
            Some(here)
                if here.raft.id == replica
                    && here.raft.is_set_aside()
                    && !self.is_given_up(here) =>
            {
                return false;
            }
            Some(here) if here.raft.id == replica => self.end_replica(group, turn),
            // Its successor is here, and no other replica can be created beside that one.
            Some(_) => {}
            None => {
                if self.tombstones.insert((group, replica)) {
                    turn.write(WriteOp::Tombstone { group, replica });
                }
            }
        }
        true
    }

    /// Whether a recovery has replaced a replica. Group 0 holds no keys, so its replicas always count as replaced.
    pub fn is_superseded(&self, replica: &Replica<R>) -> bool {
        let Some(partition) = replica.raft.group.partition() else { return true };
        self.recoveries().any(|it| it.supersedes(partition, replica.raft.id))
    }

    /// Whether a replica may be deleted whatever it holds: the operator gave it up for a recovery that the view has. Any
    /// other replica may belong to another history although it seemed to be behind, so its log is compared first.
    pub fn is_given_up(&self, replica: &Replica<R>) -> bool {
        let Some(partition) = replica.raft.group.partition() else { return true };
        self.recoveries().any(|recovery| match recovery.origin {
            Some(_) => self.decisions.gives_up(recovery, partition, replica.raft.id),
            // Below feature level 8, logs cannot be compared.
            None => recovery.supersedes(partition, replica.raft.id),
        })
    }

    fn recoveries(&self) -> impl Iterator<Item = &Recovery> {
        self.view.iter().flat_map(|view| &view.recoveries)
    }

    /// A replica applied its own removal: nothing of it acts any more, for good.
    pub fn end_replica(&mut self, group: GroupId, turn: &mut Turn<'_, R>) {
        let Some(mut replica) = self.take_replica(group) else { return };
        self.desired.replica_ended();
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

    /// Deletes the log and data of a replica that was set aside. It then takes a snapshot, and has no vote until then.
    pub fn empty_replica(&mut self, group: GroupId, turn: &mut Turn<'_, R>) {
        let Some(old) = self.take_replica(group) else { return };
        let (log, generation) =
            (old.raft.log(), Generation(old.incoming.generation_max().get() + 1));
        let (record, empty) = Birth::Later.records(old.raft.id, log.record.rank, generation);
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
                Machine::partition()
            }
            None => Machine::Cluster(None),
        };
        let boot =
            BootReplica { group, record, progress, tail: Vec::new(), generation_max: generation };
        self.begin(boot, machine, turn);
    }
}
