//! Ends waits for locks at their deadlines, which can be less than a tick away.

use std::collections::BTreeSet;

use super::Host;
use crate::group::Turn;
use crate::ids::GroupId;
use crate::time::Time;

/// One timer for all lock queues of a host. It may fire early.
#[derive(Debug, Default)]
pub(super) struct LockTimer {
    groups: BTreeSet<GroupId>,
    deadline: Option<Time>,
}

impl LockTimer {
    pub fn set(&mut self, group: GroupId, deadline: Time) {
        if deadline != Time::NEVER {
            self.groups.insert(group);
            self.deadline = Some(self.deadline.map_or(deadline, |it| it.min(deadline)));
        }
    }
}

impl<R> Host<R> {
    /// Returns when [`Host::end_lock_waits`] must run next.
    pub fn lock_deadline(&self) -> Time {
        self.lock_timer.deadline.unwrap_or(Time::NEVER)
    }

    pub fn end_lock_waits(&mut self, turn: &mut Turn<'_, R>) {
        if turn.now < self.lock_deadline() {
            return;
        }
        for group in std::mem::take(&mut self.lock_timer).groups {
            let Some(replica) = self.replicas.get(group) else { continue };
            let deadline = replica.proposer.lock_queue.deadline();
            if turn.now < deadline {
                self.lock_timer.set(group, deadline);
            } else if let Some(replica) = self.touch(group) {
                replica.proposer.release_unblocked(&replica.raft, turn);
            }
        }
    }
}
