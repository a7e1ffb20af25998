//! A follower that nobody reads from applies its entries in batches.
//!
//! Applying costs less for several entries at once, and the group's progress is written once for all of them. So the
//! follower ignores the commit index of an append, and goes by that of the next heartbeat. To Raft, this is a follower
//! that has not heard of a commit yet.

use std::time::Duration;

use raft::eraftpb::{Message, MessageType};

use super::plausible::Contents;
use super::raft_group::RaftGroup;
use crate::ids::LogIndex;
use crate::time::Time;

/// The most entries and bytes that wait. Heartbeats of all groups come together, and their turn must stay short.
const ENTRIES_MAX: u64 = 16;
const BYTES_MAX: usize = 32 << 10;
/// Nothing is deferred for so long after a read.
const AFTER_READ: Duration = Duration::from_secs(10);

/// When a follower has to apply entries as soon as they are committed.
#[derive(Debug)]
pub(crate) struct Deferral {
    /// The last entry that somebody may wait for.
    awaited: LogIndex,
    read_until: Time,
    /// Bytes appended since the commit index was this.
    waiting: (LogIndex, usize),
}

impl Deferral {
    /// Nothing is known of the entries that are in the log at the start.
    pub fn new(last: LogIndex) -> Self {
        Self { awaited: last, read_until: Time::ZERO, waiting: (LogIndex(0), 0) }
    }

    /// Takes the commit index out of an append if nothing `is_wanted` soon.
    pub fn defer(
        &mut self,
        raft: &RaftGroup,
        message: &mut Message,
        (contents, is_wanted): (Contents, bool),
        now: Time,
    ) {
        let Some(last) =
            message.entries.last().filter(|_| message.get_msg_type() == MessageType::MsgAppend)
        else {
            return;
        };
        let committed = raft.committed();
        // Among others, this keeps Raft's rule that a replica which has a change of the configuration knows the one
        // before it to be committed.
        if contents != Contents::OnlyWrites {
            self.awaited = self.awaited.max(LogIndex(last.index));
        }
        if raft.gate.take_reader() {
            self.read_until = now + AFTER_READ;
        }
        let before = if self.waiting.0 == committed { self.waiting.1 } else { 0 };
        let bytes = before + message.entries.iter().map(|it| it.data.len()).sum::<usize>();
        self.waiting = (committed, bytes);
        let is_few = last.index <= committed.get() + ENTRIES_MAX && bytes <= BYTES_MAX;
        let is_read = now < self.read_until || raft.log().progress.state.events.are_kept();
        let is_following =
            message.term == raft.term().get() && raft.configuration().is_voter(raft.id);
        if is_few && is_following && !is_read && !is_wanted && self.awaited <= committed {
            message.commit = message.commit.min(committed.get());
        }
    }
}
