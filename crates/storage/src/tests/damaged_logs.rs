//! Damage to the WAL, the manifest and the small files, of a running store and of a stopped one.

use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kvcore::Generation;

use super::support::*;
use crate::{Damage, OpenError, SetAsideStore, SidecarFile};

fn store() -> Fixture {
    let mut fixture = Fixture::at_newest_level();
    fixture.put(1, b"key", record(1, b"old"));
    fixture.flush();
    fixture.put(1, b"key", record(2, b"new"));
    fixture.database.sync_and_mark();
    fixture
}

fn manifest(directory: &Path) -> PathBuf {
    let name = fs::read_to_string(directory.join("db/CURRENT")).unwrap();
    directory.join("db").join(name.trim_end())
}

fn newest_wal(directory: &Path) -> PathBuf {
    files(directory, "log").pop().unwrap()
}

fn assert_opens_with(directory: &Path, version: u64) {
    let (database, boot) = open(directory);
    assert_eq!(
        database.get(PARTITION, Generation(1), b"key").unwrap(),
        Some(record(version, b"new"))
    );
    assert!(!boot.replicas[0].record.is_log_in_doubt);
}

fn flip(path: &Path, at: usize) {
    let mut bytes = fs::read(path).unwrap();
    bytes[at] ^= 1;
    fs::write(path, bytes).unwrap();
}

#[test]
fn an_earlier_manifest_under_the_current_name_fails_the_open() {
    let mut fixture = store();
    for _ in 0..20 {
        fixture.put(1, b"other", record(1, b"v"));
        fixture.flush();
    }
    let earlier = fs::read(manifest(fixture.directory.path())).unwrap();
    let (fixture, _) = fixture.reopen();
    assert!(fs::read(manifest(fixture.directory.path())).unwrap().len() < earlier.len());

    let copy = fixture.crash();
    fs::write(manifest(copy.path()), earlier).unwrap();
    let error = try_open(copy.path()).unwrap_err();
    assert!(matches!(error, OpenError::Damaged { source: Damage::Manifest(_), .. }), "{error}");
}

#[test]
fn another_wal_under_the_marked_name_fails_the_open() {
    let fixture = store();
    let mut other = Fixture::at_newest_level();
    other.flush();
    other.put(1, b"key", record(1, &[0; 1000]));

    let copy = fixture.crash();
    fs::copy(newest_wal(other.directory.path()), newest_wal(copy.path())).unwrap();
    let error = try_open(copy.path()).unwrap_err();
    assert!(matches!(error, OpenError::Damaged { source: Damage::Wal(_), .. }), "{error}");
}

#[test]
fn a_running_store_replaces_a_log_that_the_disk_has_lost() {
    let damages: [fn(&Path); 3] = [
        |file| fs::remove_file(file).unwrap(),
        |file| fs::write(file, b"").unwrap(),
        |file| {
            fs::copy(file, file.with_extension("other")).unwrap();
            fs::rename(file.with_extension("other"), file).unwrap();
        },
    ];
    for find in [newest_wal, manifest] {
        for damage in damages {
            let mut fixture = store();
            fixture.database.sync_and_mark();
            assert_eq!(fixture.database.take_findings(), [""; 0]);

            damage(&find(fixture.directory.path()));
            fixture.database.sync_and_mark();
            assert_eq!(fixture.database.take_findings().len(), 1);

            fixture.put(1, b"key", record(3, b"new"));
            fixture.database.sync_and_mark();
            assert_eq!(fixture.database.take_findings(), [""; 0]);
            assert_opens_with(fixture.crash().path(), 3);
        }
    }
}

#[test]
fn a_wal_file_that_is_deleted_before_its_first_mark_is_replaced() {
    let mut fixture = store();
    fixture.flush();
    fs::remove_file(newest_wal(fixture.directory.path())).unwrap();
    fixture.put(1, b"key", record(3, b"new"));

    fixture.database.sync_and_mark();
    assert_opens_with(fixture.crash().path(), 3);
}

#[test]
fn a_scrub_replaces_a_corrupt_log() {
    for find in [newest_wal, manifest] {
        let fixture = store();
        flip(&find(fixture.directory.path()), 20);
        assert!(try_open(fixture.crash().path()).is_err());

        let mut pace = |_| ControlFlow::Continue(());
        fixture.database.verify_files(PARTITION, &[PARTITION], &mut pace).unwrap();
        assert_eq!(fixture.database.take_findings().len(), 1);
        assert_opens_with(fixture.reopen().0.crash().path(), 2);
    }
}

#[test]
fn one_damaged_copy_of_a_mark_still_detects_a_truncated_log() {
    let fixture = store();
    for name in ["SYNCED", "SYNCED.copy"] {
        let copy = fixture.crash();
        fs::write(copy.path().join(name), b"").unwrap();
        let wal = newest_wal(copy.path());
        let bytes = fs::read(&wal).unwrap();
        fs::write(wal, &bytes[..bytes.len() - 10]).unwrap();
        assert!(try_open(copy.path()).is_err_and(|error| error.is_corrupt_store()), "{name}");
    }
}

#[test]
fn without_any_copy_of_a_mark_the_logs_stay_in_doubt_across_restarts() {
    let fixture = store();
    for mark in ["SYNCED", "SYNCED-MANIFEST"] {
        let copy = fixture.crash();
        fs::remove_file(copy.path().join(mark)).unwrap();
        flip(&copy.path().join(format!("{mark}.copy")), 3);

        assert!(open(copy.path()).0.take_findings()[0].contains("both copies"));
        let (_, boot) = open(copy.path());
        let record = &boot.replicas[0].record;
        assert!(record.is_log_in_doubt);
        assert_eq!(record.needs_comparison, mark == "SYNCED-MANIFEST");
    }
}

#[test]
fn a_small_file_is_restored_at_the_next_start() {
    let mut fixture = Fixture::with_replica(1);
    SidecarFile::Starts.write(fixture.directory.path(), &7_u8).unwrap();
    fixture.raise_to_newest_level();
    fixture.put(1, b"key", record(2, b"new"));
    fixture.database.sync_and_mark();

    let damages: [fn(&Path); 3] = [
        |file| fs::remove_file(file).unwrap(),
        |file| fs::write(file, b"").unwrap(),
        |file| flip(file, 1),
    ];
    for name in ["FORMAT", "FORMAT.copy", "STARTS", "STARTS.copy", "db/CURRENT"] {
        for damage in damages {
            let copy = fixture.crash();
            let file = copy.path().join(name);
            let intact = fs::read(&file).unwrap();
            damage(&file);

            assert_opens_with(copy.path(), 2);
            assert!(name == "db/CURRENT" || fs::read(&file).unwrap() == intact, "{name}");
        }
    }
}

#[test]
fn a_newer_format_is_no_damage_although_its_copy_is_older() {
    let copy = store().crash();
    fs::write(copy.path().join("FORMAT"), "ringkv data directory, format 200\n").unwrap();
    let error = try_open(copy.path()).unwrap_err();
    assert!(matches!(error, OpenError::NewerLevel { .. }) && !error.is_corrupt_store(), "{error}");
}

#[test]
fn a_store_that_was_set_aside_stays_readable_until_it_is_deleted() {
    let fixture = store();
    let former = fixture.database.identity().node;
    for is_interrupted in [false, true] {
        let copy = fixture.crash();
        if is_interrupted {
            let target = copy.path().join(format!("damaged/{former}.tmp"));
            fs::create_dir_all(&target).unwrap();
            fs::rename(copy.path().join("db"), target.join("db")).unwrap();
        } else {
            SetAsideStore::create(copy.path(), former).unwrap();
        }

        let (_, boot, identity) = try_open(copy.path()).unwrap();
        assert!(identity.node != former && boot.replicas.is_empty());
        let [kept] = &SetAsideStore::list(copy.path())[..] else { panic!("not one store") };
        assert_eq!(kept.node, former);
        assert_opens_with(&kept.path, 2);

        kept.delete().unwrap();
        assert_eq!(SetAsideStore::list(copy.path()), []);
        assert_eq!(SetAsideStore::count_recent(copy.path(), Duration::from_secs(60)), 1);
    }
}

#[test]
fn a_fenced_or_outdated_store_is_never_set_aside() {
    for marker in ["FENCED", "OUTDATED"] {
        let copy = store().crash();
        fs::write(copy.path().join(marker), b"").unwrap();
        assert!(SetAsideStore::create(copy.path(), node_id(1)).is_err());
        assert!(!copy.path().join("damaged").exists());
    }
}
