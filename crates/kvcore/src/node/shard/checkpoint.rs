//! Stores the cluster's time while keys can expire. An idle partition logs no time, so after a stop of
//! all nodes with wrong clocks, its TTLs would otherwise start over from its last write.

use std::time::Duration;

use crate::group::Turn;
use crate::level::Level;
use crate::message::FreeSpace;
use crate::node::host::Host;
use crate::storage::WriteOp;
use crate::time::Time;

/// If the gap after a stop cannot be measured, TTLs are longer by up to this much besides.
const INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct TimeCheckpoints {
    next: Time,
}

impl TimeCheckpoints {
    /// All shards write the same key. A node without expiring keys, or without free space, writes nothing.
    pub fn tick<R>(&mut self, host: &Host<R>, turn: &mut Turn<'_, R>) {
        if turn.level < Level::TIMELINES || turn.now < self.next {
            return;
        }
        self.next = turn.now + INTERVAL;

        let has_ttls = host.replicas.iter().any(|it| it.raft.log().progress.state.expiring > 0);
        if has_ttls
            && host.peers.free_space.local == FreeSpace::Enough
            && let Some(checkpoint) = turn.clocks.checkpoint(turn.now)
        {
            turn.write(WriteOp::Time { checkpoint });
        }
    }
}
