//! The parts of a core, and the delivery of messages between them.

use migration::Plan;
use placement::NodeId;

use super::control::Control;
use super::disk::DiskMonitor;
use super::follow_up::FollowUp;
use super::gauges::Gauges;
use super::host::Host;
use super::remote::{RemoteControl, RemoteShards, to_control};
use super::shard::Shard;
use crate::event::Effect;
use crate::group::Turn;
use crate::identity::Incarnation;
use crate::ids::GroupId;
use crate::message::PeerMessage;
use crate::shard_message::{ControlMessage, Payload, ShardMessage, ShardReport};
use crate::time::Time;

/// One shard, its disk monitor and, in the first core, the control.
pub(super) struct Parts<R> {
    pub link: ControlLink<R>,
    pub shard: Shard<R>,
    pub disk: DiskMonitor<R>,
    pub gauges: Gauges,
    pub follow_up: FollowUp,
    /// The response to group 0's heartbeat, held until the next heartbeat tick.
    pub group0_response: Option<Effect<R>>,
}

/// Where the control runs, as seen from a shard.
pub(super) enum ControlLink<R> {
    /// On this thread. The shard is the node's first.
    Local(Box<Control<R>>, RemoteShards),
    /// On another thread.
    Remote(RemoteControl),
}

impl<R> Parts<R> {
    /// Returns the control, if this core has it.
    pub fn control(&self) -> Option<&Control<R>> {
        match &self.link {
            ControlLink::Local(control, _) => Some(control),
            ControlLink::Remote(_) => None,
        }
    }

    /// Iterates over the hosts, starting with group 0's.
    pub fn hosts(&self) -> impl Iterator<Item = &Host<R>> {
        self.control().map(|control| &control.host).into_iter().chain([&self.shard.host])
    }

    pub fn hosts_mut(&mut self) -> impl Iterator<Item = &mut Host<R>> {
        let group0 = match &mut self.link {
            ControlLink::Local(control, _) => Some(&mut control.host),
            ControlLink::Remote(_) => None,
        };
        group0.into_iter().chain([&mut self.shard.host])
    }

    /// Notifies the hosts that the turn's batch is written.
    pub fn batch_written(&mut self, effects: &mut Vec<Effect<R>>) {
        if let ControlLink::Local(control, _) = &mut self.link {
            control.host.batch_written(&mut self.disk, effects);
        }
        self.shard.host.batch_written(&mut self.disk, effects);
    }

    pub fn host(&mut self, group: GroupId) -> &mut Host<R> {
        match &mut self.link {
            ControlLink::Local(control, _) if group == GroupId::CLUSTER => &mut control.host,
            ControlLink::Local(..) | ControlLink::Remote(_) => &mut self.shard.host,
        }
    }

    pub fn is_fenced(&self) -> bool {
        match &self.link {
            ControlLink::Local(control, _) => control.is_fenced(),
            ControlLink::Remote(control) => control.is_fenced,
        }
    }

    /// Records that the driver has fenced the node.
    pub fn fence(&mut self) {
        match &mut self.link {
            ControlLink::Local(control, _) => control.fenced_by_driver(),
            ControlLink::Remote(control) => control.is_fenced = true,
        }
    }

    /// Records that the driver has admitted an incarnation of a peer.
    pub fn peer_admitted(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        turn: &mut Turn<'_, R>,
    ) {
        match &mut self.link {
            ControlLink::Local(control, _) => control.peer_admitted(node, incarnation, turn),
            ControlLink::Remote(control) => {
                if let Some(change) = control.peer_admitted(node, incarnation) {
                    self.shard.handle(ControlMessage::Changed(change), turn);
                }
            }
        }
    }

    /// Handles a message from another core thread.
    pub fn receive(&mut self, ShardMessage(payload): ShardMessage, turn: &mut Turn<'_, R>) {
        match (&mut self.link, payload) {
            (ControlLink::Remote(control), Payload::ToShard(update)) => {
                control.copy_state(&update, turn);
                for message in &update.messages {
                    self.shard.handle(message.clone(), turn);
                }
                turn.free_space = self.shard.host.peers.free_space.clone();
            }
            (ControlLink::Local(control, _), Payload::ToControl(report)) => {
                control.handle(report, turn)
            }
            (_, payload) => unreachable!("a message for another shard: {payload:?}"),
        }
    }

    /// Delivers the control's messages to the shards, until there are none.
    pub fn exchange(&mut self, turn: &mut Turn<'_, R>) {
        let ControlLink::Local(control, remote_shards) = &mut self.link else { return };
        loop {
            // A recovery check has each shard list its replicas and then pause. The local shard
            // responds last, because pausing it would also pause the control.
            if control.awaits_last_shard()
                && let Some(report) = self.shard.list_replicas()
            {
                control.handle(report, turn);
            }
            let Some(message) = control.next_message() else { return };
            remote_shards.push(&message);
            self.shard.handle(message, turn);
        }
    }

    /// Sends a shard's report to the control.
    fn report(&mut self, report: ShardReport, turn: &mut Turn<'_, R>) {
        match &mut self.link {
            ControlLink::Local(control, _) => control.handle(report, turn),
            ControlLink::Remote(_) => turn.effects.push(to_control(report)),
        }
    }

    /// Advances the replicas by `ticks` Raft ticks, and does the periodic work.
    pub fn tick(&mut self, ticks: u128, turn: &mut Turn<'_, R>) {
        self.disk.share_typical_sync(turn.now);
        let stall = turn.settings.scaled(turn.settings.disk_stall);
        turn.is_disk_stalled = self.disk.oldest_sync_wait(turn.now) >= stall;
        turn.is_disk_slow = turn.is_disk_stalled && self.disk.typical_sync(turn.now) >= stall / 4;
        turn.effects.extend(self.group0_response.take_if(|_| turn.is_heartbeat_tick()));

        // 1. Tick the replicas, and measure their backlog.
        match &mut self.link {
            ControlLink::Local(control, remote_shards) => {
                remote_shards.is_due = true;
                control.tick_time(turn);
                control.host.tick_replicas(ticks, turn);
                let backlog = self.shard.tick_replicas(ticks, turn);
                control.measure_flow(backlog + self.gauges.others_unapplied_bytes(), turn);
                control.measure_logs(self.gauges.retained(), turn);
                control.begin_tick(turn);
            }
            ControlLink::Remote(_) => {
                self.gauges.set_unapplied_bytes(self.shard.tick_replicas(ticks, turn));
            }
        }
        self.exchange(turn);

        // 2. Reconcile the partitions with the view.
        if let Some(report) = self.shard.reconcile(turn) {
            self.report(report, turn);
        }

        // 3. Advance plans, scrubs and expiry, and report on the partitions that this node leads.
        match &mut self.link {
            ControlLink::Local(control, _) => {
                control.end_tick(turn);
                self.shard.tick(turn);
                if control.is_heartbeat_due(turn) {
                    let led = self.gauges.add_others_led(self.shard.led_partitions(turn.now));
                    control.send_heartbeats(led, turn);
                }
            }
            ControlLink::Remote(_) => {
                self.shard.tick(turn);
                if turn.is_heartbeat_tick() {
                    self.gauges.set_led(self.shard.led_partitions(turn.now));
                }
            }
        }
        self.exchange(turn);
        self.note_moves_advanced(turn);
    }

    /// Does the part of a tick that moves and requested scrubs wait for.
    pub fn follow_up(&mut self, turn: &mut Turn<'_, R>) {
        if let Some(report) = self.shard.advance_moves(turn) {
            self.report(report, turn);
        }
        self.shard.continue_scrub(turn);

        if let ControlLink::Local(control, _) = &mut self.link {
            control.advance_plans(turn);
            if control.has_unannounced_view() {
                let led = self.gauges.add_others_led(self.shard.led_partitions(turn.now));
                control.send_heartbeats(led, turn);
            }
        }
        self.exchange(turn);
        self.note_moves_advanced(turn);
    }

    fn note_moves_advanced(&mut self, turn: &Turn<'_, R>) {
        let host = &self.shard.host;
        let nodes = host.view.as_ref().map_or(0, |view| view.nodes.len());
        self.follow_up.note_done(host.view_revision(), nodes, turn.now, turn.settings);
    }

    /// Requests a follow-up if a move, a plan or a requested scrub can take its next step.
    fn look_for_next_steps(&mut self, now: Time) {
        if self.shard.load.is_busy(now) {
            return;
        }

        let host = &self.shard.host;
        let has_new_plan_state = self.follow_up.is_behind(host.view_revision())
            && host.view.as_ref().is_some_and(|view| view.plans.iter().any(Plan::is_in_progress));

        let has_news = self.control().is_some_and(Control::has_unused_milestone);
        if has_new_plan_state
            || has_news
            || host.has_unreported_milestone()
            || self.shard.can_continue_scrub(now)
        {
            self.follow_up.request();
        }
    }

    /// Acts on what driving the groups has changed. Returns whether any group was driven.
    pub fn after_drive(&mut self, turn: &mut Turn<'_, R>) -> bool {
        let mut was_driven = false;
        match &mut self.link {
            ControlLink::Local(control, _) => {
                let was_group0_driven = control.host.after_drive(turn);
                was_driven |= self.shard.host.after_drive(turn) || was_group0_driven;
                if was_group0_driven {
                    control.group0_advanced(turn);
                    self.exchange(turn);
                }
            }
            ControlLink::Remote(_) => {
                was_driven |= self.shard.host.after_drive(turn);
                turn.effects.extend(self.shard.list_replicas().map(to_control));
            }
        }
        self.look_for_next_steps(turn.now);
        self.drop_messages_to_evicted(turn.effects);
        was_driven
    }

    /// Drops Raft traffic to evicted nodes. An evicted node that is still running then never
    /// applies its own removal, so its data stays intact.
    fn drop_messages_to_evicted(&self, effects: &mut Vec<Effect<R>>) {
        let host = &self.shard.host;
        if host.view.as_ref().is_some_and(|view| view.departed.values().any(|it| it.is_evicted)) {
            effects.retain(|effect| match effect {
                Effect::Send {
                    to,
                    message:
                        PeerMessage::Raft { .. }
                        | PeerMessage::GroupHeartbeats { .. }
                        | PeerMessage::SleepHeartbeat(_),
                } => !host.is_evicted(*to),
                _ => true,
            });
        }
    }
}
