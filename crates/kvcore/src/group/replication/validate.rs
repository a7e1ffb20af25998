//! Validates messages from other replicas before they reach raft-rs.
//!
//! raft-rs trusts its peers. Some invalid messages make it panic, and others add an entry to the
//! log that crashes every replica that applies it. A peer may be outdated, faulty or compromised,
//! so such messages are rejected here.

use placement::NodeId;
use protobuf::Message as _;
use raft::StateRole;
use raft::eraftpb::{ConfChangeV2, ConfState, Entry, EntryType, Message, MessageType, Snapshot};

use crate::cluster::ClusterCommand;
use crate::codec;
use crate::group::membership::conf_change::ChangeContext;
use crate::group::raft_group::RaftGroup;
use crate::group::snapshot::decode_cluster_snapshot;
use crate::ids::{COUNTER_MAX, ReplicaId};
use crate::message::InvalidMessage;
use crate::partition::{Command, EntryPayload};
use crate::snapshot::SnapshotManifest;

/// How far a peer's term may be ahead of the local term. No group holds this many elections.
const TERMS_AHEAD_MAX: u64 = 1 << 32;
/// The maximum size of an encoded configuration change, which names only a few replicas. The limit
/// matters because the protobuf decoder recurses when it skips unknown fields.
const CHANGE_BYTES_MAX: usize = 2 << 10;

/// The kind of entries that a message appends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Contents {
    /// Only client writes to a partition, steps of transactions, and log truncations.
    OnlyWrites,
    /// Any other entry, or the message is not an append.
    Other,
}

/// Checks that a correct replica on node `from` could have sent the message.
pub(crate) fn check_message(
    raft: &RaftGroup,
    is_log_confirmed: bool,
    from: NodeId,
    message: &Message,
) -> Result<Contents, InvalidMessage> {
    let inner = &raft.raw.raft;
    let kind = message.get_msg_type();
    let sender = ReplicaId(message.from);
    if !raft.may_send_as(from, sender) {
        return Err(InvalidMessage::WrongSender(sender));
    }

    let Message { term, index, commit, reject_hint, request_snapshot, .. } = *message;
    let numbers = [term, index, commit, reject_hint, request_snapshot];
    let is_ahead = term > inner.term.saturating_add(TERMS_AHEAD_MAX);
    // raft-rs treats a message with term 0 as a local message.
    if term == 0 || is_ahead || numbers.iter().any(|number| *number >= COUNTER_MAX) {
        return Err(InvalidMessage::OutOfRange);
    }

    // raft-rs reports term 0 for an index beyond its log, so such a position would appear to match.
    let is_beyond_log = |index: u64, term: u64| term == 0 && index > inner.raft_log.last_index();
    match kind {
        MessageType::MsgAppend if is_beyond_log(index, message.log_term) => {
            Err(InvalidMessage::OutOfRange)
        }
        // Every group starts from a snapshot, so no entry follows index 0.
        MessageType::MsgAppend if index == 0 && !message.entries.is_empty() => {
            Err(InvalidMessage::BadEntries)
        }
        MessageType::MsgAppend => check_entries(raft, message),
        MessageType::MsgAppendResponse => {
            let is_current_leader = inner.state == StateRole::Leader && inner.term == term;
            let is_unsent = !message.reject && index > inner.raft_log.last_index();
            if is_current_leader && is_unsent {
                Err(InvalidMessage::AckBeyondLog(index))
            } else {
                Ok(Contents::Other)
            }
        }
        MessageType::MsgSnapshot => {
            let metadata = message.get_snapshot().get_metadata();
            let is_conflicting = metadata.index == inner.raft_log.committed
                && !inner.raft_log.match_term(metadata.index, metadata.term);
            if is_beyond_log(metadata.index, metadata.term) || is_conflicting {
                return Err(InvalidMessage::OutOfRange);
            }

            let is_in_range = metadata.index < COUNTER_MAX && metadata.term <= term;
            if !is_in_range || !is_valid_conf_state(metadata.get_conf_state()) {
                return Err(InvalidMessage::BadConfiguration);
            }

            match is_valid_snapshot(raft, message.get_snapshot()) {
                true => Ok(Contents::Other),
                false => Err(InvalidMessage::BadSnapshot),
            }
        }
        MessageType::MsgHeartbeat if is_log_confirmed && raft.commits_beyond_log(message) => {
            Err(InvalidMessage::CommitBeyondLog(commit))
        }
        MessageType::MsgHeartbeat
        | MessageType::MsgHeartbeatResponse
        | MessageType::MsgRequestVote
        | MessageType::MsgRequestVoteResponse
        | MessageType::MsgRequestPreVote
        | MessageType::MsgRequestPreVoteResponse
        | MessageType::MsgTimeoutNow => Ok(Contents::Other),
        _ => Err(InvalidMessage::UnexpectedType(kind)),
    }
}

fn check_entries(raft: &RaftGroup, message: &Message) -> Result<Contents, InvalidMessage> {
    let mut all = Contents::OnlyWrites;
    let mut index = message.index;
    let mut term = message.log_term;
    for entry in &message.entries {
        if entry.index != index + 1 || entry.term < term || entry.term > message.term {
            return Err(InvalidMessage::BadEntries);
        }
        if classify_entry(raft, entry).ok_or(InvalidMessage::Undecodable(entry.index))?
            == Contents::Other
        {
            all = Contents::Other;
        }
        index = entry.index;
        term = entry.term;
    }
    Ok(all)
}

/// Returns whether a snapshot's payload is valid and has the same configuration as its metadata.
/// raft-rs uses the payload's configuration after a restart.
fn is_valid_snapshot(raft: &RaftGroup, snapshot: &Snapshot) -> bool {
    let payload_configuration = match raft.group.partition() {
        None => decode_cluster_snapshot(&snapshot.data).map(|it| it.configuration),
        Some(_) => codec::decode::<SnapshotManifest>(&snapshot.data)
            .ok()
            .filter(|manifest| manifest.state.has_valid_counters())
            .map(|manifest| manifest.configuration),
    };
    payload_configuration
        .is_some_and(|it| it.to_conf_state() == *snapshot.get_metadata().get_conf_state())
}

/// Classifies an entry. Returns `None` if the entry could not be applied.
fn classify_entry(raft: &RaftGroup, entry: &Entry) -> Option<Contents> {
    let can_apply = match (entry.get_entry_type(), raft.group.partition()) {
        (EntryType::EntryNormal, _) if entry.data.is_empty() => true,
        (EntryType::EntryNormal, None) => codec::decode::<Vec<ClusterCommand>>(&entry.data).is_ok(),
        (EntryType::EntryNormal, Some(_)) => {
            let commands = EntryPayload::decode_shared(&entry.data).ok()?.commands;
            let is_write = |it: &Command| {
                it.changes_keys()
                    || matches!(it, Command::Truncate { .. })
                    || matches!(it, Command::Transaction(step) if !step.is_of_cut())
            };
            return Some(if commands.iter().all(is_write) {
                Contents::OnlyWrites
            } else {
                Contents::Other
            });
        }
        (EntryType::EntryConfChange | EntryType::EntryConfChangeV2, _) => {
            let mut change = ConfChangeV2::default();
            entry.data.len() <= CHANGE_BYTES_MAX
                && change.merge_from_bytes(&entry.data).is_ok()
                && (change.context.is_empty()
                    || codec::decode::<ChangeContext>(&change.context).is_ok())
        }
    };
    can_apply.then_some(Contents::Other)
}

/// Returns whether raft-rs can restore a configuration. It panics on an invalid one.
fn is_valid_conf_state(state: &ConfState) -> bool {
    let voters = state.get_voters();
    let outgoing = state.get_voters_outgoing();
    let learners = state.get_learners();
    let next = state.get_learners_next();
    let is_set = |ids: &[u64]| {
        ids.iter().enumerate().all(|(position, id)| *id != 0 && !ids[..position].contains(id))
    };
    let votes = |id: &u64| voters.contains(id) || outgoing.contains(id);
    !voters.is_empty()
        && !state.auto_leave
        && [voters, outgoing, learners, next].into_iter().all(is_set)
        && !learners.iter().any(votes)
        && next.iter().all(|id| outgoing.contains(id) && !voters.contains(id))
}
