//! The view, the replicas that follow from it, and who should lead them.

use std::sync::Arc;
use std::time::Duration;

use placement::{NodeId, SnapshotError};

use super::core::Core;
use crate::cluster::{ClusterState, FOUNDING_REVISION, ViewError, check_successor, checksum};
use crate::configuration::Configuration;
use crate::event::{Alarm, Effect};
use crate::flow::Pressure;
use crate::group::{BIRTH, Birth, Machine, Origin, Replica, Turn};
use crate::ids::{Generation, GroupId, ReplicaId, Revision};
use crate::level::Level;
use crate::read_gate::ReadGate;
use crate::storage::{BootReplica, WriteOp};
use crate::time::Time;

/// How often a view is written that differs from the last one only in how far plans and nodes are.
const WRITE_EVERY: Duration = Duration::from_secs(1);
/// Leaderships that may be under way to better places at a time.
const TRANSFERS_MAX: usize = 16;

/// What is on disk of the view. While a plan goes on, views follow each other faster than they need to be written.
#[derive(Debug, Default)]
pub(super) struct ViewRecord {
    written: Option<(Arc<ClusterState>, Time)>,
    /// The last checksum that others asked for, and the revision that it is of.
    checksum: Option<(Revision, u64)>,
}

impl ViewRecord {
    /// Notes what was found on disk.
    pub fn read(&mut self, view: &Arc<ClusterState>) {
        self.written = Some((Arc::clone(view), Time::ZERO));
    }

    /// Whether a view must be on disk now: after a restart the last one written has to do.
    fn is_due(&self, view: &ClusterState, now: Time) -> bool {
        self.written.as_ref().is_none_or(|(written, at)| {
            written.revision < view.revision
                && (now.since(*at) >= WRITE_EVERY || !written.may_stand_for(view))
        })
    }

    fn write<R>(&mut self, view: &Arc<ClusterState>, turn: &mut Turn<'_, R>) {
        turn.write(WriteOp::View { state: Arc::clone(view) });
        turn.sync_needed = true;
        self.written = Some((Arc::clone(view), turn.now));
    }

    /// The checksum of the view in force.
    pub fn checksum(&mut self, view: &ClusterState) -> u64 {
        match self.checksum {
            Some((revision, checksum)) if revision == view.revision => checksum,
            Some(_) | None => {
                let checksum = checksum(view);
                self.checksum = Some((view.revision, checksum));
                checksum
            }
        }
    }
}

impl<R> Core<R> {
    /// Writes the view in force, if it was left for later.
    pub(super) fn record_view(&mut self, turn: &mut Turn<'_, R>) {
        if let Some(view) =
            self.view.as_ref().filter(|view| self.view_record.is_due(view, turn.now))
        {
            self.view_record.write(view, turn);
        }
    }

    /// Takes a view from elsewhere, if it is newer and sound. `from` is the node that sent it, if that is known.
    pub(super) fn adopt_view(
        &mut self,
        next: Arc<ClusterState>,
        from: Option<NodeId>,
        turn: &mut Turn<'_, R>,
    ) {
        if !self.may_follow(&next, from, turn) {
            return;
        }
        let verdict = match &self.view {
            None => next.check().map(|()| true),
            Some(current) => check_successor(current, &next),
        };
        match verdict {
            Ok(true) => self.view_in_force(next, turn),
            Ok(false) => {}
            Err(ViewError::Ring(SnapshotError::EpochConflict { epoch, .. })) => {
                turn.effects.push(Effect::Alarm(Alarm::ForkedEpoch { epoch }));
            }
            Err(error) => {
                let reason = error.to_string();
                turn.effects.push(Effect::Alarm(Alarm::BadView { reason }));
            }
        }
    }

    /// Group 0's own state moved on: it is the newest view there can be.
    pub(super) fn cluster_moved(&mut self, turn: &mut Turn<'_, R>) {
        let replica = self.replicas.get(GroupId::CLUSTER).filter(|it| !it.is_set_aside());
        let Some(state) = replica.and_then(Replica::cluster_state).cloned() else { return };
        if state.revision > self.view_revision() {
            self.adopt_view(state, None, turn);
        }
    }

    pub(super) fn view_in_force(&mut self, next: Arc<ClusterState>, turn: &mut Turn<'_, R>) {
        assert!(
            next.revision > self.view_revision(),
            "no older view takes the place of a newer one"
        );
        if self.view_record.is_due(&next, turn.now) {
            self.view_record.write(&next, turn);
        }
        turn.effects.push(Effect::ViewChanged(Arc::clone(&next)));
        // A node that was there from the beginning starts from the founding view itself, which it
        // accepted durably; a spare's first view is a later one, and its replicas come by snapshot.
        let founding = self.view.is_none() && next.revision == FOUNDING_REVISION;
        self.view = Some(Arc::clone(&next));
        self.follow_view();
        if founding {
            self.found_replicas(&next, turn);
        }
    }

    /// Creates this node's replicas of a founding view, once: they are durable before their first
    /// message, since every message of theirs waits for a sync of this turn.
    fn found_replicas(&mut self, view: &Arc<ClusterState>, turn: &mut Turn<'_, R>) {
        for group in view.groups() {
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
            self.create_replica(group, replica, rank, birth, turn);
        }
    }

    /// Creates a replica that waits for a snapshot.
    pub(super) fn create_later_replica(
        &mut self,
        group: GroupId,
        replica: ReplicaId,
        rank: u8,
        turn: &mut Turn<'_, R>,
    ) {
        self.create_replica(group, replica, rank, Birth::Later, turn);
    }

    pub(super) fn create_replica(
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
    pub(super) fn begin(&mut self, boot: BootReplica, machine: Machine, turn: &mut Turn<'_, R>) {
        let group = boot.group;
        let gate = ReadGate::new(self.faults.no_lease_check());
        let origin = Origin { now: turn.now, settings: turn.settings, logger: &self.logger };
        let mut replica = Replica::boot(boot, machine, gate, &origin);
        replica.hold_until(turn.sync);
        let gate = replica.gate();
        turn.effects.push(Effect::ReplicaCreated { group, gate });
        self.replicas.insert(replica);
        self.dirty.insert(group);
    }

    /// A replica was removed, whether or not it knows, and whether or not it was ever here. Returns `false` if it was
    /// set aside: only an operator gives that up.
    pub(super) fn bar_replica(
        &mut self,
        group: GroupId,
        replica: ReplicaId,
        turn: &mut Turn<'_, R>,
    ) -> bool {
        match self.replicas.get(group) {
            Some(here)
                if here.id() == replica && here.is_set_aside() && !self.is_given_up(here) =>
            {
                return false;
            }
            Some(here) if here.id() == replica => self.end_replica(group, turn),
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

    /// A replica applied its own removal: nothing of it acts any more, for good.
    pub(super) fn end_replica(&mut self, group: GroupId, turn: &mut Turn<'_, R>) {
        let Some(mut replica) = self.replicas.remove(group) else { return };
        self.reconciler.replica_ended();
        replica.abandon(turn);
        self.tombstones.insert((group, replica.id()));
        self.generations.insert(group, replica.generation_max());
        turn.write(WriteOp::Tombstone { group, replica: replica.id() });
        if let Some(partition) = group.partition() {
            let generation = replica.log().record.generation;
            turn.after_sync.push(Effect::SweepGeneration { partition, generation });
        }
        turn.effects.push(Effect::ReplicaRemoved { group });
    }

    /// Hands on leaderships that should be elsewhere: all of them when the node is about to stop or
    /// its disk hangs, or while it is in maintenance; those of a leader outside its configuration, and those
    /// that belong to a primary that is well.
    pub(super) fn tick_leaderships(&mut self, looked_after: &[GroupId], turn: &mut Turn<'_, R>) {
        let disk_hangs = self.disk.waiting(turn.now) >= self.settings.disk_stall;
        let leave_all = self.handing_over || disk_hangs;
        // Below that level the others do not say whether they would do any better.
        let is_behind = turn.flow.hands_over(turn.now)
            && (turn.level >= Level::SEVENTH || turn.flow.store == Pressure::STALLED);
        let is_spared = self.is_spared(self.node) || is_behind;
        let all: Vec<GroupId>;
        let groups = if leave_all || is_spared {
            all = self.replicas.iter().map(Replica::group).collect();
            &all
        } else {
            looked_after
        };
        let mut under_way = self.transferring.len();
        let mut moves = Vec::new();
        for group in groups {
            let Some(replica) = self.replicas.get(*group) else { continue };
            if !replica.is_leader() || replica.is_transferring() {
                continue;
            }
            let fit =
                |id: ReplicaId| replica.node_of(id).is_some_and(|node| self.is_fit(node, turn.now));
            let may_lead = |id: ReplicaId| {
                replica.node_of(id).is_some_and(|node| self.may_lead(node, turn.now))
            };
            let outside = !replica.configuration().is_staying_voter(replica.id())
                && !replica.configuration().is_joint();
            if leave_all
                || replica.is_damaged()
                || (outside && !turn.faults.leader_outside_serves())
            {
                let to = replica.successor(may_lead).or_else(|| replica.successor(fit));
                moves.extend(to.map(|to| (*group, to)));
            } else if is_spared && under_way < TRANSFERS_MAX {
                if let Some(to) = replica.successor(may_lead) {
                    under_way += 1;
                    moves.push((*group, to));
                }
            } else if under_way < TRANSFERS_MAX
                && let Some(primary) = self.better_leader(*group, replica, turn)
            {
                under_way += 1;
                moves.push((*group, primary));
            }
        }
        for (group, to) in moves {
            if let Some(replica) = self.touch(group) {
                replica.transfer(to, None, turn);
            }
        }
    }

    /// The primary of a group, if it is not this leader and could lead at once.
    fn better_leader(
        &self,
        group: GroupId,
        replica: &Replica<R>,
        turn: &Turn<'_, R>,
    ) -> Option<ReplicaId> {
        let primary = self.view.as_ref()?.members(group).first()?;
        let wanted = primary.replica != replica.id()
            && replica.has_settled(turn.now, turn.settings)
            && replica.configuration().is_staying_voter(primary.replica)
            && replica.is_caught_up(primary.replica)
            && self.may_lead(primary.node, turn.now);
        wanted.then_some(primary.replica)
    }
}
