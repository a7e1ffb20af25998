//! A store whose path comes to lead elsewhere, or contains misleading words.

use std::fs;
use std::os::unix::fs::symlink;

use super::support::*;
use crate::damage::{Cause, damaged_file_in, persist_for_next_start};
use crate::internals::FileName;
use crate::keys::Family;
use crate::{DataDirectory, Database, with_real_paths};

#[test]
fn a_store_writes_nothing_to_a_directory_that_takes_its_place() {
    for moved in ["data", "data/db"] {
        let home = tempfile::tempdir().unwrap();
        let directory = DataDirectory::open(&home.path().join("data")).unwrap();
        let (database, _, identity) = Database::open_in(&directory, settings()).unwrap();
        assert_eq!(directory.moved_path(), None);

        let path = home.path().join(moved);
        let away = home.path().join("away");
        fs::rename(&path, &away).unwrap();
        fs::create_dir_all(path.join("db")).unwrap();
        assert_eq!(directory.moved_path(), Some(path.clone()));

        database.sync_and_mark();
        database.flush(&Family::ALL);
        database.sync_and_mark();
        assert_eq!(database.take_findings(), [""; 0]);
        drop(database);

        // These fail if anything was written.
        fs::remove_dir(path.join("db")).unwrap();
        fs::remove_dir(&path).unwrap();
        fs::rename(away, path).unwrap();
        assert_eq!(try_open(directory.configured()).unwrap().2, identity);
    }
}

#[test]
fn a_store_that_appears_after_it_was_found_missing_counts_as_moved() {
    let copy = Fixture::new().crash();
    let volume = copy.path().join("volume");
    fs::rename(copy.path().join("db"), copy.path().join("unmounted")).unwrap();
    symlink(&volume, copy.path().join("db")).unwrap();

    let directory = DataDirectory::open(copy.path()).unwrap();
    assert!(Database::open_in(&directory, settings()).is_err_and(|it| it.is_corrupt_store()));
    assert_eq!(directory.moved_path(), None);

    fs::rename(copy.path().join("unmounted"), volume).unwrap();
    assert_eq!(directory.moved_path(), Some(copy.path().join("db")));
}

#[test]
fn messages_name_the_configured_path_and_its_words_mean_nothing() {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("000001.sst/While fsync in a: Too many open files b");
    let (database, ..) = try_open(&path).unwrap();
    let file = database.inner.directory.store().join("000007.sst");

    let message = with_real_paths(&format!("Corruption: bad block in {}", file.display()));
    assert_eq!(message, format!("Corruption: bad block in {}/db/000007.sst", path.display()));
    assert_eq!(Cause::of_message(&message), Cause::Corrupt);
    assert_eq!(damaged_file_in(&message).map(|(name, _)| name), Some(FileName::Table(7)));

    let away = home.path().join("away");
    fs::rename(&path, &away).unwrap();
    fs::create_dir(&path).unwrap();
    persist_for_next_start(&message);
    assert_eq!(fs::read_to_string(away.join("DAMAGED")).unwrap(), "000007.sst\n");
    assert!(!path.join("DAMAGED").exists());
}

#[test]
fn a_link_to_a_missing_directory_is_named() {
    let home = tempfile::tempdir().unwrap();
    let link = home.path().join("link");
    symlink(home.path().join("missing"), &link).unwrap();

    let error = DataDirectory::open(&link.join("data")).unwrap_err();
    let text = crate::error::chain(&error);
    assert!(text.contains("the target of the link"), "{text}");
}
