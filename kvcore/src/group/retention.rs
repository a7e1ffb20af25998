//! Events are removed by commands of the leader once nobody watches any more.

use std::time::Duration;

use super::proposals::Work;
use super::propose::Proposer;
use super::raft_group::RaftGroup;
use super::turn::Turn;
use crate::partition::Command;
use crate::time::Time;

/// A command that has not come back after this long was lost with a leadership.
const PATIENCE: Duration = Duration::from_secs(5);

/// The removal of a partition's events.
#[derive(Debug, Default)]
pub(crate) struct EventRetention {
    /// Since when a command is on its way that removes events.
    forgetting_since: Option<Time>,
}

impl EventRetention {
    /// The command was applied.
    pub fn forgotten(&mut self) {
        self.forgetting_since = None;
    }

    /// Removes some events that are not wanted any more, if there are any.
    pub fn tick<R>(
        &mut self,
        raft: &RaftGroup,
        proposer: &mut Proposer<R>,
        turn: &mut Turn<'_, R>,
    ) {
        let events = raft.log().progress.state.events;
        if !events.are_over(raft.partition_ms(turn)) || !raft.is_leader() || !raft.may_serve(turn) {
            return;
        }
        if self.forgetting_since.is_none_or(|since| turn.now.since(since) >= PATIENCE) {
            self.forgetting_since = Some(turn.now);
            proposer.submit(raft, Work::Partition(Command::ForgetEvents), None, turn);
        }
    }
}
