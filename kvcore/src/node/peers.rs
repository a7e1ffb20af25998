//! Signs of life: this node's to all others, and theirs to this one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use placement::NodeId;

use super::core::Core;
use crate::cluster::{
    ClusterCommand, ClusterState, HealthMonitor, HealthSettings, ViewChange, changed,
};
use crate::event::Effect;
use crate::flow::{Limit, Load, Pace, Pressure};
use crate::group::{Replica, Turn, Work};
use crate::ids::{GroupId, Revision};
use crate::level::Level;
use crate::message::{
    ClockSample, DiskRoom, GroupHeartbeat, LedPartitions, NodeHeartbeat, PeerMessage,
};
use crate::time::Time;

/// A node that was asked for its view has this long to send it, before another one is asked.
const VIEW_PATIENCE: Duration = Duration::from_secs(1);
/// Heartbeat intervals after which a node is not given leaderships.
const FRESH_INTERVALS: u32 = 3;

/// What this node knows of the others, first-hand.
#[derive(Debug)]
pub(super) struct Peers {
    pub last_turn: Time,
    next_heartbeat: Time,
    /// The revision that the others were told of last.
    told: Revision,
    heard: BTreeMap<NodeId, Heard>,
    /// When a node was asked for a newer view that has not come.
    asked: Option<Time>,
}

#[derive(Clone, Copy, Debug)]
struct Heard {
    at: Time,
    heartbeat: NodeHeartbeat,
}

impl Peers {
    pub fn new(now: Time) -> Self {
        Self {
            last_turn: now,
            next_heartbeat: now,
            told: Revision(0),
            heard: BTreeMap::new(),
            asked: None,
        }
    }
}

impl<R> Core<R> {
    /// A sign of life of another node.
    pub(super) fn heartbeat(
        &mut self,
        from: NodeId,
        heartbeat: NodeHeartbeat,
        turn: &mut Turn<'_, R>,
    ) {
        let Some(view) = self.view.clone().filter(|view| view.nodes.contains_key(&from)) else {
            return;
        };
        if view.is_barred(from) {
            // It is told so, and is no sign of life.
            self.view_requested(from, heartbeat.revision, turn);
            return;
        }
        self.peers.heard.insert(from, Heard { at: turn.now, heartbeat });
        if heartbeat.room < self.rooms.of(from) {
            // Copies to it that did not fit need not wait for their next attempt.
            self.replicas.iter_mut().for_each(|replica| replica.retry_copies(turn.now));
        }
        self.rooms.note(from, heartbeat.room);
        turn.flow.heard(from, heartbeat.load, turn.now);
        turn.clocks.heard(from, &heartbeat.clock, turn.now);
        if let Some(health) = &mut self.health {
            health.beat(from, heartbeat.disk_ok, turn.now);
        }
        let is_waiting =
            self.peers.asked.is_some_and(|asked| turn.now.since(asked) < VIEW_PATIENCE);
        if !is_waiting {
            self.ask_again(from, turn);
        }
    }

    /// Heartbeats of groups at rest that another node leads.
    pub(super) fn group_heartbeats(
        &mut self,
        from: NodeId,
        sent: Time,
        heartbeats: Vec<GroupHeartbeat>,
        turn: &mut Turn<'_, R>,
    ) {
        if !self.may_speak(from) {
            return;
        }
        let mut answers = Vec::with_capacity(heartbeats.len());
        for heartbeat in heartbeats {
            let Some(replica) = self.replicas.get_mut(heartbeat.group) else { continue };
            let is_theirs = replica.may_speak_for(from, heartbeat.from);
            match is_theirs.then(|| replica.heartbeat(&heartbeat, sent, turn.now)).flatten() {
                Some(answer) => answers.push(answer),
                None => {
                    replica.step(from, heartbeat.request(sent), turn);
                    self.dirty.insert(heartbeat.group);
                }
            }
        }
        if !answers.is_empty() {
            let message = PeerMessage::GroupHeartbeatAnswers { sent: turn.now, answers };
            turn.effects.push(Effect::Send { to: from, message });
        }
    }

    /// The answers of another node to such heartbeats.
    pub(super) fn group_heartbeat_answers(
        &mut self,
        from: NodeId,
        sent: Time,
        answers: Vec<GroupHeartbeat>,
        turn: &mut Turn<'_, R>,
    ) {
        if !self.may_speak(from) {
            return;
        }
        for answer in answers {
            let Some(replica) = self.replicas.get_mut(answer.group) else { continue };
            let is_theirs = replica.may_speak_for(from, answer.from);
            if !is_theirs || !replica.heartbeat_answer(&answer, sent, turn.now) {
                replica.step(from, answer.answer(sent), turn);
                self.dirty.insert(answer.group);
            }
        }
    }

    /// Asks a node for its view if that is newer. One is asked at a time, however many say that there is news.
    pub(super) fn ask_again(&mut self, node: NodeId, turn: &mut Turn<'_, R>) {
        let known = self.view_revision();
        let heard = self.peers.heard.get(&node);
        let has_news = heard.is_some_and(|heard| heard.heartbeat.revision > known);
        self.peers.asked = has_news.then_some(turn.now);
        if has_news {
            let message = PeerMessage::ViewRequest { known };
            turn.effects.push(Effect::Send { to: node, message });
        }
    }

    /// Another node asks for a newer view. It is sent what it missed if that is known here, and else everything.
    pub(super) fn view_requested(&mut self, from: NodeId, known: Revision, turn: &mut Turn<'_, R>) {
        let Some(view) = self.view.clone().filter(|view| view.revision > known) else { return };
        let changes = turn.view_changes.between(known, view.revision);
        let message = match changes.filter(|_| view.level >= Level::THIRD) {
            Some(changes) => {
                PeerMessage::ViewChanges { changes, checksum: self.view_record.checksum(&view) }
            }
            None => PeerMessage::View(view),
        };
        turn.effects.push(Effect::Send { to: from, message });
    }

    /// Another node has sent a view. Returns whether it was adopted; if not, the node is not asked again at once.
    pub(super) fn view_arrived(
        &mut self,
        from: NodeId,
        view: Arc<ClusterState>,
        turn: &mut Turn<'_, R>,
    ) -> bool {
        let (before, offered) = (self.view_revision(), view.revision);
        self.adopt_view(view, Some(from), turn);
        if self.view_revision() >= offered {
            self.ask_again(from, turn);
        }
        self.view_revision() > before
    }

    /// Follows the way to a newer view. If it does not go on from the view here, the whole view is asked for.
    pub(super) fn follow_changes(
        &mut self,
        from: NodeId,
        changes: Vec<ViewChange>,
        checksum: u64,
        turn: &mut Turn<'_, R>,
    ) {
        let Some(view) = self.view.clone() else { return };
        if changes.last().is_none_or(|last| last.to <= view.revision) {
            return;
        }
        match changed(&view, &changes, checksum) {
            Some(next) => {
                if self.view_arrived(from, Arc::new(next), turn) {
                    changes.into_iter().for_each(|change| turn.view_changes.push(change));
                }
            }
            None => {
                let message = PeerMessage::ViewRequest { known: Revision(0) };
                turn.effects.push(Effect::Send { to: from, message });
            }
        }
    }

    pub(super) fn view_revision(&self) -> Revision {
        self.view.as_ref().map_or(Revision(0), |view| view.revision)
    }

    /// Whether a node was heard lately and its disk is well: only such a one is given leaderships.
    pub(super) fn is_fit(&self, node: NodeId, now: Time) -> bool {
        self.peers.heard.get(&node).is_some_and(|heard| {
            heard.heartbeat.disk_ok
                && now.since(heard.at) < self.settings.node_heartbeat * FRESH_INTERVALS
        })
    }

    /// Whether a node is to be given leaderships: one that is well, not in maintenance, has room on its disk and
    /// is not behind with its writes.
    pub(super) fn may_lead(&self, node: NodeId, now: Time) -> bool {
        let is_behind = |heard: &Heard| heard.heartbeat.load.pace == Pace::Behind;
        self.is_fit(node, now)
            && !self.is_spared(node)
            && !self.peers.heard.get(&node).is_some_and(is_behind)
    }

    /// Whether a node leads only what nobody else can.
    pub(super) fn is_spared(&self, node: NodeId) -> bool {
        let in_maintenance = |view: &Arc<ClusterState>| view.maintenance.contains(&node);
        self.view.as_ref().is_some_and(in_maintenance)
            || (self.level() >= Level::SECOND && self.rooms.of(node) != DiskRoom::Enough)
    }

    /// Measures how well this node keeps up with writes. The others hear of a change with this tick.
    pub(super) fn tick_flow(&mut self, turn: &mut Turn<'_, R>) {
        let unapplied = self.replicas.iter().map(Replica::unapplied_bytes).sum();
        let backlog =
            Pressure::of(Limit::ApplyBacklog, unapplied, turn.settings.unapplied_bytes_max);
        if let Some(load) = turn.flow.measure(backlog, turn.now) {
            turn.effects.push(Effect::LoadChanged(load));
            if turn.level >= Level::SEVENTH {
                self.peers.next_heartbeat = turn.now;
            }
        }
    }

    /// Sends signs of life and, on group 0's leader, judges the others'.
    pub(super) fn tick_peers(&mut self, turn: &mut Turn<'_, R>) {
        let Some(view) = self.view.clone() else { return };
        // The others hear at once that group 0 has moved on.
        let news = self.leads_group0() && self.peers.told < view.revision;
        if turn.now < self.peers.next_heartbeat && !news {
            return;
        }
        self.peers.next_heartbeat = turn.now + self.settings.node_heartbeat;
        let tells_more = view.level >= Level::SECOND || turn.faults.level_ignored();
        self.peers.told = view.revision;
        let disk_ok = self.disk.waiting(turn.now) < self.settings.disk_stall;
        let heartbeat = NodeHeartbeat {
            revision: view.revision,
            disk_ok,
            epoch: view.epoch(),
            led: self.led_partitions(turn.now),
            misrouted_per_mille: self.misrouted_per_mille,
            room: if tells_more { self.rooms.here } else { DiskRoom::Enough },
            clock: ClockSample::default(),
            load: if view.level >= Level::SEVENTH { turn.flow.here() } else { Load::default() },
            is_voteless: view.level >= Level::EIGHTH
                && self
                    .replicas
                    .get(GroupId::CLUSTER)
                    .is_some_and(|it| !it.summary().remnant().can_vote()),
        };
        self.peers.heard.insert(self.node, Heard { at: turn.now, heartbeat });
        for &to in view.nodes.keys().filter(|&&node| node != self.node) {
            let clock = match tells_more {
                true => turn.clocks.sample_for(to, turn.now),
                false => ClockSample::default(),
            };
            let message = PeerMessage::Heartbeat(NodeHeartbeat { clock, ..heartbeat });
            turn.effects.push(Effect::Send { to, message });
        }
        self.judge(disk_ok, turn);
    }

    /// The last sign of life of a node, this one included.
    pub(super) fn last_heartbeat(&self, node: NodeId) -> Option<NodeHeartbeat> {
        self.peers.heard.get(&node).map(|heard| heard.heartbeat)
    }

    /// How the partitions do that this node leads.
    fn led_partitions(&self, now: Time) -> LedPartitions {
        let mut led = LedPartitions::default();
        let Some(view) = &self.view else { return led };
        let partitions = self.replicas.iter().filter(|it| it.group() != GroupId::CLUSTER);
        for replica in partitions.filter(|replica| replica.is_leader()) {
            let is_fit = |node| node == self.node || self.is_fit(node, now);
            let voters = replica.voters_at_a_glance(is_fit, now);
            led.count += 1;
            led.backlog += voters.backlog;
            let short = voters.healthy < view.members(replica.group()).len();
            led.under_replicated += u32::from(short);
        }
        led
    }

    fn judge(&mut self, disk_ok: bool, turn: &mut Turn<'_, R>) {
        let leads = self.replicas.get(GroupId::CLUSTER).is_some_and(|it| it.is_leader());
        if !leads {
            self.health = None;
            return;
        }
        let settings = HealthSettings {
            interval: self.settings.node_heartbeat,
            suspect_misses: self.settings.suspect_misses,
            down_misses: self.settings.down_misses,
        };
        let node = self.node;
        let Some(view) = self.view.clone() else { return };
        let health = self.health.get_or_insert_with(|| HealthMonitor::new(settings));
        health.beat(node, disk_ok, turn.now);
        let recorded = view.nodes.iter().map(|(id, record)| (*id, record.health));
        let changes = health.judge(recorded, turn.now);
        if changes.is_empty() {
            return;
        }
        if let Some(replica) = self.touch(GroupId::CLUSTER) {
            let command = ClusterCommand::SetHealth(changes);
            replica.submit(Work::Cluster(command), None, turn);
        }
    }
}
