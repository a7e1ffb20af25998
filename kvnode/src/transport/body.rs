//! Frame bodies: batches of messages, requests or responses.
//!
//! Layout of an item, little-endian:
//!
//! - Message: `tag (1) | group (4, Raft messages only) | length (4) | bytes`
//! - Request: `id (8) | remaining milliseconds (4) | length (4) | bytes`
//! - Response: `id (8) | length (4) | bytes`
//!
//! Raft messages are protobuf. Everything else uses `kvcore::codec`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Buf;
use kvcore::cluster::ClusterState;
use kvcore::codec::{self, DecodeError};
use kvcore::message::{GroupReport, NodeHeartbeat, PeerMessage, TransferFailure, TransferProgress};
use kvcore::{GroupId, Level, ReplicaId, Revision};
use protobuf::{Message as _, ProtobufError};
use raft::eraftpb::Message;
use thiserror::Error;

use super::fast_path;
use super::scan::count_entries;
use crate::rpc::messages::{PeerRequest, PeerResponse, state_size};

/// The most items in one frame: messages and their entries, requests, or responses. A few bytes on
/// the wire take a hundred in memory, so this bounds the memory that a hostile frame can use.
pub const ITEMS_PER_FRAME_MAX: usize = 1 << 17;

/// The encoded size of an acknowledgment. The parser preallocates for as many as fit in the body,
/// up to `MESSAGES_EXPECTED_MAX`.
const SHORT_MESSAGE_BYTES: usize = 24;
const MESSAGES_EXPECTED_MAX: usize = 32;

const TAG_RAFT: u8 = 1;
const TAG_HEARTBEAT: u8 = 2;
const TAG_VIEW: u8 = 3;
const TAG_VIEW_REQUEST: u8 = 4;
const TAG_SNAPSHOT_FAILED: u8 = 5;
const TAG_SNAPSHOT_PROGRESS: u8 = 6;
const TAG_REPORT: u8 = 7;
const TAG_DIGEST: u8 = 8;
const TAG_DESTROY: u8 = 9;
const TAG_DESTROYED: u8 = 10;
const TAG_ORPHAN: u8 = 11;
const TAG_VIEW_CHANGES: u8 = 12;
const TAG_GROUP_HEARTBEATS: u8 = 13;
const TAG_GROUP_HEARTBEAT_RESPONSES: u8 = 14;
const TAG_LOG_SUMMARY_REQUEST: u8 = 15;
const TAG_LOG_SUMMARY: u8 = 16;
const TAG_SLEEP_HEARTBEAT: u8 = 17;
const TAG_SLEEP_RESPONSE: u8 = 18;
const TAG_INSTALLATION_REQUEST: u8 = 19;
const TAG_INSTALLATION: u8 = 20;
const TAG_DIGEST_QUERY: u8 = 21;
const TAG_DIGEST_GONE: u8 = 22;
const TAG_COMPARISON_REQUEST: u8 = 23;
const TAG_REPLICA_QUERY: u8 = 24;
const TAG_REPLICA_STATE: u8 = 25;

/// The reason why a frame body is invalid.
#[derive(Debug, Error)]
pub enum BodyError {
    /// The body ends in the middle of an item.
    #[error("the frame body is truncated")]
    Truncated,
    /// This version does not support the message type.
    #[error("unknown message tag {tag}")]
    UnknownTag { tag: u8 },
    #[error("the frame body has too many items")]
    TooMany,
    #[error("cannot decode a value")]
    Value(#[from] DecodeError),
    #[error("cannot decode a Raft message")]
    Raft(#[from] ProtobufError),
    /// The bytes do not follow raft's protobuf schema.
    #[error("a Raft message uses an unsupported wire type")]
    Wire,
}

/// Estimates the encoded size of a message. Used only for limits.
#[must_use]
pub fn message_size(message: &PeerMessage) -> usize {
    const OVERHEAD: usize = 64;
    OVERHEAD
        + match message {
            PeerMessage::Raft { group: _, message } => raft_message_size(message),
            PeerMessage::View(state) => state_size(state),
            PeerMessage::ViewChanges { changes, checksum: _ } => {
                changes.iter().map(|change| 24 + change.commands.len()).sum()
            }
            PeerMessage::Heartbeat(_)
            | PeerMessage::ViewRequest { .. }
            | PeerMessage::ReceivingSnapshot { .. }
            | PeerMessage::Destroy { .. }
            | PeerMessage::Destroyed { .. }
            | PeerMessage::LogSummaryRequest { .. }
            | PeerMessage::InstallationRequest { .. }
            | PeerMessage::Installation { .. }
            | PeerMessage::DigestQuery { .. }
            | PeerMessage::DigestGone { .. }
            | PeerMessage::ComparisonRequest { .. }
            | PeerMessage::ReplicaQuery { .. }
            | PeerMessage::Orphan { .. } => 0,
            PeerMessage::ReplicaState { group: _, state } => size_of_val(&**state),
            PeerMessage::LogSummary { log_summary: summary, .. } => {
                size_of_val(&summary.term_ranges[..])
            }
            PeerMessage::GroupHeartbeats { sent: _, heartbeats: groups }
            | PeerMessage::GroupHeartbeatResponses { sent: _, responses: groups } => {
                groups.len() * GROUP_HEARTBEAT_BYTES
            }
            PeerMessage::SleepHeartbeat(beat) => {
                size_of_val(&beat.woken[..]) + beat.asleep.len() * GROUP_HEARTBEAT_BYTES
            }
            PeerMessage::SleepResponse(response) => {
                response.awake.as_deref().map_or(0, size_of_val)
            }
            PeerMessage::Report(reports) => reports.len() * REPORT_BYTES,
            PeerMessage::Digest { .. } => DIGEST_BYTES,
            PeerMessage::SnapshotFailed { .. } => TransferFailure::REASON_BYTES_MAX,
        }
}

/// The encoded size of a group heartbeat.
const GROUP_HEARTBEAT_BYTES: usize = 44;
/// The encoded size of a report for a group with a few members.
const REPORT_BYTES: usize = 1024;
/// The encoded size of a digest with its sub-range checksums.
const DIGEST_BYTES: usize = 1024;

fn raft_message_size(message: &Message) -> usize {
    const ENTRY_OVERHEAD: usize = 24;
    let entries = message.get_entries().iter();
    let entries: usize = entries.map(|entry| ENTRY_OVERHEAD + entry.get_data().len()).sum();
    entries + message.get_snapshot().get_data().len() + message.get_context().len()
}

/// Returns how many items a message counts toward [`ITEMS_PER_FRAME_MAX`].
#[must_use]
pub fn message_items(message: &PeerMessage) -> usize {
    match message {
        PeerMessage::Raft { group: _, message } => 1 + message.get_entries().len(),
        PeerMessage::Heartbeat(_)
        | PeerMessage::View(_)
        | PeerMessage::ViewRequest { .. }
        | PeerMessage::SnapshotFailed { .. }
        | PeerMessage::ReceivingSnapshot { .. }
        | PeerMessage::Digest { .. }
        | PeerMessage::Destroy { .. }
        | PeerMessage::Destroyed { .. }
        | PeerMessage::LogSummaryRequest { .. }
        | PeerMessage::LogSummary { .. }
        | PeerMessage::SleepResponse(_)
        | PeerMessage::InstallationRequest { .. }
        | PeerMessage::Installation { .. }
        | PeerMessage::DigestQuery { .. }
        | PeerMessage::DigestGone { .. }
        | PeerMessage::ComparisonRequest { .. }
        | PeerMessage::ReplicaQuery { .. }
        | PeerMessage::ReplicaState { .. }
        | PeerMessage::Orphan { .. } => 1,
        PeerMessage::SleepHeartbeat(beat) => 1 + beat.asleep.len(),
        PeerMessage::Report(reports) => 1 + reports.len(),
        PeerMessage::GroupHeartbeats { sent: _, heartbeats: groups }
        | PeerMessage::GroupHeartbeatResponses { sent: _, responses: groups } => 1 + groups.len(),
        PeerMessage::ViewChanges { changes, checksum: _ } => 1 + changes.len(),
    }
}

/// Appends a message to a body.
pub fn append_message(body: &mut Vec<u8>, message: &PeerMessage) {
    match message {
        PeerMessage::Raft { group, message } => {
            body.push(TAG_RAFT);
            body.extend_from_slice(&group.get().to_le_bytes());
            append_sized(body, |body| {
                if !fast_path::append(body, message) {
                    message
                        .write_to_vec(body)
                        .expect("a message without required fields is complete");
                }
            });
        }
        PeerMessage::Heartbeat(heartbeat) => append_value(body, TAG_HEARTBEAT, heartbeat),
        PeerMessage::GroupHeartbeats { sent, heartbeats } => {
            append_value(body, TAG_GROUP_HEARTBEATS, &(sent, heartbeats));
        }
        PeerMessage::GroupHeartbeatResponses { sent, responses } => {
            append_value(body, TAG_GROUP_HEARTBEAT_RESPONSES, &(sent, responses));
        }
        PeerMessage::SleepHeartbeat(beat) => append_value(body, TAG_SLEEP_HEARTBEAT, beat),
        PeerMessage::SleepResponse(response) => append_value(body, TAG_SLEEP_RESPONSE, response),
        PeerMessage::View(state) => append_value(body, TAG_VIEW, state.as_ref()),
        PeerMessage::ViewChanges { changes, checksum } => {
            append_value(body, TAG_VIEW_CHANGES, &(changes, checksum));
        }
        PeerMessage::ViewRequest { known } => append_value(body, TAG_VIEW_REQUEST, known),
        PeerMessage::SnapshotFailed { group, replica, reason } => {
            append_value(body, TAG_SNAPSHOT_FAILED, &(group, replica, reason));
        }
        PeerMessage::ReceivingSnapshot { group, replica, progress } => {
            append_value(body, TAG_SNAPSHOT_PROGRESS, &(group, replica, progress));
        }
        PeerMessage::Report(reports) => append_value(body, TAG_REPORT, reports),
        PeerMessage::Digest { group, replica, index, digest, origin } => {
            append_value(body, TAG_DIGEST, &(group, replica, index, digest, origin));
        }
        PeerMessage::DigestQuery { group, index } => {
            append_value(body, TAG_DIGEST_QUERY, &(group, index));
        }
        PeerMessage::DigestGone { group, replica, index } => {
            append_value(body, TAG_DIGEST_GONE, &(group, replica, index));
        }
        PeerMessage::ComparisonRequest { group } => {
            append_value(body, TAG_COMPARISON_REQUEST, group);
        }
        PeerMessage::ReplicaQuery { group, query } => {
            append_value(body, TAG_REPLICA_QUERY, &(group, query))
        }
        PeerMessage::ReplicaState { group, state } => {
            append_value(body, TAG_REPLICA_STATE, &(group, state));
        }
        PeerMessage::InstallationRequest { group } => {
            append_value(body, TAG_INSTALLATION_REQUEST, group)
        }
        PeerMessage::Installation { group, installation } => {
            append_value(body, TAG_INSTALLATION, &(group, installation));
        }
        PeerMessage::Destroy { group, replica, index } => {
            append_value(body, TAG_DESTROY, &(group, replica, index));
        }
        PeerMessage::Destroyed { group, replica } => {
            append_value(body, TAG_DESTROYED, &(group, replica));
        }
        PeerMessage::Orphan { group, replica } => append_value(body, TAG_ORPHAN, &(group, replica)),
        PeerMessage::LogSummaryRequest { group, from } => {
            append_value(body, TAG_LOG_SUMMARY_REQUEST, &(group, from))
        }
        PeerMessage::LogSummary { group, from, to, log_summary: summary } => {
            append_value(body, TAG_LOG_SUMMARY, &(group, from, to, summary));
        }
    }
}

/// Parses a body of messages.
///
/// # Errors
/// After an error, the connection must be closed.
pub fn parse_messages(mut body: &[u8]) -> Result<Vec<PeerMessage>, BodyError> {
    let mut messages =
        Vec::with_capacity((body.len() / SHORT_MESSAGE_BYTES).min(MESSAGES_EXPECTED_MAX));
    let mut items_left = ITEMS_PER_FRAME_MAX;
    while body.has_remaining() {
        let tag = body.try_get_u8().map_err(|_| BodyError::Truncated)?;
        let group = match tag {
            TAG_RAFT => GroupId::from_raw(body.try_get_u32_le().map_err(|_| BodyError::Truncated)?),
            _ => GroupId::CLUSTER,
        };
        let bytes = take_sized(&mut body)?;
        let fast = (tag == TAG_RAFT).then(|| fast_path::parse(bytes, items_left)).flatten();
        let entries = match &fast {
            Some(message) => message.entries.len(),
            None if tag == TAG_RAFT => count_entries(bytes)?,
            None => 0,
        };
        items_left = items_left.checked_sub(1 + entries).ok_or(BodyError::TooMany)?;
        messages.push(match fast {
            Some(message) => PeerMessage::Raft { group, message },
            None => parse_message(tag, group, bytes)?,
        });
    }
    Ok(messages)
}

fn parse_message(tag: u8, group: GroupId, bytes: &[u8]) -> Result<PeerMessage, BodyError> {
    match tag {
        TAG_RAFT => {
            let mut message = Message::default();
            message.merge_from_bytes(bytes)?;
            Ok(PeerMessage::Raft { group, message })
        }
        TAG_HEARTBEAT => Ok(PeerMessage::Heartbeat(codec::decode::<NodeHeartbeat>(bytes)?)),
        TAG_GROUP_HEARTBEATS => {
            let (sent, heartbeats) = codec::decode(bytes)?;
            Ok(PeerMessage::GroupHeartbeats { sent, heartbeats })
        }
        TAG_GROUP_HEARTBEAT_RESPONSES => {
            let (sent, responses) = codec::decode(bytes)?;
            Ok(PeerMessage::GroupHeartbeatResponses { sent, responses })
        }
        TAG_SLEEP_HEARTBEAT => Ok(PeerMessage::SleepHeartbeat(codec::decode(bytes)?)),
        TAG_SLEEP_RESPONSE => Ok(PeerMessage::SleepResponse(codec::decode(bytes)?)),
        TAG_VIEW => Ok(PeerMessage::View(Arc::new(codec::decode::<ClusterState>(bytes)?))),
        TAG_VIEW_CHANGES => {
            let (changes, checksum) = codec::decode(bytes)?;
            Ok(PeerMessage::ViewChanges { changes, checksum })
        }
        TAG_VIEW_REQUEST => {
            Ok(PeerMessage::ViewRequest { known: codec::decode::<Revision>(bytes)? })
        }
        TAG_SNAPSHOT_FAILED => {
            let (group, replica, reason) =
                codec::decode::<(GroupId, ReplicaId, TransferFailure)>(bytes)?;
            Ok(PeerMessage::SnapshotFailed { group, replica, reason })
        }
        TAG_SNAPSHOT_PROGRESS => {
            let (group, replica, progress) =
                codec::decode::<(GroupId, ReplicaId, TransferProgress)>(bytes)?;
            Ok(PeerMessage::ReceivingSnapshot { group, replica, progress })
        }
        TAG_REPORT => Ok(PeerMessage::Report(codec::decode::<Vec<GroupReport>>(bytes)?)),
        TAG_DIGEST => {
            let (group, replica, index, digest, origin) = codec::decode(bytes)?;
            Ok(PeerMessage::Digest { group, replica, index, digest, origin })
        }
        TAG_DIGEST_QUERY => {
            let (group, index) = codec::decode(bytes)?;
            Ok(PeerMessage::DigestQuery { group, index })
        }
        TAG_DIGEST_GONE => {
            let (group, replica, index) = codec::decode(bytes)?;
            Ok(PeerMessage::DigestGone { group, replica, index })
        }
        TAG_COMPARISON_REQUEST => {
            Ok(PeerMessage::ComparisonRequest { group: codec::decode(bytes)? })
        }
        TAG_REPLICA_QUERY => {
            let (group, query) = codec::decode(bytes)?;
            Ok(PeerMessage::ReplicaQuery { group, query })
        }
        TAG_REPLICA_STATE => {
            let (group, state) = codec::decode(bytes)?;
            Ok(PeerMessage::ReplicaState { group, state })
        }
        TAG_INSTALLATION_REQUEST => {
            Ok(PeerMessage::InstallationRequest { group: codec::decode(bytes)? })
        }
        TAG_INSTALLATION => {
            let (group, installation) = codec::decode(bytes)?;
            Ok(PeerMessage::Installation { group, installation })
        }
        TAG_DESTROY => {
            let (group, replica, index) = codec::decode(bytes)?;
            Ok(PeerMessage::Destroy { group, replica, index })
        }
        TAG_DESTROYED => {
            let (group, replica) = codec::decode(bytes)?;
            Ok(PeerMessage::Destroyed { group, replica })
        }
        TAG_ORPHAN => {
            let (group, replica) = codec::decode(bytes)?;
            Ok(PeerMessage::Orphan { group, replica })
        }
        TAG_LOG_SUMMARY_REQUEST => {
            let (group, from) = codec::decode(bytes)?;
            Ok(PeerMessage::LogSummaryRequest { group, from })
        }
        TAG_LOG_SUMMARY => {
            let (group, from, to, summary) = codec::decode(bytes)?;
            Ok(PeerMessage::LogSummary { group, from, to, log_summary: summary })
        }
        tag => Err(BodyError::UnknownTag { tag }),
    }
}

/// A request as parsed from a frame.
#[derive(Debug)]
pub struct ParsedRequest {
    /// The ID that the sender assigned.
    pub id: u64,
    /// The time left until the sender's deadline.
    pub remaining: Duration,
    /// The request, or an error if this version cannot decode it.
    pub request: Result<PeerRequest, DecodeError>,
}

/// A request's ID and its response, or an error if this version cannot decode the response.
pub type ParsedResponse = (u64, Result<PeerResponse, DecodeError>);

/// Appends a request to a body.
pub fn append_request(body: &mut Vec<u8>, id: u64, remaining: Duration, request: &PeerRequest) {
    let remaining_ms = u32::try_from(remaining.as_millis()).unwrap_or(u32::MAX);
    body.extend_from_slice(&id.to_le_bytes());
    body.extend_from_slice(&remaining_ms.to_le_bytes());
    let known = request.known_level().unwrap_or(Level::INITIAL);
    append_sized(body, |body| codec::append(body, known, request));
}

/// Parses a body of requests.
///
/// # Errors
/// After an error, the connection must be closed.
pub fn parse_requests(mut body: &[u8]) -> Result<Vec<ParsedRequest>, BodyError> {
    let mut requests = Vec::new();
    while body.has_remaining() {
        let id = body.try_get_u64_le().map_err(|_| BodyError::Truncated)?;
        let remaining_ms = body.try_get_u32_le().map_err(|_| BodyError::Truncated)?;
        let request = codec::decode(take_sized(&mut body)?);
        if requests.len() == ITEMS_PER_FRAME_MAX {
            return Err(BodyError::TooMany);
        }
        let remaining = Duration::from_millis(u64::from(remaining_ms));
        requests.push(ParsedRequest { id, remaining, request });
    }
    Ok(requests)
}

/// Appends a response to a body.
pub fn append_response(body: &mut Vec<u8>, id: u64, response: &PeerResponse) {
    body.extend_from_slice(&id.to_le_bytes());
    append_sized(body, |body| codec::append(body, Level::INITIAL, response));
}

/// Parses a body of responses. A response that cannot be decoded yields an error for its ID,
/// because its request was sent regardless.
///
/// # Errors
/// After an error, the connection must be closed.
pub fn parse_responses(mut body: &[u8]) -> Result<Vec<ParsedResponse>, BodyError> {
    let mut responses = Vec::new();
    while body.has_remaining() {
        let id = body.try_get_u64_le().map_err(|_| BodyError::Truncated)?;
        let response = codec::decode(take_sized(&mut body)?);
        if responses.len() == ITEMS_PER_FRAME_MAX {
            return Err(BodyError::TooMany);
        }
        responses.push((id, response));
    }
    Ok(responses)
}

fn append_value<T: serde::Serialize>(body: &mut Vec<u8>, tag: u8, value: &T) {
    body.push(tag);
    append_sized(body, |body| codec::append(body, Level::INITIAL, value));
}

fn append_sized(body: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    let start = body.len();
    body.extend_from_slice(&[0; 4]);
    write(body);
    // If the length overflows, the frame is too long as well, and `append_frame` rejects it.
    let length = u32::try_from(body.len() - start - 4).unwrap_or(u32::MAX);
    body[start..start + 4].copy_from_slice(&length.to_le_bytes());
}

fn take_sized<'a>(body: &mut &'a [u8]) -> Result<&'a [u8], BodyError> {
    let length = body.try_get_u32_le().map_err(|_| BodyError::Truncated)?;
    let length = usize::try_from(length).map_err(|_| BodyError::Truncated)?;
    let (value, rest) = body.split_at_checked(length).ok_or(BodyError::Truncated)?;
    *body = rest;
    Ok(value)
}
