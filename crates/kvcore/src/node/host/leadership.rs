//! Decides which leaderships to transfer to other nodes.

use std::sync::Arc;

use placement::NodeId;

use super::Host;
use crate::cluster::ClusterState;
use crate::flow::Pressure;
use crate::group::{Replica, Turn, successor};
use crate::ids::{GroupId, ReplicaId};
use crate::level::Level;
use crate::message::FreeSpace;
use crate::time::Time;

/// The maximum number of concurrent non-urgent leadership transfers per node.
const TRANSFERS_MAX: usize = 16;

impl<R> Host<R> {
    /// Starts the leadership transfers that are due:
    ///
    /// - All leaderships, without a limit, if the node is shutting down or its disk stalls.
    /// - The leadership of a replica that is outside its configuration or has unreadable data.
    /// - All leaderships, a few at a time, if the node is in maintenance, low on disk space or
    ///   behind with its writes.
    /// - Any leadership that belongs to a healthy primary on another node.
    pub fn tick_leaderships(&mut self, turn: &mut Turn<'_, R>) {
        let transfer_all = self.is_handing_over || turn.is_disk_stalled;
        // Below this level, peers do not report their load, so they may be no better.
        let is_behind = turn.flow.should_hand_over(turn.now)
            && (turn.level >= Level::FLOW_CONTROL || turn.flow.store == Pressure::STALLED);
        let avoids_leading = self.avoids_leading(self.node) || is_behind;
        let all: Vec<GroupId>;
        let groups = if transfer_all || avoids_leading {
            all = self.replicas.iter().map(|it| it.raft.group).collect();
            &all
        } else {
            &self.checked
        };
        let mut in_progress = self.transferring.len();
        let in_progress_max = self.shards().share(TRANSFERS_MAX);
        let mut moves = Vec::new();
        for group in groups {
            let Some(replica) = self.replicas.get(*group) else { continue };
            if !replica.raft.is_leader() || !replica.leadership.may_transfer(turn.now) {
                continue;
            }
            // If all disks are slow, leaderships would otherwise move in circles.
            let is_better = |node| {
                self.is_handing_over
                    || !(turn.is_disk_slow && self.peers.has_stalled(node, turn.now))
            };
            let node_of = |id| replica.raft.node_of(id).filter(|node| is_better(*node));
            let is_healthy =
                |id| node_of(id).is_some_and(|node| self.peers.is_healthy(node, turn.now));
            let may_lead = |id| node_of(id).is_some_and(|node| self.may_lead(node, turn.now));
            let outside = !replica.raft.configuration().is_staying_voter(replica.raft.id)
                && !replica.raft.configuration().is_joint();
            if transfer_all
                || replica.raft.is_damaged()
                || (outside && !turn.faults.leader_outside_serves())
            {
                let to = successor(&replica.raft, may_lead)
                    .or_else(|| successor(&replica.raft, is_healthy));
                moves.extend(to.map(|to| (*group, to)));
            } else if replica.leadership.is_backing_off(turn.now) {
                continue;
            } else if avoids_leading && in_progress < in_progress_max {
                if let Some(to) = successor(&replica.raft, may_lead) {
                    in_progress += 1;
                    moves.push((*group, to));
                }
            } else if in_progress < in_progress_max
                && let Some(primary) = self.preferred_leader(*group, replica, turn)
            {
                in_progress += 1;
                moves.push((*group, primary));
            }
        }
        for (group, to) in moves {
            if let Some(replica) = self.touch(group) {
                replica.leadership.transfer(&mut replica.raft, to, None, turn);
            }
        }
    }

    /// Aborts the leadership transfers that have timed out. The timeout can be shorter than a tick.
    pub fn abort_overdue_leader_transfers(&mut self, turn: &mut Turn<'_, R>) {
        for group in self.transferring.clone() {
            if let Some(replica) = self.touch(group) {
                replica.leadership.end_overdue_transfer(&mut replica.raft, turn);
            }
        }
    }

    /// Returns the group's primary, if it is not the current leader and can take over immediately.
    fn preferred_leader(
        &self,
        group: GroupId,
        replica: &Replica<R>,
        turn: &Turn<'_, R>,
    ) -> Option<ReplicaId> {
        let primary = self.view.as_ref()?.members(group).first()?;
        let wanted = primary.replica != replica.raft.id
            && replica.leadership.has_led_long_enough(turn.now, turn.settings)
            && replica.raft.configuration().is_staying_voter(primary.replica)
            && (replica.raft.is_caught_up(primary.replica)
                || replica.leadership.latencies.keeps_up(primary.replica, turn))
            && self.may_lead(primary.node, turn.now)
            && !(self.peers.has_stalled(primary.node, turn.now)
                && self.peers.has_stalled(self.node, turn.now));
        wanted.then_some(primary.replica)
    }

    /// Whether a node should receive leaderships: it is healthy, is not in maintenance, has enough
    /// free space, and keeps up with writes.
    fn may_lead(&self, node: NodeId, now: Time) -> bool {
        self.peers.is_healthy(node, now)
            && !self.avoids_leading(node)
            && !self.peers.is_behind(node)
    }

    /// Whether a node should lead only groups that no other node can lead, because it is in
    /// maintenance or low on disk space.
    fn avoids_leading(&self, node: NodeId) -> bool {
        let in_maintenance = |view: &Arc<ClusterState>| view.maintenance.contains(&node);
        self.view.as_ref().is_some_and(in_maintenance)
            || (self.level() >= Level::DISK_REPORTS
                && self.peers.free_space.of(node) != FreeSpace::Enough)
    }
}
