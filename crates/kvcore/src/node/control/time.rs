//! Keeps the node's time in line with the cluster's, and publishes it.

use super::Control;
use crate::clocks::Standing;
use crate::group::Turn;

impl<R> Control<R> {
    /// Records a wall clock reading. A step triggers a heartbeat in the next tick.
    pub fn read_clock(&mut self, unix_ms: u64, turn: &mut Turn<'_, R>) {
        if turn.clocks.record_wall_clock(unix_ms, turn.now) {
            self.next_heartbeat = turn.now;
        }
    }

    /// Advances the cluster's time. It runs first in a tick, because the replicas depend on it.
    pub fn tick_time(&mut self, turn: &mut Turn<'_, R>) {
        let node = self.host.node;
        let view = self.host.view.as_ref();
        let peers = view.map_or(0, |view| {
            view.nodes.keys().filter(|it| **it != node && !view.is_evicted(**it)).count()
        });
        let standing = Standing {
            node,
            members: peers + 1,
            has_view: view.is_some(),
            ring_activated_ms: view.map_or(0, |view| view.ring.activated_at_ms()),
            is_leader: self.is_partition_leader,
            is_replicated: view.is_some_and(|view| view.ring.replication_factor().as_usize() > 1),
        };
        if turn.clocks.tick(standing, turn.now) {
            self.next_heartbeat = turn.now;
        }
        self.clock.publish(turn.clocks, turn.now);
    }
}
