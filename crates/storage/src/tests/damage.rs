//! Damaged files. A tail torn by a crash is tolerated; any other damage makes the open or the read
//! fail.
//!
//! Each test works on copies of a store that was not closed, so the WAL has to be replayed.

use std::assert_matches;
use std::fs;
use std::path::{Path, PathBuf};

use kvcore::Generation;
use kvcore::partition::Need;
use kvcore::storage::WriteOp;
use rocksdb::AsRawPtr;
use tempfile::TempDir;

use super::support::*;
use crate::snapshot::SnapshotInstaller;
use crate::wal::offsets;
use crate::{Damage, Database, OpenError, StoreHandle};

const RECORDS: u32 = 40;

/// Creates a store whose WAL holds [`RECORDS`] batches, in less than one 32 KiB block.
fn store_with_a_log() -> Fixture {
    let fixture = Fixture::with_replica(1);
    let (mut fixture, _) = fixture.reopen();
    for number in 0..RECORDS {
        fixture.put(1, &number.to_be_bytes(), record(u64::from(number), &[b'v'; 100]));
    }
    fixture
}

/// Returns the path and contents of the newest WAL file in a copy.
fn newest_log(copy: &TempDir) -> (std::path::PathBuf, Vec<u8>) {
    let path = files(copy.path(), "log").pop().unwrap();
    let bytes = fs::read(&path).unwrap();
    (path, bytes)
}

/// Counts the records that survived. Panics unless they form a prefix.
fn records_in(path: &Path) -> u32 {
    let (database, _) = open(path);
    let present = |number: u32| {
        let key = number.to_be_bytes();
        database.get(PARTITION, Generation(1), &key).unwrap().is_some()
    };
    let count = (0..RECORDS).take_while(|&number| present(number)).count();
    let count = u32::try_from(count).unwrap();
    assert!((count..RECORDS).all(|number| !present(number)), "there is a hole");
    count
}

#[test]
fn a_torn_last_record_loses_only_the_last_batch() {
    let fixture = store_with_a_log();
    for cut in [1, 60, 140] {
        let copy = fixture.crash();
        let (path, bytes) = newest_log(&copy);
        fs::write(path, &bytes[..bytes.len() - cut]).unwrap();
        assert_eq!(records_in(copy.path()), RECORDS - 1, "{cut} bytes cut off");
    }
    let copy = fixture.crash();
    let (path, bytes) = newest_log(&copy);
    let half = offsets(&bytes)[20] + 3;
    fs::write(path, &bytes[..half]).unwrap();
    assert!(records_in(copy.path()) < RECORDS - 1);
}

#[test]
fn a_store_opens_crash_after_crash() {
    let mut fixture = Fixture::with_replica(1);
    for cycle in 0..5_u32 {
        for number in 0..20 {
            fixture.put(1, &(cycle * 20 + number).to_be_bytes(), record(1, &[b'v'; 100]));
        }
        let directory = fixture.crash();
        let (path, bytes) = newest_log(&directory);
        fs::write(path, &bytes[..bytes.len() - 30]).unwrap();
        let (database, boot) = open(directory.path());
        assert_eq!(boot.replicas.len(), 1);
        fixture = Fixture { store: StoreHandle::new(database.clone()), database, directory };
        for number in 0..20 {
            let key = (cycle * 20 + number).to_be_bytes();
            let found = fixture.database.get(PARTITION, Generation(1), &key).unwrap();
            assert_eq!(found.is_some(), number < 19, "cycle {cycle}, record {number}");
        }
    }
}

#[test]
fn a_flipped_bit_before_the_last_record_fails_the_open() {
    let fixture = store_with_a_log();
    let (_, bytes) = newest_log(&fixture.crash());
    let offsets = offsets(&bytes);
    assert!(offsets.len() > 30 && bytes.len() < 32 << 10);
    let middle = offsets[offsets.len() / 2];
    let late = offsets[offsets.len() - 2];
    let mut flips = Vec::new();
    for record in [middle, late] {
        // Checksum, both bytes of the length, every bit of the type, payload.
        flips.extend([(record, 3), (record + 4, 0), (record + 4, 7), (record + 5, 5)]);
        flips.extend((0..8).map(|bit| (record + 6, bit)));
        flips.extend([(record + 7, 0), (record + 50, 6)]);
    }
    for (at, bit) in flips {
        let copy = fixture.crash();
        let (path, mut bytes) = newest_log(&copy);
        bytes[at] ^= 1 << bit;
        fs::write(path, &bytes).unwrap();
        match try_open(copy.path()) {
            Err(OpenError::Damaged { source: Damage::Engine(_) | Damage::Wal(_), .. }) => {}
            Err(other) => panic!("byte {at} bit {bit}: {other}"),
            Ok(_) => panic!("byte {at} bit {bit}: the store opened"),
        }
    }
}

#[test]
fn a_flipped_bit_in_the_last_record_fails_the_open_unless_it_looks_torn() {
    let fixture = store_with_a_log();
    let (_, bytes) = newest_log(&fixture.crash());
    let last = *offsets(&bytes).last().unwrap();
    for (at, bit, opens) in [
        (last, 0, false),
        (last + 6, 2, false),
        (last + 20, 1, false),
        // A length that reaches past the end is indistinguishable from a torn write.
        (last + 5, 6, true),
    ] {
        let copy = fixture.crash();
        let (path, mut bytes) = newest_log(&copy);
        bytes[at] ^= 1 << bit;
        fs::write(path, &bytes).unwrap();
        if opens {
            assert_eq!(records_in(copy.path()), RECORDS - 1);
        } else {
            assert!(
                matches!(try_open(copy.path()), Err(OpenError::Damaged { .. })),
                "byte {at} bit {bit}"
            );
        }
    }
}

#[test]
fn zeros_among_synced_records_fail_the_open() {
    let mut fixture = Fixture::with_replica(1);
    // Enough data for several blocks, so that the hole can span whole blocks, as a file system may
    // leave it.
    for number in 0..RECORDS {
        let value = varied_bytes(u64::from(number), 4000);
        fixture.put(1, &number.to_be_bytes(), record(1, &value));
    }
    fixture.database.sync_and_mark();
    for range in [32 << 10..64 << 10, 40 << 10..64 << 10] {
        let copy = fixture.crash();
        let (path, mut bytes) = newest_log(&copy);
        bytes[range.clone()].fill(0);
        fs::write(path, &bytes).unwrap();
        assert!(
            matches!(try_open(copy.path()), Err(OpenError::Damaged { .. })),
            "zeros at {range:?}"
        );
    }
    let copy = fixture.crash();
    let (path, mut bytes) = newest_log(&copy);
    bytes.resize(bytes.len() + 5000, 0);
    fs::write(path, &bytes).unwrap();
    assert_eq!(records_in(copy.path()), RECORDS, "zeros after the end are harmless");
}

#[test]
fn a_wal_that_ends_before_its_mark_fails_the_open() {
    let fixture = store_with_a_log();
    fixture.database.sync_and_mark();
    let (_, whole) = newest_log(&fixture.directory);
    let last = *offsets(&whole).last().unwrap();
    let (mut zeroed, mut overlong) = (whole.clone(), whole.clone());
    zeroed[last..].fill(0);
    overlong[last + 5] ^= 0x40;
    for (what, bytes) in [
        ("shortened", Some(&whole[..last])),
        ("cut off", Some(&whole[..last + 20])),
        ("zeroed", Some(&zeroed)),
        ("overlong", Some(&overlong)),
        ("emptied", Some(&[])),
        ("removed", None),
    ] {
        let copy = fixture.crash();
        let (path, _) = newest_log(&copy);
        bytes.map_or_else(|| fs::remove_file(&path), |bytes| fs::write(&path, bytes)).unwrap();
        assert!(matches!(try_open(copy.path()), Err(OpenError::Damaged { .. })), "{what}");
    }
}

#[test]
fn the_marked_wal_file_may_be_missing_only_once_it_is_flushed() {
    let fixture = store_with_a_log();
    fixture.database.sync_and_mark();
    let lost = fixture.crash();
    let (log, _) = newest_log(&lost);
    fs::remove_file(&log).unwrap();
    // Simulates an interrupted start.
    fs::write(log.with_file_name("000999.log"), b"").unwrap();
    assert_matches!(try_open(lost.path()), Err(OpenError::Damaged { .. }));

    let started = fixture.crash();
    drop(open(started.path()));
    for name in ["SYNCED", "SYNCED.copy"] {
        fs::copy(lost.path().join(name), started.path().join(name)).unwrap();
    }
    fixture.flush();
    for copy in [started, fixture.crash()] {
        // RocksDB may have already deleted the file in the background.
        let _ = fs::remove_file(copy.path().join("db").join(log.file_name().unwrap()));
        assert_eq!(records_in(copy.path()), RECORDS);
    }
}

#[test]
fn a_write_that_was_in_progress_when_the_wal_was_marked_may_be_lost() {
    let mut fixture = store_with_a_log();
    let before = newest_log(&fixture.directory).1.len();
    fixture.put(1, b"long", record(1, &varied_bytes(1, 100_000)));
    for written in [before + 3, before + 512, 64 << 10, 70_000] {
        // A power failure leaves zeros for the rest of the write. On a full disk, RocksDB truncates
        // the partial write.
        for left in [before + 100_000, before] {
            let copy = fixture.crash();
            let file = fs::File::options().write(true).open(newest_log(&copy).0).unwrap();
            file.set_len(written as u64).unwrap();
            let store = copy.path().join("db");
            let synced = crate::wal::end(&store).unwrap();
            assert_eq!(synced.offset, before as u64);
            file.set_len((written - written % 512).max(before) as u64).unwrap();
            file.set_len(left as u64).unwrap();
            crate::wal::prepare(&store, Some(synced)).unwrap();
            assert_eq!(records_in(copy.path()), RECORDS, "{written} bytes, then {left}");
        }
    }
}

#[test]
fn an_unwritten_sector_loses_no_synced_data() {
    let (mut fixture, _) = Fixture::with_replica(1).reopen();
    let mut synced = 0;
    for number in 0..RECORDS {
        if number == RECORDS / 2 {
            fixture.database.sync_and_mark();
            synced = newest_log(&fixture.directory).1.len();
        }
        fixture.put(1, &number.to_be_bytes(), record(1, &varied_bytes(number.into(), 900)));
    }
    let without = |from: usize| {
        let copy = fixture.crash();
        let (path, mut bytes) = newest_log(&copy);
        let to = (from + 1).next_multiple_of(512).min(bytes.len());
        bytes[from..to].fill(0);
        fs::write(path, bytes).unwrap();
        copy
    };
    let is_rejected =
        |copy: TempDir| matches!(try_open(copy.path()), Err(OpenError::Damaged { .. }));
    let length = newest_log(&fixture.directory).1.len();
    for sector in (0..length).step_by(512) {
        match sector < synced {
            true => assert!(is_rejected(without(sector)), "sector at {sector}"),
            false => {
                assert!(records_in(without(sector).path()) >= RECORDS / 2, "sector at {sector}")
            }
        }
    }
    assert_eq!(records_in(without(synced).path()), RECORDS / 2);
    let unmarked = without(synced);
    for name in ["SYNCED", "SYNCED.copy"] {
        fs::remove_file(unmarked.path().join(name)).unwrap();
    }
    assert!(is_rejected(unmarked));
}

#[test]
fn a_lost_or_truncated_wal_file_fails_the_open() {
    let mut fixture = Fixture::with_replica(1);
    let data = crate::keys::Family::Data;
    for number in 0..RECORDS {
        fixture.put(1, &number.to_be_bytes(), record(1, &[b'v'; 100]));
        if number % 10 == 9 {
            // A flush starts a new WAL file; the other families keep the old files alive.
            fixture.database.inner.db.flush_cf(fixture.database.family(data)).unwrap();
        }
    }
    fixture.database.sync_and_mark();
    let logs = files(fixture.directory.path(), "log");
    assert!(logs.len() >= 3, "{logs:?}");
    for (number, log) in logs.iter().enumerate().take(logs.len() - 1) {
        let copy = fixture.crash();
        let log = copy.path().join("db").join(log.file_name().unwrap());
        fs::remove_file(&log).unwrap();
        assert!(
            matches!(try_open(copy.path()), Err(OpenError::Damaged { .. })),
            "log file {number} removed"
        );
        let copy = fixture.crash();
        let log = copy.path().join("db").join(log.file_name().unwrap());
        let bytes = fs::read(&log).unwrap();
        fs::write(&log, &bytes[..bytes.len() - 20]).unwrap();
        assert!(
            matches!(try_open(copy.path()), Err(OpenError::Damaged { .. })),
            "log file {number} shortened"
        );
    }
}

#[test]
fn an_empty_log_file_that_a_full_disk_left_behind_changes_nothing() {
    let mut fixture = Fixture::with_replica(1);
    let data = crate::keys::Family::Data;
    for number in 0..RECORDS {
        fixture.put(1, &number.to_be_bytes(), record(1, &[b'v'; 100]));
        if number == 20 {
            fixture.database.inner.db.flush_cf(fixture.database.family(data)).unwrap();
        }
    }
    let copy = fixture.crash();
    let log = newest_log(&copy).0;
    let number: u32 = log.file_stem().unwrap().to_str().unwrap().parse().unwrap();
    let left_behind = log.with_file_name(format!("{:06}.log", number - 1));
    assert!(!left_behind.exists());
    fs::write(left_behind, b"").unwrap();
    assert_eq!(records_in(copy.path()), RECORDS);
}

#[test]
fn a_wal_file_that_only_refers_to_a_write_that_hit_a_full_disk_is_dropped() {
    let mut fixture = Fixture::with_replica(1);
    fixture.put(1, b"k", record(1, &[b'v'; 100]));
    let data = fixture.database.family(crate::keys::Family::Data);
    fixture.database.inner.db.flush_cf(data).unwrap();
    let copy = fixture.crash();
    let (store, logs) = (copy.path().join("db"), files(copy.path(), "log"));
    assert_eq!(logs.len(), 2, "{logs:?}");
    // RocksDB counts the bytes of a failed write, and switches to the next file. Then a sync
    // succeeds.
    let bytes = fs::read(&logs[0]).unwrap();
    fs::write(&logs[0], &bytes[..bytes.len() - 20]).unwrap();
    let synced = crate::wal::end(&store).unwrap();
    crate::wal::prepare(&store, Some(synced)).unwrap();
    assert_eq!(files(copy.path(), "log"), logs[..1]);
}

#[test]
fn a_damaged_file_stays_recorded_across_a_restart() {
    let (_, target) = source_and_target(400);
    let (_, copy) = corrupted_copies(&target).pop().unwrap();
    let (database, _) = open(copy.path());
    let message = (0..400_u32)
        .find_map(|number| database.get(PARTITION, Generation(2), &number.to_be_bytes()).err())
        .map(|error| crate::error::chain(&error))
        .unwrap();
    database.record_damage(&message);
    let damaged = database.damaged_files();
    assert_eq!(damaged.len(), 1, "{message}");
    drop(database);
    let (database, _) = open(copy.path());
    assert_eq!(database.damaged_files(), damaged);
    sweep(&database, PARTITION, Generation(2)).unwrap();
    database.remove_damaged_files();
    assert!(database.damaged_files().is_empty());
    assert!(!copy.path().join("DAMAGED").exists());
}

#[test]
fn a_get_at_a_read_point_records_damage_while_the_point_is_held() {
    let (_, target) = source_and_target(400);
    let (_, copy) = corrupted_copies(&target).pop().unwrap();
    let (database, _) = open(copy.path());
    let point = database.read_point();
    let get = |number: u32| {
        point.get_part((PARTITION, Generation(2)), &number.to_be_bytes(), Need::Whole, true)
    };
    assert!((0..400).any(|number| get(number).is_err()));
    assert_eq!(database.damaged_files().len(), 1);
}

/// Pauses or resumes flushes and compactions.
#[allow(unsafe_code)]
fn set_background_work_paused(database: &Database, is_paused: bool) {
    let call = match is_paused {
        true => librocksdb_sys::rocksdb_pause_background_work,
        false => librocksdb_sys::rocksdb_continue_background_work,
    };
    let mut error = std::ptr::null_mut();
    // SAFETY: The database is open, and `error` outlives the call.
    unsafe { call(database.inner.db.as_raw_ptr(), &raw mut error) };
    assert!(error.is_null(), "RocksDB cannot pause or resume its background work");
}

#[test]
fn a_gap_between_two_synced_wal_files_fails_the_open() {
    let mut fixture = Fixture::with_replica(1);
    let elsewhere = kvcore::GroupId::from_raw(999);
    // When the memtable of `log` fills, a new WAL file starts. Its flush would sync the old file.
    set_background_work_paused(&fixture.database, true);
    let mut written = 0;
    for number in 0..36_u32 {
        if files(fixture.directory.path(), "log").len() > 1 {
            break;
        }
        written += 1;
        let entries = vec![entry(u64::from(number), 1, &varied_bytes(1, 1 << 20))];
        fixture.write(vec![
            WriteOp::Append { group: elsewhere, entries },
            put(1, &number.to_be_bytes(), record(1, b"v")),
        ]);
    }
    let logs = files(fixture.directory.path(), "log");
    assert_eq!(logs.len(), 2, "{logs:?}");
    let shortened = || {
        let copy = fixture.crash();
        let log = copy.path().join("db").join(logs[0].file_name().unwrap());
        let bytes = fs::read(&log).unwrap();
        fs::write(&log, &bytes[..bytes.len() - 20]).unwrap();
        copy
    };
    let unsynced = shortened();
    fixture.database.sync_and_mark();
    let synced = shortened();
    set_background_work_paused(&fixture.database, false);
    assert!((2..written).contains(&records_in(unsynced.path())));
    assert_matches!(
        try_open(synced.path()),
        Err(OpenError::Damaged { source: Damage::Engine(_), .. })
    );
}

#[test]
fn a_lost_table_file_fails_the_open_if_the_manifest_cannot_be_verified() {
    let mut fixture = store_with_a_log();
    fixture.put(1, b"k", record(1, b"v"));
    fixture.flush();
    for table in files(fixture.directory.path(), "sst") {
        let copy = fixture.crash();
        lower_to_level_1(copy.path());
        fs::remove_file(copy.path().join("db").join(table.file_name().unwrap())).unwrap();
        let error = try_open(copy.path()).unwrap_err();
        assert!(matches!(error, OpenError::Damaged { .. }), "{error}");
    }
}

#[test]
fn an_os_error_during_the_open_is_not_reported_as_damage() {
    let fixture = store_with_a_log();
    let copy = fixture.crash();
    // A directory in place of a file that RocksDB writes causes an OS error.
    fs::remove_file(copy.path().join("db/LOCK")).unwrap();
    fs::create_dir(copy.path().join("db/LOCK")).unwrap();
    let error = try_open(copy.path()).unwrap_err();
    assert!(matches!(error, OpenError::Unavailable { .. }), "{error}");
}

#[test]
fn a_store_opens_though_the_first_record_of_a_partition_is_damaged_and_keeps_no_stray_data() {
    let mut fixture = Fixture::with_replica(2);
    for generation in 1..4 {
        fixture.put(generation, b"k", record(1, b"v"));
    }
    fixture.flush();
    let live = fixture.database.inner.db.live_files().unwrap();
    let table = live.iter().find(|file| file.column_family_name == "data").unwrap();
    let copy = fixture.crash();
    let path = copy.path().join("db").join(table.name.trim_start_matches('/'));
    let mut bytes = fs::read(&path).unwrap();
    bytes[10] ^= 1;
    fs::write(path, bytes).unwrap();

    let (database, boot) = open(copy.path());
    assert_eq!(boot.replicas[0].generation_max, Generation(2));
    assert!(database.get(PARTITION, Generation(2), b"k").is_err());
    for stray in [1, 3] {
        assert!(database.get(PARTITION, Generation(stray), b"k").is_ok_and(|it| it.is_none()));
    }
}

/// Returns a source store, and a target store that has installed its snapshot.
fn source_and_target(records: u32) -> (Fixture, Fixture) {
    let source = super::snapshots::source(records);
    let built = super::snapshots::build(&source);
    let chunks = built.chunks();
    let mut target = super::snapshots::small();
    let manifest = built.manifest.clone();
    let mut installer =
        SnapshotInstaller::begin(&target.database, manifest, PARTITION, Generation(2)).unwrap();
    for (number, chunk) in (0..).zip(&chunks) {
        installer.add_chunk(number, chunk).unwrap();
    }
    installer.finish().unwrap();
    target.write(vec![
        WriteOp::Replica { group: group(), record: replica_record(2) },
        WriteOp::Progress { group: group(), progress: progress(10) },
    ]);
    (source, target)
}

/// Returns each large table file of a store, with a copy of the store in which that file has a
/// corrupt record.
fn corrupted_copies(store: &Fixture) -> Vec<(PathBuf, TempDir)> {
    let mut copies = Vec::new();
    // Copy from a static image, because the live store may compact its files between two copies.
    let image = store.crash();
    for table in files(image.path(), "sst") {
        let copy = tempfile::tempdir().unwrap();
        copy_directory(image.path(), copy.path());
        let path = copy.path().join("db").join(table.file_name().unwrap());
        let mut bytes = fs::read(&path).unwrap();
        // At least two blocks of records.
        if bytes.len() >= 20_000 {
            bytes[17_000] ^= 4;
            fs::write(path, bytes).unwrap();
            copies.push((table, copy));
        }
    }
    copies
}

#[test]
fn a_damaged_snapshot_file_is_detected_by_scans_and_point_reads() {
    let (source, target) = source_and_target(400);
    let state = progress(10).state;
    let digest_in = |database: &Database, generation| {
        partition_digest(&database.read_point(), Generation(generation), &state)
    };
    let expected = digest_in(&source.database, 1).unwrap();
    assert_eq!(digest_in(&target.database, 2).unwrap(), expected);

    let mut detected = 0;
    for (table, copy) in corrupted_copies(&target) {
        // Opening reads only the ends of files and the first record of each generation.
        let (database, _) = open(copy.path());
        let versions = (0..400_u32)
            .map(|number| database.get(PARTITION, Generation(2), &number.to_be_bytes()));
        let failed = versions.filter(Result::is_err).count();
        let digest = digest_in(&database, 2);
        assert_eq!(digest.is_err(), failed > 0, "{table:?}");
        detected += usize::from(failed > 0);
    }
    assert!(detected >= 3, "{detected} files with records");
}

#[test]
fn a_snapshot_replaces_damaged_data() {
    let (source, target) = source_and_target(400);
    let built = super::snapshots::build(&source);
    let chunks = built.chunks();
    for (table, copy) in corrupted_copies(&target) {
        println!("{table:?}");
        let (database, _) = open(copy.path());
        let manifest = built.manifest.clone();
        let mut installer =
            SnapshotInstaller::begin(&database, manifest, PARTITION, Generation(3)).unwrap();
        for (number, chunk) in (0..).zip(&chunks) {
            installer.add_chunk(number, chunk).unwrap();
        }
        installer.finish().unwrap();
    }
}

#[test]
fn a_damaged_file_of_a_destroyed_replica_is_dropped_unread_and_writes_continue() {
    // Enough data that it is not left to the next ordinary compaction.
    let (_, target) = source_and_target(8000);
    let copies = corrupted_copies(&target);
    assert!(copies.len() >= 3, "{} files with records", copies.len());
    for (table, copy) in copies {
        let (database, _) = open(copy.path());
        // A verification is reading while the replica is destroyed.
        let point = database.read_point();
        database.delete_generation(PARTITION, Generation(2)).unwrap();
        database.reclaim_deleted(|| true);
        assert!(database.has_deleted(), "the files are still read");
        drop(point);
        database.reclaim_deleted(|| true);
        assert!(!database.has_deleted());
        let corrupted = copy.path().join("db").join(table.file_name().unwrap());
        assert!(!corrupted.exists(), "{table:?} is still there");
        // Any write works as a check: all writes fail after a failed compaction.
        let written = sweep(&database, PARTITION, Generation(7));
        assert!(written.is_ok(), "{table:?}: {written:?}");
    }
}

#[test]
fn a_flipped_bit_in_a_table_file_is_an_error_and_never_a_wrong_value() {
    let mut fixture = Fixture::with_replica(1);
    let value = |number: u32| record(1, &varied_bytes(u64::from(number), 300));
    for number in 0..200_u32 {
        fixture.put(1, &number.to_be_bytes(), value(number));
    }
    fixture.flush();
    let table = files(fixture.directory.path(), "sst")
        .into_iter()
        .max_by_key(|path| fs::metadata(path).unwrap().len())
        .unwrap();
    let length = fs::metadata(&table).unwrap().len();
    assert!(length > 50_000, "{length}");
    let mut errors = 0;
    for part in 0..12 {
        let copy = fixture.crash();
        let path = copy.path().join("db").join(table.file_name().unwrap());
        let mut bytes = fs::read(&path).unwrap();
        let at = usize::try_from(length * part / 12).unwrap() + 11;
        bytes[at] ^= 0x10;
        fs::write(&path, &bytes).unwrap();
        let Ok((database, _, _)) = try_open(copy.path()) else {
            errors += 1;
            continue;
        };
        let mut failed = false;
        for number in 0..200_u32 {
            match database.get(PARTITION, Generation(1), &number.to_be_bytes()) {
                Ok(found) => assert_eq!(found, Some(value(number)), "byte {at}"),
                Err(_) => failed = true,
            }
        }
        let state = progress(10).state;
        let digest = partition_digest(&database.read_point(), Generation(1), &state);
        assert_eq!(digest.is_err(), failed, "byte {at}");
        errors += usize::from(failed);
    }
    assert!(errors >= 10, "only {errors} of 12 flips were noticed");
}

#[test]
fn an_os_error_after_the_store_has_opened_is_not_reported_as_damage() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let options = rocksdb::Options::default();
    let source = rocksdb::SstFileWriter::create(&options).open(file.path().join("x")).unwrap_err();
    let error =
        OpenError::from_storage_error(file.path(), crate::StorageError::engine("reading")(source));
    assert!(matches!(error, OpenError::Unavailable { .. }), "{error}");
}
