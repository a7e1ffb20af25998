//! Flow control within one group: which writes the leader admits, and which followers are sent no
//! entries.

use raft::ProgressState;
use raft::eraftpb::{Message, MessageType};

use super::proposals::GroupCommand;
use crate::flow;
use crate::flow::{Limit, Voter};
use crate::group::raft_group::RaftGroup;
use crate::group::turn::Turn;
use crate::ids::{GroupId, ReplicaId};
use crate::message::FreeSpace;
use crate::time::Time;

/// Returns when a command may be proposed, or the limit that rejects it. Internal commands are
/// never delayed.
pub(crate) fn admit<R>(
    raft: &RaftGroup,
    command: &GroupCommand,
    turn: &mut Turn<'_, R>,
) -> Result<Time, Limit> {
    let bytes = match command {
        GroupCommand::Partition(command) if turn.flow.is_active() && command.changes_keys() => {
            command.stored_bytes()
        }
        GroupCommand::Partition(_) | GroupCommand::Cluster(_) => return Ok(turn.now),
    };

    let own = turn.flow.local();
    let voter = |&id: &ReplicaId| {
        if id == raft.id {
            return Voter { load: own, is_following: true };
        }
        let node = raft.node_of(id);
        let load = node.and_then(|node| turn.flow.of(node, turn.now));
        let progress = raft.raw.raft.prs().get(id.get());
        let is_following = load.is_some()
            && node.is_some_and(|node| turn.free_space.of(node) != FreeSpace::Full)
            && progress.is_some_and(|it| it.state == ProgressState::Replicate);
        Voter { load: load.unwrap_or_default(), is_following }
    };

    let voters: Vec<Voter> = raft.configuration().voters.iter().map(voter).collect();
    turn.flow.admit(flow::pressure_of_group(own, &voters), bytes, turn.now)
}

/// Returns whether this replica currently rejects entries, because its node is out of disk space or
/// behind on writes.
pub(crate) fn rejects_entries<R>(raft: &RaftGroup, turn: &Turn<'_, R>) -> bool {
    raft.group != GroupId::CLUSTER
        && (turn.free_space.local == FreeSpace::Full || turn.flow.local().rejects_entries())
}

/// Steps a message into raft-rs, but sends no entries to a follower that rejects them. raft-rs
/// would otherwise follow each of that follower's heartbeat responses with a full append, read from
/// disk.
pub(crate) fn step_throttled<R>(raft: &mut RaftGroup, message: Message, turn: &Turn<'_, R>) {
    let from = message.from;
    let is_throttled = turn.flow.is_active()
            && message.get_msg_type() == MessageType::MsgHeartbeatResponse
            && raft.group != GroupId::CLUSTER
            && message.term == raft.raw.raft.term
            // Followers always accept a new leader's first entry, and reads wait for it.
            && raft.is_established_leader()
            && raft.node_of(ReplicaId(from)).is_some_and(|node| {
                turn.flow.of(node, turn.now).is_some_and(flow::Load::rejects_entries)
            });

    let last = raft.raw.raft.raft_log.last_index();
    let progress = raft.raw.raft.mut_prs().get_mut(from);
    let throttled = progress
        .filter(|it| is_throttled && it.state != ProgressState::Snapshot && it.matched < last);

    // `Snapshot` is the only state in which a heartbeat response does not resume the follower, so
    // use it during this step.
    let is_throttled = throttled.is_some();
    if let Some(progress) = throttled {
        if progress.state == ProgressState::Replicate {
            progress.become_probe();
        }
        progress.state = ProgressState::Snapshot;
    }

    // A message that raft-rs rejects, for example from an unknown replica, changes nothing. The
    // sender learns the current state from other responses.
    let _ = raft.raw.step(message);

    if is_throttled && let Some(progress) = raft.raw.raft.mut_prs().get_mut(from) {
        progress.state = ProgressState::Probe;
        progress.pause();
    }
}
