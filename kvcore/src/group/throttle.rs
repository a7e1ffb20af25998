//! Flow control within one group: which writes the leader admits, and which followers are sent no entries.

use raft::ProgressState;
use raft::eraftpb::{Message, MessageType};

use super::proposals::Work;
use super::raft_group::RaftGroup;
use super::turn::Turn;
use crate::flow;
use crate::flow::{Limit, Voter};
use crate::ids::{GroupId, ReplicaId};
use crate::level::Level;
use crate::message::DiskRoom;
use crate::time::Time;

/// Returns when a command may be proposed, or the limit that rejects it. Internal commands are never delayed.
pub(super) fn admit<R>(
    raft: &RaftGroup,
    work: &Work,
    turn: &mut Turn<'_, R>,
) -> Result<Time, Limit> {
    let bytes = match work {
        Work::Partition(command) if turn.flow.is_active() && command.changes_keys() => {
            command.size()
        }
        Work::Partition(_) | Work::Cluster(_) => return Ok(turn.now),
    };
    let own = turn.flow.here();
    if turn.level < Level::FLOW_CONTROL {
        // Below level 7, other nodes do not report their load.
        return turn.flow.admit(own.pressure, bytes, turn.now);
    }
    let voter = |&id: &ReplicaId| {
        if id == raft.id {
            return Voter { load: own, follows: true };
        }
        let node = raft.node_of(id);
        let load = node.and_then(|node| turn.flow.of(node, turn.now));
        let progress = raft.raw.raft.prs().get(id.get());
        let follows = load.is_some()
            && node.is_some_and(|node| turn.rooms.of(node) != DiskRoom::Full)
            && progress.is_some_and(|it| it.state == ProgressState::Replicate);
        Voter { load: load.unwrap_or_default(), follows }
    };
    let voters: Vec<Voter> = raft.configuration().voters.iter().map(voter).collect();
    turn.flow.admit(flow::pressure_of_group(own, &voters), bytes, turn.now)
}

/// Returns whether this replica currently rejects entries, because its node is out of disk space or behind on writes.
pub(super) fn refuses_entries<R>(raft: &RaftGroup, turn: &Turn<'_, R>) -> bool {
    raft.group != GroupId::CLUSTER
        && (turn.rooms.here == DiskRoom::Full || turn.flow.here().refuses_entries())
}

/// Steps a message into raft-rs, but sends no entries to a follower that rejects them. raft-rs would otherwise follow each of that follower's heartbeat responses with a full append, read from disk.
pub(super) fn step_sparing<R>(raft: &mut RaftGroup, message: Message, turn: &Turn<'_, R>) {
    let from = message.from;
    let is_spared = turn.flow.is_active()
            && message.get_msg_type() == MessageType::MsgHeartbeatResponse
            && raft.group != GroupId::CLUSTER
            && message.term == raft.raw.raft.term
            // Followers always accept a new leader's first entry, and reads wait for it.
            && raft.leads_with_authority()
            && raft.node_of(ReplicaId(from)).is_some_and(|node| {
                turn.flow.of(node, turn.now).is_some_and(flow::Load::refuses_entries)
            });
    let last = raft.raw.raft.raft_log.last_index();
    let progress = raft.raw.raft.mut_prs().get_mut(from);
    let spared =
        progress.filter(|it| is_spared && it.state != ProgressState::Snapshot && it.matched < last);
    // `Snapshot` is the only state in which a heartbeat response does not resume the follower, so use it during this step.
    let is_spared = spared.is_some_and(|progress| {
        if progress.state == ProgressState::Replicate {
            progress.become_probe();
        }
        progress.state = ProgressState::Snapshot;
        true
    });
    // A message that raft-rs rejects, for example from an unknown replica, changes nothing. The sender learns the current state from other responses.
    let _ = raft.raw.step(message);
    if is_spared && let Some(progress) = raft.raw.raft.mut_prs().get_mut(from) {
        progress.state = ProgressState::Probe;
        progress.pause();
    }
}
