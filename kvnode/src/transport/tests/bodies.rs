use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kvapi::Consistency;
use kvcore::cluster::ViewChange;
use kvcore::codec::{self, DecodeError};
use kvcore::message::{
    GroupHeartbeat, NodeHeartbeat, PeerMessage, ShardPair, SleepHeartbeat, SleepResponse,
    TransferFailure, TransferProgress,
};
use kvcore::partition::{Command, Condition};
use kvcore::{GroupId, LogIndex, Rejection, ReplicaId, Revision, SnapshotId, Term, Time, Version};
use placement::{Epoch, NodeId, PartitionId, SnapshotError};
use proptest::prelude::*;
use raft::eraftpb::{Entry, Message, MessageType};

use super::support::{CLUSTER, registration, state};
use crate::rpc::messages::{PeerRequest, PeerResponse};
use crate::transport::body::{
    BodyError, append_message, append_request, append_response, message_size, parse_messages,
    parse_requests, parse_responses,
};

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn append_entries(entries: usize, data: &[u8]) -> Message {
    let entry =
        |index| Entry { index, term: 3, data: Bytes::copy_from_slice(data), ..Entry::default() };
    let mut message = Message { to: 2, from: 1, term: 3, ..Message::default() };
    message.set_msg_type(MessageType::MsgAppend);
    message.mut_entries().extend((1..=entries as u64).map(entry));
    message
}

fn snapshot_failed() -> PeerMessage {
    let reason = TransferFailure::CorruptChunk { chunk: 3 };
    PeerMessage::SnapshotFailed { group: GroupId::CLUSTER, replica: ReplicaId(6), reason }
}

fn snapshot_progress() -> PeerMessage {
    let progress = TransferProgress { index: LogIndex(8), bytes_done: 1, bytes_total: 2 };
    PeerMessage::ReceivingSnapshot { group: GroupId::from_raw(9), replica: ReplicaId(6), progress }
}

fn messages() -> Vec<PeerMessage> {
    let heartbeat = NodeHeartbeat {
        revision: Revision(5),
        disk_ok: true,
        epoch: placement::Epoch::new(1),
        ..NodeHeartbeat::default()
    };
    let view = state(CLUSTER, vec![registration(1, "a:1"), registration(2, "b:2")]);
    vec![
        PeerMessage::Raft { group: GroupId::from_raw(9), message: append_entries(3, b"data") },
        PeerMessage::Heartbeat(heartbeat),
        PeerMessage::View(Arc::new(view)),
        PeerMessage::ViewRequest { known: Revision(4) },
        PeerMessage::ViewChanges {
            changes: vec![ViewChange {
                from: Revision(4),
                to: Revision(6),
                commands: bytes::Bytes::from_static(b"commands"),
            }],
            checksum: 7,
        },
        snapshot_failed(),
        PeerMessage::SnapshotFailed {
            group: GroupId::from_raw(2),
            replica: ReplicaId(7),
            reason: TransferFailure::storage("x".repeat(TransferFailure::REASON_BYTES_MAX)),
        },
        snapshot_progress(),
        PeerMessage::DigestQuery { group: GroupId::from_raw(9), index: LogIndex(7) },
        PeerMessage::ComparisonRequest { group: GroupId::from_raw(9) },
        PeerMessage::ReplicaQuery { group: GroupId::from_raw(9), query: Default::default() },
        PeerMessage::DigestGone {
            group: GroupId::from_raw(9),
            replica: ReplicaId(6),
            index: LogIndex(7),
        },
        PeerMessage::GroupHeartbeats {
            sent: Time::from_nanos(8),
            heartbeats: vec![group_heartbeat(3), group_heartbeat(4)],
        },
        PeerMessage::GroupHeartbeatResponses {
            sent: Time::from_nanos(9),
            responses: vec![group_heartbeat(3)],
        },
        PeerMessage::SleepHeartbeat(SleepHeartbeat {
            sent: Time::from_nanos(9),
            echoed: Time::from_nanos(8),
            woken: (5..50).map(GroupId::from_raw).collect(),
            asleep: vec![group_heartbeat(3), group_heartbeat(4)],
            checksum: 7,
            is_urgent: true,
            shards: ShardPair::default(),
        }),
        PeerMessage::SleepResponse(SleepResponse {
            sent: Time::from_nanos(10),
            echoed: Time::from_nanos(9),
            awake: Some((5..50).map(GroupId::from_raw).collect()),
            shards: ShardPair::default(),
        }),
    ]
}

fn group_heartbeat(group: u32) -> GroupHeartbeat {
    GroupHeartbeat {
        group: GroupId::from_raw(group),
        from: ReplicaId(1),
        to: ReplicaId(2),
        term: Term(3),
        commit: LogIndex(4),
        echoed: Time::from_nanos(5),
    }
}

#[test]
fn messages_round_trip() {
    let mut body = Vec::new();
    for message in messages() {
        let before = body.len();
        append_message(&mut body, &message);
        let written = body.len() - before;
        assert!(message_size(&message) + 64 >= written, "{message:?} takes {written} bytes");
    }
    let parsed = parse_messages(&body).unwrap();
    // `PeerMessage` cannot be compared with `==`, so compare the debug output.
    assert_eq!(format!("{parsed:?}"), format!("{:?}", messages()));
}

#[test]
fn the_bytes_of_messages_do_not_change() {
    let mut body = Vec::new();
    append_message(
        &mut body,
        &PeerMessage::Raft { group: GroupId::from_raw(9), message: append_entries(1, b"d") },
    );
    assert_eq!(hex(&body), "01090000001100000008031002180120033a0710031801220164");
    body.clear();
    let heartbeat = NodeHeartbeat {
        revision: Revision(5),
        disk_ok: true,
        epoch: placement::Epoch::new(1),
        ..NodeHeartbeat::default()
    };
    append_message(&mut body, &PeerMessage::Heartbeat(heartbeat));
    append_message(&mut body, &PeerMessage::ViewRequest { known: Revision(4) });
    append_message(&mut body, &snapshot_failed());
    append_message(&mut body, &snapshot_progress());
    let golden = concat!(
        "02",
        "26000000",
        "01",
        "0500000000000000",
        "01",
        "0100000000000000",
        "0000000000000000",
        "0000000000000000",
        "00000000", // heartbeat
        "04",
        "09000000",
        "01",
        "0400000000000000", // view request
        "05",
        "15000000",
        "01",
        "00000000",
        "0600000000000000",
        "0100000003000000", // snapshot failed
        "06",
        "25000000",
        "01",
        "09000000",
        "0600000000000000",
        "0800000000000000",
        "0100000000000000",
        "0200000000000000", // snapshot progress
    );
    assert_eq!(hex(&body), golden);
}

#[test]
fn the_bytes_of_requests_and_responses_do_not_change() {
    let write = PeerRequest::Write {
        partition: PartitionId::new(3),
        command: Command::Put {
            key: Bytes::from_static(b"k"),
            value: Bytes::from_static(b"v"),
            content_type: None,
            condition: Condition::Version(Version(2)),
        },
    };
    let mut body = Vec::new();
    append_request(&mut body, 1, Duration::from_millis(250), &write);
    let golden = concat!(
        "0100000000000000", // id
        "fa000000",         // milliseconds left
        "2c000000",         // length
        "01",               // format
        "00000000",         // write
        "03000000",         // partition
        "00000000",         // put
        "0100000000000000",
        "6b", // key
        "0100000000000000",
        "76", // value
        "00", // no content type
        "03000000",
        "0200000000000000", // if the version is 2
    );
    assert_eq!(hex(&body), golden);
    body.clear();
    let rejection = Rejection::NotLeader { leader: None, epoch: Epoch::new(1) };
    append_response(&mut body, 2, &PeerResponse::Rejected(rejection));
    append_response(&mut body, 3, &PeerResponse::BootstrapAccepted);
    let golden = concat!(
        "0200000000000000",
        "12000000",
        "01", // id, length, format
        "08000000",
        "01000000",
        "00",
        "0100000000000000", // rejected: not the leader
        "0300000000000000",
        "05000000",
        "01",       // id, length, format
        "03000000", // bootstrap accepted
    );
    assert_eq!(hex(&body), golden);
}

#[test]
fn the_bytes_of_anchors_do_not_change() {
    use kvcore::log_summary::{AppliedLog, TermRange};
    use kvcore::{LogIndex, LogPosition, Term, Version};

    use kvcore::watch::events::{Confirmation, EventsFound, Retention};
    let bytes_of = |response: PeerResponse| {
        let mut body = Vec::new();
        append_response(&mut body, 1, &response);
        // Without id, length and format.
        hex(&body[13..])
    };
    let log = AppliedLog {
        last: LogPosition { index: LogIndex(5), term: Term(2) },
        term_ranges: vec![TermRange { first: LogIndex(3), term: Term(2), mark: 7 }],
    };
    let anchors = [(PartitionId::new(9), log.anchor())].into();
    let confirmations = vec![Confirmation { partition: PartitionId::new(9), offset_ms: -2 }];
    let golden = concat!(
        "1a000000",
        "000000000000000000000000000000000000000000000000", // three empty lists of partitions
        "010000000000000009000000",                         // one anchor, of partition 9
        "050000000000000002000000000000000700000000000000",
        "010000000000000009000000feffffff",
    );
    let found = EventsFound { anchors, confirmations, ..EventsFound::default() };
    assert_eq!(bytes_of(found.into()), golden);
    let golden = concat!(
        "16000000",
        "01000000000000000400000000000000",   // after, since
        "0105000000000000000200000000000000", // the last entry
        "0100000000000000030000000000000002000000000000000700000000000000",
    );
    assert_eq!(
        bytes_of(PeerResponse::Retention(Retention {
            after: Version(1),
            since: Version(4),
            log: Some(log)
        })),
        golden
    );
}

#[test]
fn the_bytes_of_compaction_calls_do_not_change() {
    use crate::rpc::compaction::{CompactionBytes, CompactionCall, CompactionReport};
    /// Id, length and format.
    const HEAD_BYTES: usize = 13;
    let mut body = Vec::new();
    append_request(&mut body, 1, Duration::ZERO, &PeerRequest::Compaction(CompactionCall::Report));
    assert_eq!(hex(&body[HEAD_BYTES + 4..]), "1500000001000000");
    body.clear();
    let bytes = CompactionBytes { done: 1, total: 2, disk_before: 3 };
    let report = CompactionReport::Ended { bytes, disk_bytes_after: 4, error: None };
    append_response(&mut body, 1, &PeerResponse::Compaction(report));
    let golden = concat!(
        "1500000002000000", // compaction: ended
        "010000000000000002000000000000000300000000000000",
        "0400000000000000", // disk bytes afterwards
        "00",               // no error
    );
    assert_eq!(hex(&body[HEAD_BYTES..]), golden);
}

#[test]
fn requests_and_responses_round_trip() {
    let initial_nodes = vec![registration(1, "a:1")];
    let requests = [
        PeerRequest::Read {
            partition: PartitionId::new(1),
            key: Bytes::from_static(b"key"),
            consistency: Consistency::Stale,
        },
        PeerRequest::Identify,
        PeerRequest::AcceptBootstrap(Box::new(state(CLUSTER, initial_nodes.clone()))),
        PeerRequest::Register(registration(7, "c:3")),
        PeerRequest::FetchView { newer_than: Revision(0) },
        PeerRequest::SnapshotChunk { group: GroupId::CLUSTER, id: SnapshotId(1), number: 2 },
        PeerRequest::TransferLeadership { group: GroupId::from_raw(2), to: NodeId::from_u128(1) },
    ];
    let mut body = Vec::new();
    for (id, request) in requests.iter().enumerate() {
        append_request(&mut body, id as u64, Duration::from_secs(1), request);
    }
    let parsed = parse_requests(&body).unwrap();
    assert!(parsed.iter().all(|it| it.remaining == Duration::from_secs(1)));
    let parsed: Vec<_> = parsed.into_iter().map(|it| it.request.unwrap()).collect();
    assert_eq!(parsed, requests);

    let responses = [
        PeerResponse::Value { record: Some(Bytes::from_static(b"r")), staleness_ms: Some(3) },
        PeerResponse::Registered(Box::new(state(CLUSTER, initial_nodes))),
        PeerResponse::View { newer: None, confirmed: true },
        PeerResponse::Chunk(Bytes::from_static(b"chunk")),
        PeerResponse::Transferred,
    ];
    let mut body = Vec::new();
    for (id, response) in responses.iter().enumerate() {
        append_response(&mut body, id as u64, response);
    }
    let parsed = parse_responses(&body).unwrap();
    assert!(parsed.iter().enumerate().all(|(index, (id, _))| index as u64 == *id));
    assert!(parsed.into_iter().map(|(_, response)| response.unwrap()).eq(responses));
}

#[test]
fn a_ring_with_another_hash_version_is_rejected_with_both_versions() {
    const RING: &[u8] = include_bytes!("../../../../placement/testdata/hash-version-1.ring");
    let state = (CLUSTER, Revision(1), RING.to_vec());
    // The beginning of a `Registered` response, which is the sixth variant.
    let response = codec::encode(&(5_u32, state));
    let mut body = 1_u64.to_le_bytes().to_vec();
    body.extend_from_slice(&u32::try_from(response.len()).unwrap().to_le_bytes());
    body.extend_from_slice(&response);
    let (_, response) = parse_responses(&body).unwrap().remove(0);
    let rejection = response.unwrap_err();
    assert_matches!(rejection, DecodeError::Ring(SnapshotError::UnsupportedHash { .. }));
    let text = rejection.to_string();
    assert!(text.contains("version 1") && text.contains("version 2"), "{text}");
}

/// Wraps an encoded Raft message in a body of messages.
fn raft_body(message: &[u8]) -> Vec<u8> {
    let mut body = vec![1, 0, 0, 0, 0];
    body.extend_from_slice(&u32::try_from(message.len()).unwrap().to_le_bytes());
    body.extend_from_slice(message);
    body
}

#[test]
fn a_flood_of_empty_entries_is_rejected_before_it_takes_memory() {
    let flood = [7 << 3 | 2, 0].repeat(1 << 20);
    assert_matches!(parse_messages(&raft_body(&flood)), Err(BodyError::TooMany));
}

#[test]
fn nested_groups_do_not_exhaust_the_stack() {
    let start_group = 1 << 3 | 3;
    let nested = vec![start_group; 1 << 20];
    assert_matches!(parse_messages(&raft_body(&nested)), Err(BodyError::Wire));
    // The same within an entry.
    let mut message = vec![7 << 3 | 2, 0x80, 0x80, 0x40];
    message.extend(nested);
    assert_matches!(parse_messages(&raft_body(&message)), Err(BodyError::Wire));
}

#[test]
fn a_request_of_an_unknown_kind_is_rejected_alone() {
    let mut body = Vec::new();
    append_request(&mut body, 1, Duration::from_secs(1), &PeerRequest::Identify);
    let kind = body.len() - 4;
    body[kind] = 99;
    append_request(&mut body, 2, Duration::from_secs(1), &PeerRequest::Identify);
    let parsed = parse_requests(&body).unwrap();
    assert!(parsed[0].request.is_err());
    assert_eq!(parsed[1].request.as_ref().unwrap(), &PeerRequest::Identify);
}

proptest! {
    #[test]
    fn any_bytes_are_parsed_without_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        let _ = parse_messages(&bytes);
        let _ = parse_requests(&bytes);
        let _ = parse_responses(&bytes);
        let _ = parse_messages(&raft_body(&bytes));
    }

    #[test]
    fn corrupt_messages_are_parsed_without_panic(
        index in any::<prop::sample::Index>(),
        value in any::<u8>(),
    ) {
        let mut body = Vec::new();
        for message in messages() {
            append_message(&mut body, &message);
        }
        let index = index.index(body.len());
        body[index] = value;
        let _ = parse_messages(&body);
    }

    #[test]
    fn entries_of_any_size_round_trip(
        data in prop::collection::vec(any::<u8>(), 0..100),
        count in 0..40_usize,
    ) {
        let mut body = Vec::new();
        let message = append_entries(count, &data);
        append_message(&mut body, &PeerMessage::Raft { group: GroupId::CLUSTER, message: message.clone() });
        let parsed = parse_messages(&body).unwrap();
        let [PeerMessage::Raft { group: _, message: found }] = &parsed[..] else {
            panic!("one message went in");
        };
        prop_assert_eq!(found, &message);
    }
}
