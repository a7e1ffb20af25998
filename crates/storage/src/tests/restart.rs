//! Written data survives a restart, and generations that never became current do not.

use std::sync::Arc;

use kvcore::cluster::{ClusterCommand, SettingsChange, ViewChange};
use kvcore::partition::{Need, RecordHead};
use kvcore::storage::WriteOp;
use kvcore::{Generation, LogIndex, LogPosition, ReplicaId, Revision, Term, Version, codec};

use super::support::*;
use crate::OpenError;

fn drop_entries(from: u64, to: u64) -> WriteOp {
    WriteOp::DropEntries { group: group(), from: LogIndex(from), to: LogIndex(to) }
}

#[test]
fn a_reopened_store_returns_what_was_written() {
    let mut fixture = Fixture::with_replica(3);
    let mut progress = progress(11);
    progress.commit = LogIndex(12);
    fixture.write(vec![
        append(vec![entry(11, 1, b"a"), entry(12, 1, b"b"), entry(13, 2, b"c")]),
        put(3, b"k", record(11, b"value")),
        WriteOp::Progress { group: group(), progress },
        WriteOp::Cluster { state: view(5) },
        WriteOp::View { state: view(6) },
        WriteOp::Tombstone { group: kvcore::GroupId::from_raw(77), replica: ReplicaId(4) },
    ]);
    let (fixture, boot) = fixture.reopen();

    assert_eq!(boot.replicas.len(), 1);
    let replica = &boot.replicas[0];
    assert_eq!(replica.group, group());
    assert_eq!(replica.record, replica_record(3));
    assert_eq!(replica.progress, progress);
    assert_eq!(replica.tail, vec![entry(12, 1, b"b"), entry(13, 2, b"c")]);
    assert_eq!(replica.generation_max, Generation(3));
    assert_eq!(boot.tombstones, vec![(kvcore::GroupId::from_raw(77), ReplicaId(4))]);
    assert_eq!(boot.cluster, Some(view(5)));
    assert_eq!(boot.view, Some(view(6)));
    let head = |key: &[u8]| {
        let row = fixture.database.get_part(PARTITION, Generation(3), key, Need::Head).unwrap();
        row.map(|row| RecordHead::decode(&row).unwrap().version)
    };
    assert_eq!((head(b"k"), head(b"other")), (Some(Version(11)), None));
}

#[test]
fn an_overwritten_suffix_of_the_log_is_gone() {
    let mut fixture = Fixture::with_replica(1);
    fixture.write(vec![append((11..=60).map(|index| entry(index, 1, b"old")).collect())]);
    fixture.write(vec![append(vec![entry(20, 2, b"new")]), drop_entries(21, 61)]);
    let (mut fixture, boot) = fixture.reopen();
    let tail = &boot.replicas[0].tail;
    assert_eq!(tail.len(), 10);
    assert_eq!(tail.last(), Some(&entry(20, 2, b"new")));

    fixture.write(vec![append(vec![entry(19, 3, b"newer")]), drop_entries(20, 21)]);
    let (_, boot) = fixture.reopen();
    assert_eq!(boot.replicas[0].tail.last(), Some(&entry(19, 3, b"newer")));
}

#[test]
fn a_log_that_contradicts_its_replica_is_rejected() {
    let mut committed_beyond = progress(10);
    committed_beyond.commit = LogIndex(12);
    let cases: [(&str, Vec<WriteOp>); 4] = [
        ("continues with index 12", vec![append(vec![entry(12, 1, b"hole")])]),
        (
            "continues with index 12, term 1",
            vec![append(vec![entry(11, 2, b"a"), entry(12, 1, b"term goes back")])],
        ),
        (
            "ends before the committed index 12",
            vec![WriteOp::Progress { group: group(), progress: committed_beyond }],
        ),
        (
            "a replica has progress but no record",
            vec![WriteOp::Progress { group: kvcore::GroupId::from_raw(99), progress: progress(1) }],
        ),
    ];
    for (reason, ops) in cases {
        let mut fixture = Fixture::with_replica(1);
        fixture.write(ops);
        let copy = fixture.crash();
        let error = try_open(copy.path()).unwrap_err();
        let text = crate::error::chain(&error);
        assert!(matches!(error, OpenError::Damaged { .. }), "{text}");
        assert!(text.contains(reason), "{text}");
    }
}

#[test]
fn a_tombstone_deletes_the_record_the_progress_and_the_log() {
    let mut fixture = Fixture::with_replica(1);
    fixture.write(vec![append(vec![entry(11, 1, b"left over")]), put(1, b"k", record(1, b"v"))]);
    fixture.write(vec![WriteOp::Tombstone { group: group(), replica: ReplicaId(1) }]);
    let mut later = replica_record(1);
    later.replica = ReplicaId(8);
    later.truncated = LogPosition { index: LogIndex(4), term: Term(1) };
    fixture.write(vec![
        WriteOp::Replica { group: group(), record: later },
        WriteOp::Progress { group: group(), progress: progress(10) },
    ]);
    let (_, boot) = fixture.reopen();
    assert_eq!(boot.tombstones, vec![(group(), ReplicaId(1))]);
    assert_eq!(boot.replicas[0].record.replica, ReplicaId(8));
    assert!(boot.replicas[0].tail.is_empty());
}

#[test]
fn data_that_is_not_current_is_swept_at_the_start_and_its_generation_stays_used() {
    let mut fixture = Fixture::with_replica(2);
    for generation in [1, 2, 5] {
        fixture.put(generation, b"k", record(generation, b"v"));
    }
    let other = kvcore::Generation(1);
    let elsewhere = placement::PartitionId::new(40);
    fixture.write(vec![WriteOp::PutRecord {
        partition: elsewhere,
        generation: other,
        key: "k".into(),
        record: record(1, b"nobody's"),
    }]);
    let (fixture, boot) = fixture.reopen();
    assert_eq!(boot.replicas[0].generation_max, Generation(5));
    let get = |generation| fixture.database.get(PARTITION, Generation(generation), b"k").unwrap();
    assert_eq!(get(1), None);
    assert_eq!(get(2), Some(record(2, b"v")));
    assert_eq!(get(5), None);
    assert_eq!(fixture.database.get(elsewhere, other, b"k").unwrap(), None);
    let (_, boot) = fixture.reopen();
    assert_eq!(boot.replicas[0].generation_max, Generation(2));
}

#[test]
fn sweeping_a_generation_reclaims_its_space() {
    let mut fixture = Fixture::with_replica(1);
    for number in 0..8000_u32 {
        let value = varied_bytes(u64::from(number), 2000);
        fixture.put(1, &number.to_be_bytes(), record(1, &value));
    }
    fixture.put(2, b"k", record(2, b"current"));
    fixture.flush();
    let bytes = |generation| fixture.database.bytes_on_disk(PARTITION, Generation(generation));
    let before = bytes(1);
    assert!(before > 10_000_000, "{before} bytes before");
    sweep(&fixture.database, PARTITION, Generation(1)).unwrap();
    assert!(bytes(1) < before / 100, "{} of {before} bytes are left", bytes(1));
    let current = fixture.database.get(PARTITION, Generation(2), b"k").unwrap();
    assert_eq!(current, Some(record(2, b"current")));
}

#[test]
fn a_sweep_leaves_an_older_read_point_intact() {
    let mut fixture = Fixture::with_replica(1);
    for number in 0..100_u32 {
        fixture.put(1, &number.to_be_bytes(), record(1, &varied_bytes(1, 2000)));
    }
    fixture.flush();
    fixture.database.inner.db.compact_range_cf(
        fixture.database.family(crate::keys::Family::Data),
        None::<&[u8]>,
        None::<&[u8]>,
    );
    let state = progress(10).state;
    let before = digest_at(&fixture.database.read_point(), Generation(1), &state);
    let point = fixture.database.read_point();
    sweep(&fixture.database, PARTITION, Generation(1)).unwrap();
    assert_eq!(digest_at(&point, Generation(1), &state), before);
    drop(point);
    let after = digest_at(&fixture.database.read_point(), Generation(1), &state);
    assert_ne!(after, before);
}

#[test]
fn a_restart_applies_the_stored_changes_to_the_cluster_state() {
    let mut fixture = Fixture::with_replica(1);
    let mut state = view(5);
    fixture.write(vec![WriteOp::Cluster { state: Arc::clone(&state) }]);
    let mut change = |at: u64, grace_ms: u64| {
        let setting = SettingsChange { grace_ms: Some(grace_ms), ..SettingsChange::default() };
        let commands = codec::encode(&vec![ClusterCommand::Configure(setting)]).into();
        let change = ViewChange { from: state.revision, to: Revision(at), commands };
        change.apply_to(Arc::make_mut(&mut state)).unwrap();
        (WriteOp::ClusterChange { change }, Arc::clone(&state))
    };
    let (one, _) = change(300, 1);
    let (other, latest) = change(301, 2);
    fixture.write(vec![one]);
    fixture.write(vec![other]);
    let (mut fixture, boot) = fixture.reopen();
    assert_eq!(boot.cluster, Some(latest.clone()));

    fixture.write(vec![WriteOp::Cluster { state: latest.clone() }]);
    let (next, newest) = change(302, 3);
    fixture.write(vec![next]);
    let (_, boot) = fixture.reopen();
    assert_eq!(boot.cluster, Some(newest), "the changes before it are gone");
}
