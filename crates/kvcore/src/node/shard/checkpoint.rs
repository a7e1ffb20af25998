//! Stores the cluster's time while keys can expire. An idle partition logs no time, so after a stop of
//! all nodes with wrong clocks, its TTLs would otherwise start over from its last write.
//!
//! Each new timeline or offset is stored too, so that its [stamps](crate::stamp) can be renewed after a
//! stop of all nodes, and a step of the wall clocks does not count as downtime.

use std::time::Duration;

use crate::clocks::TimelineId;
use crate::group::Turn;
use crate::message::FreeSpace;
use crate::node::host::Host;
use crate::storage::WriteOp;
use crate::time::Time;

/// If the gap after a stop cannot be measured, TTLs are longer by up to this much besides.
const INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct TimeCheckpoints {
    next: Time,
    /// The timeline in the last checkpoint, and how far it was ahead of the wall time.
    stored: Option<(TimelineId, u64)>,
}

impl TimeCheckpoints {
    /// All shards write the same key. A node without free space writes nothing.
    pub fn tick<R>(&mut self, host: &Host<R>, turn: &mut Turn<'_, R>) {
        if host.peers.free_space.local != FreeSpace::Enough {
            return;
        }
        let Some(checkpoint) = turn.clocks.checkpoint(turn.now) else { return };

        let ahead_ms = checkpoint.timeline_ms.wrapping_sub(checkpoint.wall_ms);
        let current = Some((checkpoint.timeline, ahead_ms));
        let has_changed = self.stored != current;
        if !has_changed && turn.now < self.next {
            return;
        }
        self.next = turn.now + INTERVAL;

        let has_ttls = host.replicas.iter().any(|it| it.raft.log().progress.state.expiring > 0);
        if has_ttls || has_changed {
            self.stored = current;
            turn.write(WriteOp::Time { checkpoint });
        }
    }
}
