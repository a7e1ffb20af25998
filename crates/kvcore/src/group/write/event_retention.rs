//! Proposes commands that remove a partition's events once no watch needs them.

use std::time::Duration;

use super::proposals::GroupCommand;
use super::propose::Proposer;
use crate::group::raft_group::RaftGroup;
use crate::group::turn::Turn;
use crate::partition::Command;
use crate::time::Time;

/// A command that has not been applied within this time is considered lost in a leader change.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Tracks the removal of a partition's events.
#[derive(Debug, Default)]
pub(crate) struct EventRetention {
    /// When the `TrimEvents` command in flight was submitted.
    trimming_since: Option<Time>,
}

impl EventRetention {
    /// Records that the command was applied.
    pub fn note_trimmed(&mut self) {
        self.trimming_since = None;
    }

    /// Submits a `TrimEvents` command if there are events to remove and no such command is in
    /// flight.
    pub fn tick<R>(
        &mut self,
        raft: &RaftGroup,
        proposer: &mut Proposer<R>,
        turn: &mut Turn<'_, R>,
    ) {
        let events = raft.log().progress.state.events;
        if !events.need_trim(raft.partition_ms(turn)) || !raft.is_leader() || !raft.may_serve(turn)
        {
            return;
        }
        if self.trimming_since.is_none_or(|since| turn.now.since(since) >= TIMEOUT) {
            self.trimming_since = Some(turn.now);
            proposer.submit(raft, GroupCommand::Partition(Command::TrimEvents), None, turn);
        }
    }
}
