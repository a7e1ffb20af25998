//! Makes a group independent of log entries that its disk cannot read.
//!
//! No entry that Raft depends on is lost: unapplied entries are always in memory, and a follower that
//! needs an applied one receives a snapshot instead.

use super::Host;
use crate::event::Reply;
use crate::group::Turn;
use crate::ids::{GroupId, LogIndex, ReplicaId};
use crate::storage::WriteOp;

impl<R> Host<R> {
    /// Handles [`Event::LogUnreadable`](crate::Event::LogUnreadable).
    pub fn log_unreadable(
        &mut self,
        group: GroupId,
        through: LogIndex,
        turn: &mut Turn<'_, R>,
    ) -> Reply {
        let Some(replica) = self.touch(group) else { return self.delete_former_log(group, turn) };

        replica.raft.rewrite_log(through, turn);
        Reply::Done
    }

    fn delete_former_log(&self, group: GroupId, turn: &mut Turn<'_, R>) -> Reply {
        let of_group = (group, ReplicaId(0))..=(group, ReplicaId(u64::MAX));
        if self.tombstones.range(of_group).next().is_none() {
            return turn.no_replica();
        }

        turn.write(WriteOp::DropEntries { group, from: LogIndex(0), to: LogIndex(u64::MAX) });
        Reply::Done
    }
}
