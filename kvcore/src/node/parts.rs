//! The parts of a core, and what they tell each other.

use placement::NodeId;

use super::control::Control;
use super::disk::DiskWatch;
use super::gauges::Gauges;
use super::host::Host;
use super::link::{ShardEffect, ShardEvent};
use super::post::{Hub, Spoke};
use super::shard::Shard;
use crate::event::Effect;
use crate::group::Turn;
use crate::identity::Incarnation;
use crate::ids::GroupId;
use crate::mail::{Letter, Mail};
use crate::message::PeerMessage;

/// The parts of a core.
pub(super) struct Parts<R> {
    pub seat: Seat<R>,
    pub shard: Shard<R>,
    pub disk: DiskWatch<R>,
    pub gauges: Gauges,
    /// The response to group 0's heartbeat, until the next pulse.
    pub group0_answer: Option<Effect<R>>,
}

/// Where a shard runs.
pub(super) enum Seat<R> {
    /// On the control's thread.
    Beside(Box<Control<R>>, Hub),
    /// On another.
    Apart(Spoke),
}

impl<R> Parts<R> {
    /// The control, if it is in this core.
    pub fn control(&self) -> Option<&Control<R>> {
        match &self.seat {
            Seat::Beside(control, _) => Some(control),
            Seat::Apart(_) => None,
        }
    }

    /// The hosts, in the order of their groups.
    pub fn hosts(&self) -> impl Iterator<Item = &Host<R>> {
        self.control().map(|control| &control.host).into_iter().chain([&self.shard.host])
    }

    pub fn hosts_mut(&mut self) -> impl Iterator<Item = &mut Host<R>> {
        let group0 = match &mut self.seat {
            Seat::Beside(control, _) => Some(&mut control.host),
            Seat::Apart(_) => None,
        };
        group0.into_iter().chain([&mut self.shard.host])
    }

    /// The turn's batch is written.
    pub fn written(&mut self, effects: &mut Vec<Effect<R>>) {
        if let Seat::Beside(control, _) = &mut self.seat {
            control.host.written(&mut self.disk, effects);
        }
        self.shard.host.written(&mut self.disk, effects);
    }

    pub fn host(&mut self, group: GroupId) -> &mut Host<R> {
        match &mut self.seat {
            Seat::Beside(control, _) if group == GroupId::CLUSTER => &mut control.host,
            Seat::Beside(..) | Seat::Apart(_) => &mut self.shard.host,
        }
    }

    /// Whether the node has stopped taking part in anything.
    pub fn is_fenced(&self) -> bool {
        match &self.seat {
            Seat::Beside(control, _) => control.is_fenced(),
            Seat::Apart(spoke) => spoke.is_fenced,
        }
    }

    /// The shell has fenced the node.
    pub fn fence(&mut self) {
        match &mut self.seat {
            Seat::Beside(control, _) => control.fenced_by_shell(),
            Seat::Apart(spoke) => spoke.is_fenced = true,
        }
    }

    /// The shell has admitted a process of another node.
    pub fn peer_admitted(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        turn: &mut Turn<'_, R>,
    ) {
        match &mut self.seat {
            Seat::Beside(control, _) => control.peer_admitted(node, incarnation, turn),
            Seat::Apart(spoke) => {
                if let Some(change) = spoke.peer_admitted(node, incarnation) {
                    self.shard.handle(ShardEvent::Changed(change), turn);
                }
            }
        }
    }

    /// Takes mail from another shard.
    pub fn mail(&mut self, Mail(letter): Mail, turn: &mut Turn<'_, R>) {
        match (&mut self.seat, letter) {
            (Seat::Apart(spoke), Letter::News(news)) => {
                spoke.read(&news, turn);
                for change in &news.changes {
                    self.shard.handle(ShardEvent::Changed(change.clone()), turn);
                }
                turn.rooms = self.shard.host.peers.rooms.clone();
            }
            (Seat::Beside(control, _), Letter::Reports(reports)) => {
                control.handle(ShardEffect::Reports(reports), turn);
            }
            (Seat::Beside(_, hub), Letter::Remnants(remnants)) => hub.answered(remnants),
            (_, letter) => unreachable!("mail for another shard: {letter:?}"),
        }
    }

    /// Delivers the control's events to the shards and their effects to the control, until there are none.
    pub fn exchange(&mut self, turn: &mut Turn<'_, R>) {
        let Seat::Beside(control, hub) = &mut self.seat else { return };
        loop {
            if let Some(mut remnants) = hub.conclude() {
                remnants.extend(self.shard.remnants());
                remnants.sort_unstable_by_key(|(partition, _)| *partition);
                control.handle(ShardEffect::Remnants(remnants), turn);
            }
            let Some(event) = control.next_for_shard() else { return };
            match &event {
                ShardEvent::Changed(change) => hub.forward(change),
                ShardEvent::RemnantsWanted => hub.inquire(),
                ShardEvent::Reconcile | ShardEvent::Tick { .. } | ShardEvent::LedWanted => {}
            }
            match self.shard.handle(event, turn) {
                Some(ShardEffect::Led(led)) => {
                    control.handle(ShardEffect::Led(self.gauges.add_led_apart(led)), turn);
                }
                Some(effect) => control.handle(effect, turn),
                None => {}
            }
        }
    }

    /// Advances the replicas by so many Raft ticks, and does the periodic work.
    pub fn tick(&mut self, ticks: u128, turn: &mut Turn<'_, R>) {
        self.disk.show_typical(turn.now);
        let stall = turn.settings.scaled(turn.settings.disk_stall);
        turn.is_disk_stalled = self.disk.waiting(turn.now) >= stall;
        turn.is_disk_slow = turn.is_disk_stalled && self.disk.typical(turn.now) >= stall / 4;
        turn.effects.extend(self.group0_answer.take_if(|_| turn.is_pulse));
        match &mut self.seat {
            Seat::Beside(control, hub) => {
                hub.is_due = true;
                control.host.tick_replicas(ticks, turn);
                let backlog = self.shard.tick_replicas(ticks, turn);
                control.measure_flow(backlog + self.gauges.unapplied_bytes_apart(), turn);
                control.measure_logs(self.gauges.retained(), turn);
                control.begin_tick(turn);
                self.exchange(turn);
                if let Seat::Beside(control, _) = &mut self.seat {
                    control.end_tick(turn);
                }
                self.exchange(turn);
            }
            Seat::Apart(spoke) => {
                self.gauges.show_unapplied_bytes(self.shard.tick_replicas(ticks, turn));
                let reconciled = self.shard.handle(ShardEvent::Reconcile, turn);
                if let Some(ShardEffect::Reports(reports)) = reconciled {
                    turn.effects.push(to_control(Letter::Reports(reports)));
                }
                self.shard
                    .handle(ShardEvent::Tick { cluster_ms: spoke.clock.unix_ms(turn.now) }, turn);
                if turn.is_pulse {
                    self.gauges.show_led(self.shard.led_partitions(turn.now));
                }
            }
        }
    }

    /// What follows from the groups' turns for the node. Returns whether any group was driven.
    pub fn after_drive(&mut self, turn: &mut Turn<'_, R>) -> bool {
        let mut has_moved = false;
        match &mut self.seat {
            Seat::Beside(control, _) => {
                let has_group0_moved = control.host.after_drive(turn);
                has_moved |= self.shard.host.after_drive(turn) || has_group0_moved;
                if has_group0_moved {
                    control.cluster_moved(turn);
                    self.exchange(turn);
                }
            }
            Seat::Apart(spoke) => {
                has_moved |= self.shard.host.after_drive(turn);
                if spoke.take_inquiry() {
                    turn.effects.push(to_control(Letter::Remnants(self.shard.remnants())));
                }
            }
        }
        self.leave_out_barred(turn.effects);
        has_moved
    }

    /// A node that was given up and runs all the same has no part in any group, and so never applies its own
    /// removal: its data stays as it was.
    fn leave_out_barred(&self, effects: &mut Vec<Effect<R>>) {
        let host = &self.shard.host;
        if host.view.as_ref().is_some_and(|view| view.departed.values().any(|it| it.is_lost)) {
            effects.retain(|effect| match effect {
                Effect::Send {
                    to,
                    message:
                        PeerMessage::Raft { .. }
                        | PeerMessage::GroupHeartbeats { .. }
                        | PeerMessage::SleepHeartbeat(_),
                } => !host.is_barred(*to),
                _ => true,
            });
        }
    }
}

fn to_control<R>(letter: Letter) -> Effect<R> {
    Effect::Mail { shard: 0, mail: Mail(letter) }
}
