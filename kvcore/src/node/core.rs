//! The turn: events in, one batch, effects out.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use placement::NodeId;

use super::disk::DiskWatch;
use super::partition_reconciler::PartitionReconciler;
use super::peers::Peers;
use super::plan_controller::PlanController;
use super::replicas::Replicas;
use super::scrub::Scrubber;
use super::view::ViewRecord;
use crate::clocks::{Clocks, ClusterClock};
use crate::cluster::{ClusterState, HealthMonitor, RecentChanges};
use crate::event::{Effect, Event};
use crate::faults::{Faults, Hold};
use crate::flow::Flow;
use crate::group::{
    CopyState, GroupSummary, Heartbeats, LearnerMail, Machine, Origin, Replica, Rooms, Turn,
};
use crate::identity::Provenance;
use crate::ids::{Generation, GroupId, ReplicaId};
use crate::level::Level;
use crate::message::PeerMessage;
use crate::read_gate::ReadGate;
use crate::settings::Settings;
use crate::storage::{Boot, Store, StoreError, WriteBatch};
use crate::time::Time;

/// Turns in which a group may be driven again before its rest waits for the next event.
const DRIVE_ROUNDS_MAX: usize = 4;
/// Room for the changes that an event leads to in most turns.
const OPS_PER_EVENT: usize = 2;
/// A group in which nothing happens is looked after with every so manieth tick.
const TICKS_PER_LOOK: u32 = 5;

/// What a core is made with.
#[derive(Clone, Debug)]
pub struct CoreConfig {
    /// The node's identity.
    pub node: NodeId,
    /// Its incarnation, and what it knows of those of its peers.
    pub provenance: Provenance,
    /// Times and limits.
    pub settings: Settings,
    /// Deliberate faults; [`Faults::NONE`] but in tests.
    pub faults: Faults,
    /// The time of the start.
    pub now: Time,
    /// The same time by the wall clock, in unix milliseconds.
    pub unix_ms: u64,
    /// Told what time it is for the cluster.
    pub clock: Arc<ClusterClock>,
    /// Takes what the Raft library has to say, with the partition as a value; none for nobody.
    pub logger: Option<slog::Logger>,
}

/// The core of one node. `R` is the shell's handle for an answer.
pub struct Core<R> {
    pub(super) node: NodeId,
    pub(super) provenance: Provenance,
    pub(super) is_fenced: bool,
    pub(super) settings: Settings,
    pub(super) faults: Faults,
    pub(super) replicas: Replicas<R>,
    pub(super) tombstones: BTreeSet<(GroupId, ReplicaId)>,
    pub(super) view: Option<Arc<ClusterState>>,
    pub(super) peers: Peers,
    pub(super) health: Option<HealthMonitor>,
    pub(super) disk: DiskWatch<R>,
    pub(super) dirty: BTreeSet<GroupId>,
    pub(super) next_tick: Time,
    ticks: u32,
    pub(super) handing_over: bool,
    leaders: BTreeMap<GroupId, Option<NodeId>>,
    pub(super) transferring: BTreeSet<GroupId>,
    /// The highest generation ever current in a group while this process runs, so that a replica
    /// created after another has ended never meets its data.
    pub(super) generations: BTreeMap<GroupId, Generation>,
    pub(super) reconciler: PartitionReconciler,
    pub(super) plans: PlanController,
    /// Where a test holds plans back.
    pub(super) hold: Option<Hold>,
    pub(super) misrouted_per_mille: u32,
    pub(super) rooms: Rooms,
    flow: Flow,
    warm_entries: u32,
    pub(super) scrubber: Scrubber,
    /// The partition that was looked into last for what has expired.
    pub(super) expired_last: GroupId,
    view_changes: RecentChanges,
    pub(super) view_record: ViewRecord,
    learner_mail: LearnerMail,
    pub(super) clocks: Clocks,
    clock: Arc<ClusterClock>,
    pub(super) logger: slog::Logger,
}

impl<R> Core<R> {
    /// A core from what is on disk. The effects tell the shell of the replicas and the view found.
    pub fn boot(config: CoreConfig, boot: Boot, effects: &mut Vec<Effect<R>>) -> Self {
        let CoreConfig { node, provenance, settings, faults, now, unix_ms, clock, logger } = config;
        clock.set(unix_ms, now);
        #[cfg(feature = "faults")]
        std::hint::black_box(crate::faults::MARK);
        let mut core = Self {
            node,
            provenance,
            is_fenced: false,
            next_tick: now + settings.tick,
            ticks: 0,
            settings,
            faults,
            replicas: Replicas::default(),
            tombstones: boot.tombstones.into_iter().collect(),
            view: None,
            peers: Peers::new(now),
            health: None,
            disk: DiskWatch::new(),
            dirty: BTreeSet::new(),
            handing_over: false,
            leaders: BTreeMap::new(),
            transferring: BTreeSet::new(),
            generations: BTreeMap::new(),
            reconciler: PartitionReconciler::default(),
            plans: PlanController::default(),
            hold: None,
            misrouted_per_mille: 0,
            rooms: Rooms::default(),
            flow: Flow::default(),
            warm_entries: 0,
            scrubber: Scrubber::default(),
            expired_last: GroupId::CLUSTER,
            view_changes: RecentChanges::default(),
            view_record: ViewRecord::default(),
            learner_mail: LearnerMail::default(),
            clocks: Clocks::new(unix_ms, now),
            clock,
            logger: logger.unwrap_or_else(|| slog::Logger::root(slog::Discard, slog::o!())),
        };
        for replica in boot.replicas {
            let group = replica.group;
            let machine = if group == GroupId::CLUSTER {
                // The state of a replica that was emptied stays on disk until a snapshot replaces it.
                Machine::Cluster(
                    boot.cluster.clone().filter(|_| replica.progress.applied.index.get() > 0),
                )
            } else {
                Machine::partition()
            };
            let gate = ReadGate::new(faults.no_lease_check());
            let origin = Origin { now, settings: &core.settings, logger: &core.logger };
            let replica = Replica::boot(replica, machine, gate, &origin);
            let gate = replica.gate();
            effects.push(Effect::ReplicaCreated { group, gate });
            core.replicas.insert(replica);
            core.dirty.insert(group);
        }
        for (group, built) in boot.offers {
            if let Some(replica) = core.replicas.get_mut(group) {
                replica.offer_found(built, now);
            }
        }
        for copy in boot.partial_copies {
            if let Some(replica) = core.replicas.get_mut(copy.group) {
                replica.partial_copy_found(copy, now);
            }
        }
        if let Some(view) = boot.view {
            effects.push(Effect::ViewChanged(Arc::clone(&view)));
            core.view_record.read(&view);
            core.view = Some(view);
            core.follow_view();
        }
        core
    }

    /// What time it is for group 0, in unix milliseconds: by the median of its voters' clocks, or as it was known
    /// before until most of them have been heard.
    pub(super) fn cluster_ms(&self, clocks: &Clocks, now: Time) -> u64 {
        match self.view.as_ref().filter(|view| view.level >= Level::SECOND) {
            Some(view) => {
                let voters = view.group0.iter().map(|member| member.node);
                let known = clocks.median_ms(self.node, voters, 0, now);
                known.unwrap_or_else(|| self.clock.unix_ms(now))
            }
            None => clocks.own_ms(now),
        }
    }

    /// The feature level in force.
    pub(super) fn level(&self) -> Level {
        self.view.as_ref().map_or(Level::FIRST, |view| view.level)
    }

    /// When [`Core::turn`] wants to be called even if nothing happens.
    #[must_use]
    pub fn next_wake(&self) -> Time {
        if !self.dirty.is_empty() {
            return self.peers.last_turn;
        }
        if !self.transferring.is_empty() {
            // A transfer is given up after less than a tick.
            return self.next_tick.min(self.peers.last_turn + self.settings.transfer_patience);
        }
        self.next_tick
    }

    /// The replicas here at a glance.
    #[must_use]
    pub fn summaries(&self) -> Vec<GroupSummary> {
        self.replicas.iter().map(Replica::summary).collect()
    }

    /// How the copy to a replica stands; none if it needs none, or if its group is not led here.
    #[must_use]
    pub fn copy_of(&self, group: GroupId, replica: ReplicaId) -> Option<CopyState> {
        self.replicas.get(group)?.copy_of(replica)
    }

    /// The copies to replicas of groups that are led here, under way or failed.
    #[must_use]
    pub fn copies(&self) -> Vec<(GroupId, ReplicaId, CopyState)> {
        let of = |replica: &Replica<R>| {
            let group = replica.group();
            replica.copies().into_iter().map(move |(to, state)| (group, to, state))
        };
        self.replicas.iter().flat_map(of).collect()
    }

    /// The view in force.
    #[must_use]
    pub fn view(&self) -> Option<&Arc<ClusterState>> {
        self.view.as_ref()
    }

    /// Where a test holds plans back; nowhere in a released program.
    pub(super) fn held_at(&self) -> Option<Hold> {
        self.hold.filter(|_| cfg!(feature = "faults"))
    }

    /// Makes one turn, in this order: handle the events, drive the groups they touched, write one
    /// batch, and leave effects that are to be carried out in order. Only a sync that the effects
    /// ask for makes the batch durable, and what depends on it is held until then.
    ///
    /// # Errors
    /// The store's error: the node must stop.
    pub fn turn<S: Store>(
        &mut self,
        now: Time,
        events: &mut Vec<Event<R>>,
        store: &mut S,
        effects: &mut Vec<Effect<R>>,
    ) -> Result<(), StoreError> {
        self.peers.last_turn = now;
        if self.is_fenced {
            events.clear();
            self.fall_silent(now);
            return Ok(());
        }
        let settings = self.settings.clone();
        let mut batch = WriteBatch { ops: Vec::with_capacity(events.len() * OPS_PER_EVENT) };
        let mut learner_mail = std::mem::take(&mut self.learner_mail);
        let mut clocks = std::mem::take(&mut self.clocks);
        let mut view_changes = std::mem::take(&mut self.view_changes);
        let mut flow = std::mem::take(&mut self.flow);
        let mut warm_entries = self.warm_entries;
        let mut turn = Turn {
            now,
            settings: &settings,
            faults: self.faults,
            batch: &mut batch,
            record_bytes: 0,
            prefetch_bytes: settings.prefetch_bytes_max / self.replicas.count().max(1),
            effects,
            learner_mail: &mut learner_mail,
            heartbeats: Heartbeats::default(),
            sync: self.disk.next_sync(),
            sync_needed: false,
            level: self.level(),
            incarnation: self.provenance.incarnation,
            clocks: &mut clocks,
            rooms: self.rooms.clone(),
            flow: &mut flow,
            warm_entries: &mut warm_entries,
            view_changes: &mut view_changes,
            after_sync: Vec::new(),
            muted: self.disk.waiting(now) >= settings.disk_stall * 2,
        };

        // 1. Handle what happened.
        for event in events.drain(..) {
            if !self.is_fenced {
                self.handle(event, &mut turn);
            }
        }
        if !self.is_fenced {
            self.tick_if_due(&mut turn);
        }

        // 2. Drive the groups that were touched.
        let mut touched = Vec::new();
        for _ in 0..DRIVE_ROUNDS_MAX {
            let dirty = std::mem::take(&mut self.dirty);
            if dirty.is_empty() {
                break;
            }
            for group in dirty {
                let Some(replica) = self.replicas.get_mut(group) else { continue };
                if replica.drive(&mut turn, store)? {
                    self.dirty.insert(group);
                }
                touched.push(group);
            }
        }
        touched.sort_unstable();
        touched.dedup();
        self.after_drive(&touched, &mut turn);
        self.leave_out_barred(turn.effects);

        // 3. Write the batch; ask for the sync that makes it durable if something rests on it.
        for &group in &touched {
            if let Some(replica) = self.replicas.get_mut(group) {
                replica.end_turn(&mut turn);
            }
        }
        let Turn { sync, sync_needed, after_sync, .. } = turn;
        self.learner_mail = learner_mail;
        self.clocks = clocks;
        self.flow = flow;
        self.warm_entries = warm_entries;
        self.view_changes = view_changes;
        self.write(batch, store)?;
        for &group in &touched {
            if let Some(replica) = self.replicas.get_mut(group) {
                replica.show_applied();
            }
        }
        if sync_needed || !after_sync.is_empty() {
            let waits = |group: &GroupId| {
                self.replicas.get(*group).is_some_and(|replica| replica.waits_for(sync))
            };
            let groups = touched.iter().copied().filter(waits).collect();
            self.disk.requested(sync, now, groups, after_sync);
            effects.push(Effect::Sync { sync });
        }
        for group in touched {
            let transferring = self.replicas.get(group).is_some_and(Replica::is_transferring);
            if transferring {
                self.transferring.insert(group);
            } else {
                self.transferring.remove(&group);
            }
        }
        if self.is_fenced {
            self.fall_silent(now);
        }
        Ok(())
    }

    fn write<S: Store>(&mut self, batch: WriteBatch, store: &mut S) -> Result<(), StoreError> {
        if batch.is_empty() {
            return Ok(());
        }
        if !self.faults.applied_index_apart() {
            return store.write(batch);
        }
        let (progress, rest): (Vec<_>, Vec<_>) = batch
            .ops
            .into_iter()
            .partition(|op| matches!(op, crate::storage::WriteOp::Progress { .. }));
        store.write(WriteBatch { ops: rest })?;
        store.write(WriteBatch { ops: progress })
    }

    pub(super) fn touch(&mut self, group: GroupId) -> Option<&mut Replica<R>> {
        let replica = self.replicas.get_mut(group)?;
        self.dirty.insert(group);
        Some(replica)
    }

    /// Whether this node and another may be in groups together.
    pub(super) fn may_speak(&self, from: NodeId) -> bool {
        !self.is_barred(from) && !self.is_barred(self.node)
    }

    fn is_barred(&self, node: NodeId) -> bool {
        self.view.as_ref().is_some_and(|view| view.is_barred(node))
    }

    /// A node that was given up and runs all the same has no part in any group, and so never applies its own
    /// removal: its data stays as it was.
    fn leave_out_barred(&self, effects: &mut Vec<Effect<R>>) {
        if self.view.as_ref().is_some_and(|view| view.departed.values().any(|it| it.is_lost)) {
            effects.retain(|effect| match effect {
                Effect::Send {
                    to,
                    message: PeerMessage::Raft { .. } | PeerMessage::GroupHeartbeats { .. },
                } => !self.is_barred(*to),
                _ => true,
            });
        }
    }

    /// Ticks come once each, at least a tick apart: after a stall the missed ones are not made up.
    fn tick_if_due(&mut self, turn: &mut Turn<'_, R>) {
        if turn.now < self.next_tick {
            for group in self.transferring.clone() {
                if let Some(replica) = self.touch(group) {
                    replica.end_overdue_transfer(turn);
                }
            }
            return;
        }
        let missed = turn.now.since(self.next_tick).as_nanos() / self.settings.tick.as_nanos();
        let ticks = if turn.faults.tick_bursts() { 1 + missed } else { 1 };
        self.next_tick = turn.now + self.settings.tick;
        // Whoever was given up campaigns no more, and soon stops.
        let ticks = if self.is_barred(self.node) { 0 } else { ticks };
        self.ticks = self.ticks.wrapping_add(1);
        let mut looked_after = Vec::new();
        for replica in self.replicas.iter_mut() {
            let group = replica.group();
            (0..ticks).for_each(|_| replica.tick(turn));
            if replica.is_stirred() || group.get() % TICKS_PER_LOOK == self.ticks % TICKS_PER_LOOK {
                if replica.look_after(turn) {
                    self.dirty.insert(group);
                }
                looked_after.push(group);
            }
        }
        turn.heartbeats.release(turn.now, turn.effects);
        if turn.muted {
            turn.learner_mail.clear();
        }
        turn.learner_mail.note_commits(|group, term| {
            let leader = self.replicas.get(group).filter(|it| it.is_leader() && it.term() == term);
            leader.map(Replica::committed)
        });
        turn.learner_mail.release_due(turn.now, turn.effects);
        self.clock.set(self.cluster_ms(turn.clocks, turn.now), turn.now);
        self.record_view(turn);
        self.tick_flow(turn);
        self.tick_leaderships(&looked_after, turn);
        self.tick_groups(&looked_after, turn);
        self.tick_plans(turn);
        self.overtake_lost_views(turn);
        self.tick_scrubs(turn);
        self.tick_expiry(turn);
        self.tick_peers(turn);
    }

    /// What follows from the groups' turns for the node: replicas that ended, leaders that changed,
    /// and a cluster state that moved on.
    fn after_drive(&mut self, touched: &[GroupId], turn: &mut Turn<'_, R>) {
        for &group in touched {
            if self.replicas.get(group).is_some_and(Replica::has_ended) {
                self.end_replica(group, turn);
                continue;
            }
            let Some(replica) = self.replicas.get(group) else { continue };
            let leader = replica.leader_node();
            if self.leaders.get(&group) != Some(&leader) {
                self.leaders.insert(group, leader);
                let here = replica.is_leader();
                turn.effects.push(Effect::LeaderChanged { group, leader, here });
            }
        }
        if touched.contains(&GroupId::CLUSTER) {
            self.cluster_moved(turn);
        }
    }
}
