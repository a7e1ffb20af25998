//! Sending and receiving node heartbeats, which carry liveness, load, clock samples and the view
//! revision.

use std::time::Duration;

use placement::NodeId;

use super::Control;
use crate::clocks::ClockSample;
use crate::cluster::{ClusterCommand, ClusterState, HealthMonitor, HealthSettings};
use crate::event::Effect;
use crate::flow::log_space::RetainedLogs;
use crate::flow::{Limit, Pace, Pressure};
use crate::group::Turn;
use crate::health::{HealthReport, Received};
use crate::message::{LedPartitions, NodeHeartbeat, PeerMessage};
use crate::shard_message::Change;

/// How long to wait for a requested view before sending the request to another node.
const VIEW_REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

impl<R> Control<R> {
    /// Handles a peer's heartbeat.
    pub fn handle_heartbeat(
        &mut self,
        from: NodeId,
        heartbeat: NodeHeartbeat,
        turn: &mut Turn<'_, R>,
    ) {
        let Some(view) = self.host.view.clone().filter(|view| view.nodes.contains_key(&from))
        else {
            return;
        };
        if view.is_evicted(from) {
            // Send the view, so that the node learns of its eviction. Its heartbeat does not count
            // as liveness.
            self.view_requested(from, heartbeat.revision, turn);
            return;
        }
        self.announce(Change::Heartbeat(from, Box::new(heartbeat)), turn);

        let lateness_max = turn.settings.election_timeout * 3 / 4;
        let received = Received {
            report: heartbeat.health,
            disk_ok: heartbeat.disk_ok,
            at: turn.now,
            overdue_at: turn.now + heartbeat_interval(&view, turn) + lateness_max,
        };
        if self.monitor.peers.note_heartbeat(from, received) {
            self.publish_health(turn);
        }

        let stretch = heartbeat_stretch(&view, turn);
        turn.flow.record_peer(from, heartbeat.load, turn.now + stretch);
        turn.flow.log_space.record_peer(from, heartbeat.log_pressure);
        let timeline = turn.clocks.timeline_id();
        let has_peer_started = turn.clocks.record_sample(from, &heartbeat.clock, turn.now);
        // Stamped writes wait until the nodes know that they share a timeline.
        if has_peer_started || turn.clocks.timeline_id() != timeline {
            self.next_heartbeat = turn.now;
        }
        if let Some(health) = &mut self.health {
            health.record_heartbeat(from, heartbeat.disk_ok, turn.now);
        }
        let is_waiting = self
            .view_requested_at
            .is_some_and(|requested_at| turn.now.since(requested_at) < VIEW_REQUEST_TIMEOUT);
        if !is_waiting {
            self.request_view_if_newer(from, turn);
        }
    }

    /// Measures this node's write load. A change triggers a heartbeat in this tick.
    pub fn measure_flow(&mut self, shard_bytes: u64, turn: &mut Turn<'_, R>) {
        let unapplied = shard_bytes + self.host.unapplied_bytes();
        let backlog =
            Pressure::of(Limit::ApplyBacklog, unapplied, turn.settings.unapplied_bytes_max);
        if let Some(load) = turn.flow.measure(backlog, turn.now) {
            turn.effects.push(Effect::LoadChanged(load));
            self.next_heartbeat = turn.now;
        }
    }

    /// Compares the logs of all shards with their disk budget. A significant rise triggers a
    /// heartbeat in this tick.
    pub fn measure_logs(&mut self, logs: RetainedLogs, turn: &mut Turn<'_, R>) {
        if turn.flow.log_space.measure(logs) {
            self.next_heartbeat = turn.now;
        }
    }

    /// Whether heartbeats are due. Group 0's leader announces a new view revision without waiting
    /// for the interval.
    pub fn is_heartbeat_due(&self, turn: &Turn<'_, R>) -> bool {
        let now = if turn.is_heartbeat_tick() { turn.now + turn.settings.tick } else { turn.now };
        self.host.view.is_some() && (now >= self.next_heartbeat || self.has_unannounced_view())
    }

    /// Whether this node leads group 0, and its peers have not heard of its view yet.
    pub fn has_unannounced_view(&self) -> bool {
        self.leads_group0() && self.announced < self.host.view_revision()
    }

    /// Sends a heartbeat to every peer. On group 0's leader, also evaluates the health of all
    /// nodes.
    pub fn send_heartbeats(&mut self, led: LedPartitions, turn: &mut Turn<'_, R>) {
        let Some(view) = self.host.view.clone() else { return };
        self.next_heartbeat = turn.now + heartbeat_interval(&view, turn);
        self.announced = view.revision;
        self.is_partition_leader = led.count > 0;

        let disk_ok = !turn.is_disk_stalled;
        let mut load = turn.flow.local();
        if self.host.is_handing_over {
            // Otherwise peers would transfer the leaderships back to this node.
            load.pace = Pace::Behind;
        }

        let heartbeat = NodeHeartbeat {
            revision: view.revision,
            disk_ok,
            epoch: view.epoch(),
            led,
            misrouted_per_mille: self.misrouted_per_mille,
            free_space: self.host.peers.free_space.local,
            clock: ClockSample::default(),
            load,
            is_voteless: self
                .group0()
                .is_some_and(|it| !it.summary(None).surviving_replica().can_vote()),
            shards: self.host.shards(),
            log_pressure: turn.flow.log_space.local(),
            health: HealthReport::default(),
        };

        self.host.peers.record(self.host.node, heartbeat, turn);
        self.monitor.note_own_heartbeat(disk_ok, turn.now);

        for &to in view.nodes.keys().filter(|&&node| node != self.host.node) {
            let clock = turn.clocks.sample_for(to, turn.now);
            let sickness = self.host.peers.health.own;
            let health = self.monitor.report(to, sickness, self.host.is_handing_over, turn.now);
            let message = PeerMessage::Heartbeat(NodeHeartbeat { clock, health, ..heartbeat });
            turn.effects.push(Effect::Send { to, message });
        }

        self.evaluate_health(disk_ok, turn);
    }

    fn evaluate_health(&mut self, disk_ok: bool, turn: &mut Turn<'_, R>) {
        if !self.leads_group0() {
            self.health = None;
            return;
        }
        let settings = HealthSettings {
            interval: turn.settings.scaled(turn.settings.node_heartbeat),
            suspect_misses: turn.settings.suspect_misses,
            down_misses: turn.settings.down_misses,
        };
        let node = self.host.node;
        let Some(view) = self.host.view.clone() else { return };
        let health = self.health.get_or_insert_with(|| HealthMonitor::new(settings));
        health.settings = settings;
        health.record_heartbeat(node, disk_ok, turn.now);
        let recorded = view.nodes.iter().map(|(id, record)| (*id, record.health));
        let changes = health.evaluate(recorded, turn.now);
        if !changes.is_empty() {
            self.propose(ClusterCommand::SetHealth(changes), turn);
        }
    }
}

/// Returns how much longer the heartbeat interval is than in a small cluster.
pub(super) fn heartbeat_stretch<R>(view: &ClusterState, turn: &Turn<'_, R>) -> Duration {
    heartbeat_interval(view, turn).saturating_sub(turn.settings.node_heartbeat)
}

fn heartbeat_interval<R>(view: &ClusterState, turn: &Turn<'_, R>) -> Duration {
    turn.settings.node_heartbeat_for(view.nodes.len())
}
