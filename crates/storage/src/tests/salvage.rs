//! A stopped store keeps what follows damage in its WAL, and knows which progress its rows have.

use std::fs;
use std::path::{Path, PathBuf};

use kvcore::storage::{ReplicaRecord, WriteOp};
use kvcore::{Generation, LogIndex, LogPosition, Term};
use tempfile::TempDir;

use super::support::*;
use crate::keys::Family;
use crate::{RowsState, SalvagedReplica, StoppedStore, WalScope};

/// Appends an entry in one batch, and applies it in the next. The row `k` holds the index.
fn commit(fixture: &mut Fixture, index: u64) {
    fixture.write(vec![append(vec![entry(index, 1, format!("entry {index}").as_bytes())])]);
    apply(fixture, 1, index);
}

fn apply(fixture: &mut Fixture, generation: u64, index: u64) {
    fixture.write(vec![
        WriteOp::Progress { group: group(), progress: progress(index) },
        put(generation, b"k", format!("row {index}").into()),
    ]);
}

fn flush(fixture: &Fixture, family: Family) {
    fixture.database.inner.db.flush_cf(fixture.database.family(family)).unwrap();
}

fn stop(fixture: &Fixture) -> TempDir {
    fixture.database.sync_and_mark();
    fixture.crash()
}

/// Returns the WAL file and the offset at which `text` is.
fn find(directory: &Path, text: &str) -> (PathBuf, usize) {
    let found = files(directory, "log").into_iter().find_map(|path| {
        let bytes = fs::read(&path).unwrap();
        Some((path, bytes.windows(text.len()).position(|it| it == text.as_bytes())?))
    });
    found.unwrap()
}

fn flip(directory: &Path, text: &str) {
    let (path, offset) = find(directory, text);
    let mut bytes = fs::read(&path).unwrap();
    bytes[offset] ^= 1;
    fs::write(path, bytes).unwrap();
}

fn salvaged(store: &StoppedStore) -> &SalvagedReplica {
    &store.salvage.as_ref().unwrap().replicas[&PARTITION]
}

fn base(store: &StoppedStore) -> (RowsState, u64) {
    (salvaged(store).rows, salvaged(store).base.applied.index.get())
}

fn row(store: &StoppedStore) -> String {
    let row = store.row(PARTITION, Generation(1), b"k").unwrap().unwrap();
    String::from_utf8(row.into()).unwrap()
}

fn indexes(store: &StoppedStore, scope: WalScope) -> Vec<u64> {
    let mut indexes = Vec::new();
    store.entries_after(PARTITION, LogIndex(0), scope, |it| indexes.push(it.index)).unwrap();
    indexes
}

#[test]
fn any_flipped_bit_costs_one_batch_at_most() {
    let mut fixture = Fixture::with_replica(1);
    (11..=14).for_each(|index| commit(&mut fixture, index));
    let stopped = stop(&fixture);

    // The range has a whole append with its header.
    let (path, end) = find(stopped.path(), "entry 13");
    let (_, start) = find(stopped.path(), "row 12");
    let intact = fs::read(&path).unwrap();
    for offset in (start + "row 12".len()..end).take(9) {
        let mut bytes = intact.clone();
        bytes[offset] ^= 1 << (offset % 8);
        fs::write(&path, bytes).unwrap();

        let store = StoppedStore::open(stopped.path()).unwrap();
        assert_eq!(base(&store), (RowsState::AtBase, 12), "{offset}");
        assert_eq!(row(&store), "row 12");
        assert_eq!(indexes(&store, WalScope::All), [11, 12, 14]);
        assert_eq!(indexes(&store, WalScope::BeforeDamage), [11, 12]);
        assert_eq!(store.replicas[&PARTITION].1, progress(14));
    }
}

#[test]
fn a_damaged_last_record_is_one_batch_and_a_truncation_is_several() {
    let mut fixture = Fixture::with_replica(1);
    commit(&mut fixture, 11);
    let stopped = stop(&fixture);
    let (path, offset) = find(stopped.path(), "row 11");

    flip(stopped.path(), "row 11");
    let store = StoppedStore::open(stopped.path()).unwrap();
    assert_eq!(salvaged(&store).lost_after_append, 1);

    fs::File::options().write(true).open(path).unwrap().set_len(offset as u64).unwrap();
    let store = StoppedStore::open(stopped.path()).unwrap();
    assert!(salvaged(&store).lost_after_append > 1);
    assert!(!salvaged(&store).is_progress_current);
}

#[test]
fn rows_that_were_flushed_after_a_lost_progress_may_be_ahead() {
    let mut fixture = Fixture::with_replica(1);
    (11..=12).for_each(|index| commit(&mut fixture, index));
    flush(&fixture, Family::Data);
    let stopped = stop(&fixture);

    flip(stopped.path(), "entry 12");
    assert_eq!(base(&StoppedStore::open(stopped.path()).unwrap()), (RowsState::AtBase, 12));

    flip(stopped.path(), "row 12");
    let store = StoppedStore::open(stopped.path()).unwrap();
    assert_eq!(base(&store), (RowsState::AtLeastBase, 11));
    assert_eq!(row(&store), "row 12");
}

#[test]
fn a_progress_that_was_flushed_after_the_damage_is_no_base() {
    let mut fixture = Fixture::with_replica(1);
    commit(&mut fixture, 11);
    fixture.flush();
    (12..=14).for_each(|index| commit(&mut fixture, index));
    flush(&fixture, Family::Meta);
    let stopped = stop(&fixture);

    flip(stopped.path(), "row 13");
    let store = StoppedStore::open(stopped.path()).unwrap();
    assert_eq!(base(&store), (RowsState::AtBase, 12));
    assert_eq!(row(&store), "row 12");

    fs::remove_file(find(stopped.path(), "row 12").0).unwrap();
    let store = StoppedStore::open(stopped.path()).unwrap();
    assert_eq!(salvaged(&store).rows, RowsState::AtUnknownIndex);
    assert_eq!(row(&store), "row 11");
}

#[test]
fn a_flushed_progress_from_before_the_damage_is_a_base() {
    let mut fixture = Fixture::with_replica(1);
    commit(&mut fixture, 11);
    fixture.flush();
    for value in ["first", "second"] {
        let timeout = std::time::Duration::from_secs(1);
        fixture.write(vec![WriteOp::ElectionTimeout { timeout }, put(1, b"other", value.into())]);
    }
    flush(&fixture, Family::Meta);
    let stopped = stop(&fixture);

    flip(stopped.path(), "second");
    assert_eq!(base(&StoppedStore::open(stopped.path()).unwrap()), (RowsState::AtBase, 11));
}

#[test]
fn a_snapshot_after_the_damage_is_the_base_unless_its_record_is_lost() {
    let mut fixture = Fixture::with_replica(1);
    (11..=12).for_each(|index| commit(&mut fixture, index));
    let truncated = LogPosition { index: LogIndex(20), term: Term(1) };
    let record = ReplicaRecord { truncated, ..replica_record(2) };
    fixture.write(vec![
        WriteOp::Replica { group: group(), record },
        WriteOp::Progress { group: group(), progress: progress(20) },
        append(vec![entry(21, 1, b"installed")]),
    ]);
    apply(&mut fixture, 2, 21);
    let stopped = stop(&fixture);

    flip(stopped.path(), "entry 12");
    assert_eq!(base(&StoppedStore::open(stopped.path()).unwrap()), (RowsState::AtBase, 20));

    flip(stopped.path(), "installed");
    assert_eq!(salvaged(&StoppedStore::open(stopped.path()).unwrap()).rows, RowsState::Incomplete);
}

#[test]
fn a_bucket_that_is_deleted_after_the_damage_leaves_the_base_complete() {
    let mut fixture = Fixture::with_replica(1);
    (11..=13).for_each(|index| commit(&mut fixture, index));
    fixture.write(vec![delete_bucket(PARTITION)]);
    let stopped = stop(&fixture);

    flip(stopped.path(), "entry 13");
    assert_eq!(base(&StoppedStore::open(stopped.path()).unwrap()), (RowsState::AtBase, 12));
}

#[test]
fn wal_records_inside_a_damaged_value_are_not_replayed() {
    let mut foreign = Fixture::with_replica(1);
    (11..=40).for_each(|index| commit(&mut foreign, index));
    let foreign = stop(&foreign);
    let value = [b"value", &fs::read(find(foreign.path(), "row 40").0).unwrap()[..]].concat();

    let mut fixture = Fixture::with_replica(1);
    commit(&mut fixture, 11);
    fixture.put(1, b"upload", value.into());
    commit(&mut fixture, 12);
    let stopped = stop(&fixture);

    flip(stopped.path(), "upload");
    let store = StoppedStore::open(stopped.path()).unwrap();
    assert_eq!(indexes(&store, WalScope::All), [11, 12]);
}
