//! Schedules the removal of expired keys, a few partitions at a time, because a million keys may
//! expire in the same minute.

use super::load::ClientLoad;
use crate::group::Turn;
use crate::ids::GroupId;
use crate::node::host::Host;

/// The number of partitions searched per tick. Expired keys are already invisible to readers, so
/// removing them must not delay other work.
const SEARCHES_PER_TICK: usize = 4;
/// The higher limit for partitions with a backlog. While clients are busy, it applies only once removal
/// is late.
const LATE_SEARCHES_PER_TICK: usize = 16;

/// A round-robin cursor over the partitions.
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
    /// Starts a search for expired rows in the next few partitions that this shard leads, and in
    /// those whose writes have earned one.
    pub fn tick<R>(&mut self, host: &mut Host<R>, load: &ClientLoad, turn: &mut Turn<'_, R>) {
        let all = host.replicas.awake_after(self.last);
        let searches = host.shards().share(SEARCHES_PER_TICK);
        let is_idle = !load.is_busy(turn.now);
        let late_searches = match is_idle {
            true => LATE_SEARCHES_PER_TICK,
            false => host.shards().share(LATE_SEARCHES_PER_TICK),
        };

        let mut due = Vec::new();
        let mut scheduled = 0;
        let mut late = 0;
        for replica in all.filter(|replica| replica.expiry.has_expired(&replica.raft, turn)) {
            let has_backlog = !replica.expiry.lag().is_zero();
            let is_late =
                (is_idle && has_backlog) || replica.expiry.is_removal_late(&replica.raft, turn);
            let limit = if is_late { late_searches } else { searches };
            if scheduled < limit {
                scheduled += 1;
                late += usize::from(is_late);
                self.last = replica.raft.group;
                due.push((replica.raft.group, is_late));
            } else if replica.expiry.has_credit() {
                due.push((replica.raft.group, false));
            }
        }

        // A few late partitions share the batches that many would get.
        let spare = (late_searches - scheduled) / late.max(1);
        for (group, is_late) in due {
            if let Some(replica) = host.replicas.get_mut(group) {
                let batches = if is_late { 1 + spare } else { 1 };
                replica.expiry.start_search(&replica.raft, batches, turn);
            }
        }
    }
}
