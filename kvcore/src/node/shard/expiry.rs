//! Removing what has expired, from a few partitions at a time: a million keys may expire in the same minute.

use crate::group::Turn;
use crate::ids::GroupId;
use crate::level::Level;
use crate::node::host::Host;

/// Partitions that are looked into with a tick. Readers do not see what has expired, so removing it must not keep
/// others waiting.
const LOOKS_PER_TICK: usize = 4;
/// The same while there are some where removing has fallen behind.
const LATE_LOOKS_PER_TICK: usize = 16;

/// Takes the partitions in turn.
#[derive(Debug)]
pub(super) struct ExpiryRound {
    /// The partition that was searched last.
    last: GroupId,
}

impl Default for ExpiryRound {
    fn default() -> Self {
        Self { last: GroupId::CLUSTER }
    }
}

impl ExpiryRound {
    /// Looks for what has expired in the partitions that are led here, one after another.
    pub fn tick<R>(&mut self, host: &mut Host<R>, turn: &mut Turn<'_, R>) {
        if turn.level < Level::TTL_AND_BATCHES {
            return;
        }
        let all = host.replicas.awake_after(self.last);
        let [looks, late_looks] =
            [LOOKS_PER_TICK, LATE_LOOKS_PER_TICK].map(|it| host.shards().share(it));
        let mut due: Vec<GroupId> = Vec::new();
        for replica in all.filter(|replica| replica.expiry.has_expired(&replica.raft, turn)) {
            if due.len() < looks || replica.expiry.is_late_to_remove(&replica.raft, turn) {
                due.push(replica.raft.group);
            }
            if due.len() == late_looks {
                break;
            }
        }
        for group in due {
            self.last = group;
            if let Some(replica) = host.replicas.get_mut(group) {
                replica.expiry.start_search(&replica.raft, turn);
            }
        }
    }
}
