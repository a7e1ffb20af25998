//! A host: a set of replicas that is kept in line with the view. The host creates, ticks, drives
//! and removes its replicas, and transfers their leaderships.
//!
//! The control has a host for group 0, and each shard has a host for its partitions.

mod desired;
mod dirty;
mod leadership;
mod lifecycle;
mod lock_timer;
mod log_usage;
mod peers;
mod reconcile;
mod sleep;
mod table;
mod unreadable_log;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use placement::NodeId;
use raft::eraftpb::{Entry, Message};

use self::desired::DesiredReplicas;
use self::dirty::DirtyGroups;
use self::lock_timer::LockTimer;
use self::log_usage::LogUsage;
use self::peers::Peers;
use self::sleep::Sleep;
use self::table::Replicas;
use super::disk::DiskMonitor;
use crate::cluster::{BOOTSTRAP_REVISION, ClusterState};
use crate::event::Effect;
use crate::faults::{Faults, Hold};
use crate::group::{BootContext, GroupCommand, LogFetches, MachineKind, Replica, Turn, Waiter};
use crate::identity::OperatorDecisions;
use crate::ids::{Generation, GroupId, LogIndex, ReplicaId, Revision};
use crate::level::Level;
use crate::message::GroupHeartbeat;
use crate::read_gate::ReadGate;
use crate::shard_message::Change;
use crate::shards::{ShardId, Shards};
use crate::storage::{Boot, Store, StoreError};
use crate::time::Time;

/// An idle group gets its periodic check once in this many ticks.
const TICKS_PER_IDLE_CHECK: u32 = 5;

/// The groups that a host is responsible for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Scope {
    /// The shard whose partitions the host holds, or `None` for group 0's host.
    pub shard: Option<ShardId>,
    pub shards: Shards,
}

impl Scope {
    pub fn has(self, group: GroupId) -> bool {
        self.shard == (group != GroupId::CLUSTER).then(|| self.shards.of(group))
    }
}

/// A subset of a node's replicas, with the node and cluster state that they need.
pub(super) struct Host<R> {
    pub node: NodeId,
    pub replicas: Replicas<R>,
    pub view: Option<Arc<ClusterState>>,
    pub peers: Peers,
    /// The point at which a test pauses plans.
    pub hold: Option<Hold>,
    /// Whether the node is shutting down and transferring its leaderships.
    pub is_handing_over: bool,
    pub log_usage: LogUsage,
    fetches: LogFetches,
    scope: Scope,
    decisions: OperatorDecisions,
    desired: DesiredReplicas,
    sleep: Sleep,
    tombstones: BTreeSet<(GroupId, ReplicaId)>,
    /// The highest generation that a removed replica of each group used since this process started.
    /// A new replica starts above it, and so never sees its predecessor's data.
    generations: BTreeMap<GroupId, Generation>,
    transferring: BTreeSet<GroupId>,
    lock_timer: LockTimer,
    /// Groups with committed but unapplied entries.
    unapplied: BTreeSet<GroupId>,
    /// Groups that need to be driven. Once driven, a group is in `driven` until the turn ends.
    dirty: DirtyGroups,
    driven: Vec<GroupId>,
    /// The last group that has used up a turn's work limit.
    driven_last: GroupId,
    ticks: u32,
    /// Groups that got their periodic check in this tick.
    checked: Vec<GroupId>,
    logger: slog::Logger,
}

impl<R> Host<R> {
    /// Starts the replicas in `scope` from their state on disk, and removes them from `boot`.
    pub fn boot(
        (node, scope, decisions): (NodeId, Scope, OperatorDecisions),
        boot: &mut Boot,
        (origin, faults): (&BootContext<'_>, Faults),
        effects: &mut Vec<Effect<R>>,
    ) -> Self {
        let mut host = Self {
            node,
            replicas: Replicas::new(scope.shards),
            view: boot.view.clone(),
            peers: Peers::default(),
            hold: None,
            scope,
            decisions,
            desired: DesiredReplicas::default(),
            sleep: Sleep::default(),
            is_handing_over: false,
            log_usage: LogUsage::default(),
            fetches: LogFetches::default(),
            tombstones: boot
                .tombstones
                .iter()
                .copied()
                .filter(|(group, _)| scope.has(*group))
                .collect(),
            generations: BTreeMap::new(),
            transferring: BTreeSet::new(),
            lock_timer: LockTimer::default(),
            unapplied: BTreeSet::new(),
            dirty: DirtyGroups::default(),
            driven: Vec::new(),
            driven_last: GroupId::CLUSTER,
            ticks: 0,
            checked: Vec::new(),
            logger: origin.logger.clone(),
        };

        for replica in boot.replicas.extract_if(.., |replica| scope.has(replica.group)) {
            let machine = match scope.shard {
                // A wiped replica's old cluster state stays on disk until a snapshot replaces it,
                // and must be ignored.
                None => MachineKind::Cluster(
                    boot.cluster.clone().filter(|_| replica.progress.applied.index.get() > 0),
                ),
                Some(_) => MachineKind::partition(),
            };
            let gate = ReadGate::new(faults.no_lease_check());
            host.add(Replica::boot(replica, machine, gate, origin), effects);
        }

        for transfer in boot.partial_transfers.extract_if(.., |transfer| scope.has(transfer.group))
        {
            if let Some(replica) = host.replicas.get_mut(transfer.group) {
                replica.incoming.recover_partial(transfer, origin.now);
            }
        }

        host.apply_view(origin.settings);
        host
    }

    /// Applies a change in the state of the node or the cluster.
    pub fn apply_change(&mut self, change: Change, turn: &mut Turn<'_, R>) {
        match change {
            Change::View(view) => {
                // An initial node creates its replicas directly from the bootstrap view, which it
                // has durably accepted. A spare's first view is a later revision, and its replicas
                // receive snapshots.
                let is_bootstrap = self.view.is_none() && view.revision == BOOTSTRAP_REVISION;
                self.view = Some(Arc::clone(&view));
                self.apply_view(turn.settings);
                if is_bootstrap {
                    self.bootstrap_replicas(&view, turn);
                }
            }
            Change::Heartbeat(node, heartbeat) => {
                self.peers.record(node, *heartbeat, turn);
                if heartbeat.free_space < self.peers.free_space.of(node) {
                    // The node has freed disk space, so transfers that did not fit can skip their
                    // backoff.
                    self.retry_transfers(turn.now);
                }
                self.peers.free_space.note(node, heartbeat.free_space);
            }
            Change::PeerReplaced { node, is_chosen } => self.peer_replaced(node, is_chosen),
            Change::FreeSpace(free_space) => {
                self.peers.free_space.local = free_space;
                self.peers.free_space.note(self.node, free_space);
            }
            Change::Health(health) => self.peers.health = health,
            Change::HandOver => self.is_handing_over = true,
            Change::Hold(hold) => self.hold = hold,
        }
    }

    fn peer_replaced(&mut self, node: NodeId, is_chosen: bool) {
        self.wake_shared(node);
        for replica in self.replicas.iter_mut() {
            if is_chosen {
                replica.raft.reset_progress(node);
            }
            let was_led = replica.raft.leader().is_some();
            replica.log_matcher.peer_replaced(&mut replica.raft, node);
            if was_led && replica.raft.leader().is_none() {
                self.dirty.insert(replica.raft.group);
            }
        }
    }

    /// Retries the snapshot transfers that are in backoff.
    pub fn retry_transfers(&mut self, now: Time) {
        self.replicas.iter_mut().for_each(|it| it.transfers.retry(&mut it.raft, now));
    }

    /// Rejects the client writes that have waited through a stall.
    pub fn reject_stale_writes(&mut self, turn: &mut Turn<'_, R>) {
        self.replicas.iter_mut().for_each(|it| it.proposer.reject_stale_writes(turn));
    }

    /// Returns a group's replica, after waking it and marking it to be driven in this turn.
    pub fn touch(&mut self, group: GroupId) -> Option<&mut Replica<R>> {
        self.wake(group);
        let replica = self.replicas.get_mut(group)?;
        self.dirty.insert(group);
        Some(replica)
    }

    /// Submits a command to a group's replica.
    pub fn submit(
        &mut self,
        group: GroupId,
        command: GroupCommand,
        waiter: Waiter<R>,
        turn: &mut Turn<'_, R>,
    ) {
        match self.touch(group) {
            Some(replica) => replica.submit(command, Some(waiter), turn),
            None => turn.reply(waiter.reply, turn.no_replica()),
        }
    }

    /// Removes a replica from the host, without changing its state on disk.
    pub fn take_replica(&mut self, group: GroupId) -> Option<Box<Replica<R>>> {
        self.wake(group);
        self.replicas.remove(group)
    }

    /// Whether a group is in this host's scope.
    pub fn is_for(&self, group: GroupId) -> bool {
        self.scope.has(group)
    }

    /// Returns the node's number of shards.
    pub fn shards(&self) -> Shards {
        self.scope.shards
    }

    /// Returns the current feature level.
    pub fn level(&self) -> Level {
        self.view.as_ref().map_or(Level::FLOOR, |view| view.level.or_floor())
    }

    /// Returns the revision of the current view, or 0 if there is no view.
    pub fn view_revision(&self) -> Revision {
        self.view.as_ref().map_or(Revision(0), |view| view.revision)
    }

    /// Returns the point at which a test pauses plans. Always `None` in a released binary.
    pub fn held_at(&self) -> Option<Hold> {
        self.hold.filter(|_| cfg!(feature = "faults"))
    }

    /// Whether this node accepts group messages from a peer, which requires that neither node is
    /// evicted.
    pub fn may_communicate(&self, from: NodeId) -> bool {
        !self.is_evicted(from) && !self.is_evicted(self.node)
    }

    pub fn is_evicted(&self, node: NodeId) -> bool {
        self.view.as_ref().is_some_and(|view| view.is_evicted(node))
    }

    /// Whether any group needs to be driven.
    pub fn is_dirty(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// Whether a leadership transfer is in progress.
    pub fn is_transferring_leadership(&self) -> bool {
        !self.transferring.is_empty()
    }

    /// Returns the bytes of committed but unapplied entries. Slowing writes down would not help a
    /// damaged replica, so its entries do not count.
    pub fn unapplied_bytes(&self) -> u64 {
        let replicas = self.unapplied.iter().filter_map(|group| self.replicas.get(*group));
        let working = replicas.filter(|replica| !replica.raft.is_damaged());
        working.map(|replica| replica.machine.unapplied_bytes()).sum()
    }

    /// Handles a Raft message. A message for a replica that does not exist here is dropped, and
    /// never creates a replica.
    pub fn step(
        &mut self,
        group: GroupId,
        from: NodeId,
        mut message: Message,
        turn: &mut Turn<'_, R>,
    ) {
        self.wake(group);
        let Some(replica) = self.replicas.get_mut(group) else { return };
        if group != GroupId::CLUSTER {
            self.log_usage.admit(replica, &mut message, turn.settings);
        }
        if !replica.is_late_response(&message) {
            replica.step(from, message, turn);
        } else if !replica.step_late_response(from, message, turn) {
            return;
        }
        self.dirty.insert(group);
    }

    /// Handles entries that were read from disk for a follower.
    pub fn entries_fetched(
        &mut self,
        group: GroupId,
        low: LogIndex,
        entries: Vec<Entry>,
        turn: &Turn<'_, R>,
    ) {
        self.touch(group);
        let raft = self.replicas.get_mut(group).map(|replica| &mut replica.raft);
        self.fetches.fetched((group, low), entries, raft, turn);
    }

    /// Handles an idle group's heartbeat. Returns the response, or `None` if the replica does not
    /// exist or the heartbeat was passed to raft-rs.
    pub fn group_heartbeat(
        &mut self,
        from: NodeId,
        (heartbeat, sent): (GroupHeartbeat, Time),
        turn: &mut Turn<'_, R>,
    ) -> Option<GroupHeartbeat> {
        self.wake(heartbeat.group);
        let replica = self.replicas.get_mut(heartbeat.group)?;
        if replica.process_completed_syncs(turn) && replica.wants_turn() {
            self.dirty.insert(heartbeat.group);
        }
        let is_valid_sender = replica.raft.may_send_as(from, heartbeat.from);
        if is_valid_sender && replica.learn_commit(&heartbeat) {
            self.dirty.insert(heartbeat.group);
        }
        let response =
            is_valid_sender.then(|| replica.step_heartbeat(&heartbeat, sent, turn)).flatten();
        if response.is_none() {
            replica.step(from, heartbeat.to_request(sent), turn);
            self.dirty.insert(heartbeat.group);
        }
        response
    }

    /// Handles the response to an idle group's heartbeat.
    pub fn group_heartbeat_response(
        &mut self,
        from: NodeId,
        (response, sent): (GroupHeartbeat, Time),
        turn: &mut Turn<'_, R>,
    ) {
        let Some(replica) = self.replicas.get_mut(response.group) else { return };
        let is_valid_sender = replica.raft.may_send_as(from, response.from);
        let is_handled = is_valid_sender && replica.step_heartbeat_response(&response, sent, turn);
        if !is_handled && let Some(replica) = self.touch(response.group) {
            replica.step(from, response.to_response(sent), turn);
        }
    }

    /// Advances the awake replicas by `ticks` Raft ticks, and runs the periodic checks that are
    /// due.
    pub fn tick_replicas(&mut self, ticks: u128, turn: &mut Turn<'_, R>) {
        // An evicted node must not campaign, and stops soon.
        let ticks = if self.is_evicted(self.node) { 0 } else { ticks };
        self.ticks = self.ticks.wrapping_add(1);
        self.checked.clear();
        self.log_usage.begin_tick();
        for replica in self.replicas.awake_mut() {
            let group = replica.raft.group;
            (0..ticks).for_each(|_| replica.tick(turn));
            self.log_usage.add(replica, turn.settings);
            if replica.is_dirty()
                || group.get() % TICKS_PER_IDLE_CHECK == self.ticks % TICKS_PER_IDLE_CHECK
            {
                if replica.run_periodic_tasks(turn) {
                    self.dirty.insert(group);
                }
                self.checked.push(group);
            }
        }
    }

    /// Drives each dirty group once. The order rotates, so that a turn's work limit starves no group.
    ///
    /// # Errors
    ///
    /// Any error is fatal: the node must stop.
    pub fn drive<S: Store>(&mut self, turn: &mut Turn<'_, R>, store: &S) -> Result<(), StoreError> {
        for group in self.dirty.take_after(self.driven_last) {
            let Some(replica) = self.replicas.get_mut(group) else { continue };

            let could_apply = !turn.has_reached_work_limit();
            if replica.drive(turn, store)? {
                self.dirty.insert(group);
            }
            if could_apply && turn.has_reached_work_limit() {
                self.driven_last = group;
            }

            self.fetches.queue_wanted(&replica.raft);
            self.driven.push(group);
        }
        Ok(())
    }

    /// Destroys the replicas that applied their own removal in this turn, and reports leader
    /// changes. Returns whether any group was driven.
    pub fn after_drive(&mut self, turn: &mut Turn<'_, R>) -> bool {
        self.driven.sort_unstable();
        self.driven.dedup();
        for position in 0..self.driven.len() {
            let group = self.driven[position];
            let Some(replica) = self.replicas.get_mut(group) else { continue };
            if replica.is_removed() {
                self.remove_replica(group, turn);
                continue;
            }
            let leader = replica.raft.leader_node();
            if replica.reported_leader.replace(leader) != Some(leader) {
                let is_local = replica.raft.is_leader();
                turn.effects.push(Effect::LeaderChanged { group, leader, is_local });
            }
        }
        self.fetches.start(|group| self.replicas.get(group).map(|it| &it.raft), turn);
        !self.driven.is_empty()
    }

    /// Adds the final writes of the driven groups to the batch.
    pub fn end_turn(&mut self, turn: &mut Turn<'_, R>) {
        for &group in &self.driven {
            if let Some(replica) = self.replicas.get_mut(group) {
                replica.end_turn(turn);
            }
        }
    }

    /// Runs after the turn's batch is written. Makes the new applied indexes visible to readers,
    /// and registers the groups that wait for a sync.
    pub fn batch_written(&mut self, disk: &mut DiskMonitor<R>, effects: &mut Vec<Effect<R>>) {
        self.log_usage.end_turn();
        for group in self.driven.drain(..) {
            let mut replica = self.replicas.get_mut(group);
            if let Some(replica) = &mut replica {
                replica.publish_applied(effects);
                self.log_usage.update(replica);
                self.lock_timer.set(group, replica.proposer.lock_queue.deadline());
                replica.take_awaited_sync().inspect(|sync| disk.wake_after(*sync, group));
            }
            let replica = replica.as_deref();
            for (set, is_in) in [
                (&mut self.transferring, replica.is_some_and(|it| it.leadership.is_transferring())),
                (&mut self.unapplied, replica.is_some_and(|it| it.machine.unapplied_bytes() > 0)),
            ] {
                _ = if is_in { set.insert(group) } else { set.remove(&group) };
            }
        }
    }

    /// Closes all read gates and drops pending work, because the node is fenced.
    pub fn stop_serving(&mut self) {
        self.replicas.iter().for_each(|replica| replica.raft.gate().close());
        self.dirty = DirtyGroups::default();
        self.transferring.clear();
        self.lock_timer = LockTimer::default();
    }
}
