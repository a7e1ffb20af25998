//! Feeds the [health monitor](crate::health), and distributes its verdicts.

use std::collections::BTreeMap;
use std::sync::Arc;

use migration::{Stage, Step};
use placement::NodeId;

use super::Control;
use super::heartbeats::heartbeat_stretch;
use crate::cluster::ClusterState;
use crate::event::Effect;
use crate::group::Turn;
use crate::health::{Link, LinkMonitor, Measurements, Segments, Signal, Stall};
use crate::ids::GroupId;
use crate::shard_message::Change;

impl<R> Control<R> {
    pub fn measure_health(&mut self, measured: Measurements, turn: &mut Turn<'_, R>) {
        let (Some(view), local) = (&self.host.view, self.host.node) else { return };
        let zone = |node| view.nodes.get(&node).map(|it| &it.registration.zone);
        let link = |(peer, round_trip)| Link {
            peer,
            round_trip,
            is_within_zone: zone(peer) == zone(local),
        };
        let links: Vec<_> = turn.clocks.round_trips(turn.now).map(link).collect();
        let delay = self
            .links
            .common_delay(&links, turn.now)
            .filter(|it| *it <= Signal::Link.margin() || !is_copying(view, local));
        // Spares are idle, and would make every member look slow.
        let is_comparable = |node| {
            turn.settings.compares_latencies
                && view.ring.topology().get(node).is_some()
                && self.host.peers.is_live(node, turn.now)
        };
        self.monitor.peers.retain(|node| view.nodes.contains_key(&node));
        self.monitor.heartbeat_stretch = heartbeat_stretch(view, turn);
        self.monitor.measure(measured, delay, is_comparable, turn.now);
        self.publish_health(turn);
    }

    pub fn note_segments(&mut self, sent: &BTreeMap<NodeId, Segments>, turn: &Turn<'_, R>) {
        let Some(view) = &self.host.view else { return };
        self.monitor.peers.note_segments(sent, |node| is_copying(view, node), turn.now);
    }

    pub fn note_stall(&mut self, stall: Option<Stall>, turn: &mut Turn<'_, R>) {
        self.monitor.stall = stall;
        self.publish_health(turn);
    }

    /// Starts to transfer all leaderships. Peers are notified now, because the node may exit before its
    /// next tick.
    pub fn hand_over(&mut self, turn: &mut Turn<'_, R>) {
        self.announce(Change::HandOver, turn);
        if let Some(last) = self.host.peers.last_heartbeat(self.host.node).filter(|it| it.disk_ok) {
            self.send_heartbeats(last.led, turn);
        }
    }

    pub(super) fn publish_health(&mut self, turn: &mut Turn<'_, R>) {
        let Some(view) = &self.host.view else { return };
        let local = self.host.node;
        for node in view.maintenance.iter().filter(|node| **node != local) {
            self.monitor.peers.pardon(*node);
        }
        self.monitor.note_maintenance(view.maintenance.contains(&local));
        if view.maintenance.contains(&local) {
            self.links = LinkMonitor::default();
        }

        let health = self.monitor.verdicts(local, turn.now);
        if health != *self.host.peers.health {
            if health.fitness(local) != self.host.peers.health.fitness(local) {
                self.next_heartbeat = turn.now;
            }
            let health = Arc::new(health);
            turn.effects.push(Effect::HealthChanged(Arc::clone(&health)));
            self.announce(Change::Health(health), turn);
        }
    }
}

/// Whether snapshots may be saturating a node's network.
fn is_copying(view: &ClusterState, node: NodeId) -> bool {
    let moves = view.plans.iter().filter(|it| it.is_moving()).flat_map(|it| &it.moves);
    moves.filter(|it| it.stage == Stage::Running(Step::Copying)).any(|mv| {
        view.members(GroupId::of_partition(mv.partition))
            .iter()
            .chain(&mv.gain)
            .any(|it| it.node == node)
    })
}
