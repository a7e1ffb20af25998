//! Deferred apply: a follower that serves no reads applies its entries in batches.
//!
//! A batch is cheaper to apply, and the group's progress is written only once for it. The follower
//! therefore ignores the commit index in an append and uses the commit index of the next heartbeat.
//! This is safe: to Raft, the follower has not learned of the commit yet.

use std::time::Duration;

use raft::eraftpb::{Message, MessageType};

use crate::group::raft_group::RaftGroup;
use crate::group::replication::validate::Contents;
use crate::ids::LogIndex;
use crate::time::Time;

/// Limits on deferred entries and bytes. The heartbeats of all groups arrive together, and the turn
/// that handles them must stay short.
const ENTRIES_MAX: u64 = 16;
const BYTES_MAX: usize = 32 << 10;
/// How long deferral stays disabled after a read.
const EAGER_AFTER_READ: Duration = Duration::from_secs(10);

/// Decides whether a follower may defer applying committed entries.
#[derive(Debug)]
pub(crate) struct Deferral {
    /// The last entry that must be applied without delay.
    awaited: LogIndex,
    eager_until: Time,
    /// A commit index, and the bytes appended while it was current.
    pending_bytes: (LogIndex, usize),
}

impl Deferral {
    /// The entries up to `last` were in the log at startup. Their contents are unknown, so they are
    /// not deferred.
    pub fn new(last: LogIndex) -> Self {
        Self { awaited: last, eager_until: Time::ZERO, pending_bytes: (LogIndex(0), 0) }
    }

    /// Lowers an append's commit index to this replica's commit index if applying can wait.
    /// `is_urgent` prevents deferral.
    pub fn defer(
        &mut self,
        raft: &RaftGroup,
        message: &mut Message,
        (contents, is_urgent): (Contents, bool),
        now: Time,
    ) {
        let Some(last) =
            message.entries.last().filter(|_| message.get_msg_type() == MessageType::MsgAppend)
        else {
            return;
        };

        let committed = raft.committed();
        // Only writes are deferred. This also preserves Raft's rule that a replica with a
        // configuration change in its log knows that the previous change is committed.
        if contents != Contents::OnlyWrites {
            self.awaited = self.awaited.max(LogIndex(last.index));
        }
        if raft.gate.take_reader() {
            self.eager_until = now + EAGER_AFTER_READ;
        }

        let before = if self.pending_bytes.0 == committed { self.pending_bytes.1 } else { 0 };
        let bytes = before + message.entries.iter().map(|it| it.data.len()).sum::<usize>();
        self.pending_bytes = (committed, bytes);

        let is_small = last.index <= committed.get() + ENTRIES_MAX && bytes <= BYTES_MAX;
        let has_readers = now < self.eager_until || raft.log().progress.state.events.are_kept();
        let is_following =
            message.term == raft.term().get() && raft.configuration().is_voter(raft.id);
        if is_small && is_following && !has_readers && !is_urgent && self.awaited <= committed {
            message.commit = message.commit.min(committed.get());
        }
    }
}
