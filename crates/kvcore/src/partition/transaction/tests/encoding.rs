//! Tests the stored bytes of commands, rows and the partition's metadata.

use std::fmt::Debug;

use serde::Serialize;
use serde::de::DeserializeOwned;
use xxhash_rust::xxh3::xxh3_128;

use super::*;
use crate::codec;
use crate::ids::Version;
use crate::partition::transaction::state::Hold;
use crate::partition::{Digest, EntryPayload, IdempotencyKey};

/// The ID of transaction 1.
const ID: &str = "8:1 8:9";
/// A write that deletes the key `k`.
const DELETE: &str = "8:1 1:107 4:1 4:0 1:0";

/// Builds bytes from little-endian integers, each written as `width:value`.
fn bytes(fields: &str) -> Vec<u8> {
    let field = |field: &str| {
        let (width, value) = field.split_once(':').unwrap();
        value.parse::<u64>().unwrap().to_le_bytes()[..width.parse::<usize>().unwrap()].to_vec()
    };
    fields.split_whitespace().flat_map(field).collect()
}

#[track_caller]
fn check_golden<T: Serialize + DeserializeOwned + PartialEq + Debug>(value: &T, fields: &str) {
    assert_eq!(codec::encode(value), bytes(fields), "{value:?}");
    assert_eq!(codec::decode::<T>(&bytes(fields)).unwrap(), *value);
}

#[test]
fn golden_command_bytes() {
    let delete = || vec![on("k", Action::Delete)];
    let key = IdempotencyKey {
        text: "i".to_owned(),
        position: 2,
        received_ms: 3,
        window_ms: 4,
        is_packed: false,
        hashes_long_key: false,
        valid_until_ms: None,
    };
    let (scope, results) = ("s".into(), vec![(0, WriteResult::Checked)]);
    let commit = Commit {
        read_bytes_max: 64,
        replaces: Some(id(1)),
        failure: Some(Failure { position: 2, result: WriteResult::Absent }),
        idempotency: Some(CommitIdempotency { key, scope, fingerprint: 6, results }),
        ..commit(1, delete())
    };
    let idempotency = "8:1 1:105 4:2 8:3 8:4  8:1 1:115  8:6  8:1 4:0 4:11";
    let ticket = Ticket(5);
    let cases: [(Input, String); 8] = [
        (
            Prepare { read_bytes_max: 64, ..prepare(1, delete()) }.into(),
            format!("4:0 {ID} 4:7  8:1 {DELETE}  4:64 8:500 1:1  1:0"),
        ),
        (
            commit.into(),
            format!(
                "4:1 {ID} 8:1 {DELETE}  8:1 4:1  4:64  8:1 4:3 8:5  1:1 4:2 4:7  1:1 {idempotency}  \
                 1:1 {ID}"
            ),
        ),
        (
            TransactionCommand::Resolve { id: id(1), ticket: Some(ticket), committed_ms: None }
                .into(),
            format!("4:2 {ID} 1:1 8:5"),
        ),
        (abort(1).into(), format!("4:3 {ID}")),
        (TransactionCommand::Forget { ids: vec![id(1)] }.into(), format!("4:4 8:1 {ID}")),
        (TransactionCommand::Hold { millis: 8, is_instant: true }.into(), "4:5 8:8 1:1".to_owned()),
        (TransactionCommand::Cut { id: CutId(2), ticket }.into(), "4:6 8:2 8:5".to_owned()),
        (TransactionCommand::Release { ticket }.into(), "4:7 8:5".to_owned()),
    ];
    for (Input(command), fields) in cases {
        let payload =
            EntryPayload { commands: vec![command], clock_ms: 7, ahead_ms: 0, base: None };
        let golden = bytes(&format!("1:15 8:1 4:15 {fields} 8:7 8:0"));
        assert_eq!(payload.encode(), golden, "{payload:?}");
        assert_eq!(EntryPayload::decode(&golden).unwrap(), payload);
    }
}

#[test]
fn golden_row_bytes() {
    let mut partition = Partition::new();
    partition.lock(1, vec![Write { condition: Condition::Absent, ..on("k", Action::Delete) }]);
    partition.step(abort(2));
    partition.step(commit(3, vec![put("other", "v")]));
    let row = |kind, number| vec![kind, 0, 0, 0, 0, 0, 0, 0, number, 0, 0, 0, 0, 0, 0, 0, 9];
    let lock = format!("{ID} 4:7 8:1000 8:1500");
    let golden: [(Vec<u8>, Vec<u8>); 4] = [
        (b"\x04k".to_vec(), bytes(&format!("1:1 {lock}"))),
        (row(5, 1), bytes(&format!("1:1 {lock}  8:1  8:0 8:0  8:1 {DELETE}"))),
        (row(6, 2), bytes("1:1 8:1000 4:0")),
        (row(6, 3), bytes("1:1 8:1000 4:1  8:1 4:3 8:5  8:1 4:0 8:1")),
    ];
    let stored = partition.rows.system.iter().map(|(row, value)| (row.to_vec(), value.to_vec()));
    assert_eq!(stored.collect::<Vec<_>>(), golden);
    let ids = golden.map(|(row, _)| TransactionId::of_row(&row));
    assert_eq!(ids, [None, Some(id(1)), Some(id(2)), Some(id(3))]);
}

#[test]
fn golden_lock_mask() {
    // The xxh3-64 of the empty input, from the algorithm's test vectors.
    assert_eq!(lock_hash(b""), 0x2d06_8005_38d3_94c2);
    let mut mask = LockMask::default();
    mask.insert(b"");
    assert_eq!(mask, LockMask(1 << 2));
}

#[test]
fn golden_state_bytes() {
    let state = PartitionState { version: Version(3), clock_ms: 5, ..PartitionState::default() };
    check_golden(&state, "1:1 8:3 8:5");
    let transactions = TransactionState {
        locks: LockMask(11),
        intents: 12,
        writing_intents: 13,
        decisions: 14,
        floor_ms: 15,
        needs_cut: true,
        last_ticket: Ticket(16),
        hold: Some(Hold { ticket: Ticket(17), until_ms: 18, is_instant: false }),
        last_cut: Ticket(19),
    };
    let older = "8:3 8:5  8:0 8:0  8:0 8:0 8:0 1:0  8:0  8:0 8:0";
    let new = "8:11 8:12 8:13 8:14 8:15 1:1 8:16  1:1 8:17 8:18 1:0  8:19";
    check_golden(&PartitionState { transactions, ..state }, &format!("1:15 {older} {new}"));
}

#[test]
fn the_digest_covers_transactions_only_in_a_partition_that_has_seen_one() {
    let mut partition = Partition::new();
    let digest = |partition: &Partition| partition.rows.digest(&partition.state);
    // Older releases hash only the version and the clock of this state.
    let older = Digest(xxh3_128(&bytes("8:0 8:1000")));
    assert_eq!(digest(&partition), older);
    partition.step(abort(1));
    partition.step(TransactionCommand::Forget { ids: vec![id(1)] });
    assert!(partition.rows.is_empty());
    assert_ne!(digest(&partition), older);
}

#[test]
fn golden_bytes_at_feature_level_16() {
    const PRIORITIZED: &str = "1:1 8:2 8:16 8:0 8:0 8:3";
    let prepare = Prepare { read_bytes_max: 64, ..prioritized(1, vec![get("k")]) };
    let read = "8:1 1:107 4:5 4:0 1:0";
    check_golden(&prepare, &format!("1:16 {ID} 4:7  8:1 {read}  4:64 8:500 1:1 1:0 {PRIORITIZED}"));
    let commit = Commit {
        read_bytes_max: 64,
        priority: Some(PRIORITY),
        valid_until_ms: Some(2000),
        starts_ttls: true,
        ..commit(1, Vec::new())
    };
    let older = "8:0 8:0 4:64  8:1 4:3 8:5  1:0 1:0 1:0";
    check_golden(&commit, &format!("1:16 {ID} {older} {PRIORITIZED} 1:1 8:2000 1:1"));
    let steps = [
        TransactionCommand::Resolve { id: id(1), ticket: None, committed_ms: Some(4) },
        TransactionCommand::Renew { id: id(1), ttl_ms: 5 },
    ];
    check_golden(&steps, &format!("1:16 4:2 {ID} 1:0 1:1 8:4  4:8 {ID} 8:5"));
    let mut partition = Partition::new();
    partition.step(prepare);
    partition.step(commit);
    let lock = format!("1:16 {ID} 4:7 8:1000 8:1500 {PRIORITIZED}");
    let golden = [
        bytes(&format!("{lock} 1:1")),
        bytes(&format!("{lock} 1:0  8:1  8:0 8:0  8:1 8:1 1:107 4:6 4:0 1:0")),
        bytes("1:16 8:1000 4:1  8:1 4:3 8:5  8:0  1:1 8:1000"),
    ];
    assert_eq!(partition.rows.system.into_values().collect::<Vec<_>>(), golden);
}
