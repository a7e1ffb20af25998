//! Data directory ownership: the lock, the `FORMAT` file and the identity.

use std::assert_matches;
use std::fs;
use std::sync::Arc;

use kvcore::cluster::ClusterState;
use kvcore::storage::WriteOp;
use kvcore::{ClusterId, Level, Revision, codec};

use super::support::*;
use crate::keys::{self, Family};
use crate::{AcceptError, Damage, OpenError, StorageError};

#[test]
fn an_identity_is_created_once_and_persisted() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("deep/er");
    let (database, _, first) = try_open(&path).unwrap();
    let uuid = uuid::Uuid::from(first.node);
    assert_eq!(uuid.get_version(), Some(uuid::Version::Random));
    assert_eq!(uuid.get_variant(), uuid::Variant::RFC4122);
    assert_eq!(first.cluster, None);
    drop(database);
    let (_, _, second) = try_open(&path).unwrap();
    assert_eq!(second, first);
    assert_eq!(
        fs::read_to_string(path.join("FORMAT")).unwrap(),
        "ringkv data directory, format 18\n"
    );
}

#[test]
fn a_cluster_is_accepted_once_and_permanently() {
    let fixture = Fixture::new();
    assert_eq!(fixture.database.accepted_view().unwrap(), None);
    let accepted = fixture.database.accept_cluster(ClusterId(5), &view(5)).unwrap();
    assert_eq!(accepted.cluster, Some(ClusterId(5)));

    // Durable on return, so it survives an immediate crash.
    let copy = fixture.crash();
    let (database, boot, identity) = try_open(copy.path()).unwrap();
    assert_eq!(identity, accepted);
    assert_eq!(database.accepted_view().unwrap(), Some(view(5)));
    assert_eq!(boot.view, None, "the core has not stored the view yet");

    assert_eq!(database.accept_cluster(ClusterId(5), &view(5)).unwrap(), accepted);
    assert_matches!(
        database.accept_cluster(ClusterId(6), &view(6)),
        Err(AcceptError::OtherCluster { ours: ClusterId(5), offered: ClusterId(6) })
    );
    assert_matches!(
        database.accept_cluster(ClusterId(6), &view(7)),
        Err(AcceptError::ForeignView { offered: ClusterId(6), of: ClusterId(7) })
    );
    assert_eq!(database.identity(), accepted);
}

#[test]
fn two_stores_cannot_share_a_directory() {
    let fixture = Fixture::new();
    let error = try_open(fixture.directory.path()).unwrap_err();
    assert!(matches!(error, OpenError::Locked { .. }), "{error}");
    assert!(!error.to_string().contains('\n'));
    let path = fixture.directory.path().to_owned();
    let Fixture { store, database, directory } = fixture;
    drop((store, database));
    assert!(try_open(&path).is_ok());
    drop(directory);
}

#[test]
fn a_foreign_directory_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("thesis.txt"), "years of work").unwrap();
    let error = try_open(directory.path()).unwrap_err();
    assert!(matches!(&error, OpenError::Foreign { found, .. } if found == "thesis.txt"), "{error}");
    assert!(!directory.path().join("db").exists());
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("FORMAT"), "something else").unwrap();
    assert_matches!(try_open(directory.path()), Err(OpenError::Foreign { .. }));
}

#[test]
fn a_directory_of_a_newer_feature_level_is_rejected_and_the_error_names_the_level() {
    let fixture = Fixture::new();
    let copy = fixture.crash();
    fs::write(copy.path().join("FORMAT"), "ringkv data directory, format 99\n").unwrap();
    let error = try_open(copy.path()).unwrap_err();
    assert!(matches!(error, OpenError::NewerLevel { .. }), "{error}");
    let text = crate::error::chain(&error);
    assert!(text.contains("newer version") && text.contains("feature level 99"), "{text}");
}

#[test]
fn a_directory_is_marked_before_it_holds_a_state_that_older_binaries_cannot_read() {
    let mut fixture = Fixture::new();
    let mark = |fixture: &Fixture| fs::read_to_string(fixture.directory.path().join("FORMAT"));
    let at = |level: Level| Arc::new(ClusterState { level, ..(*view(7)).clone() });
    fixture.write(vec![WriteOp::View { state: at(Level::INITIAL) }]);
    assert_eq!(mark(&fixture).unwrap(), "ringkv data directory, format 18\n");
    fixture.write(vec![WriteOp::View { state: at(Level::NEWEST) }]);
    assert_eq!(mark(&fixture).unwrap(), "ringkv data directory, format 19\n");
    let (_, boot) = open(fixture.crash().path());
    assert_eq!(boot.view, Some(at(Level::NEWEST)));
}

#[test]
fn an_old_directory_is_raised_but_its_view_keeps_its_level() {
    let mut fixture = Fixture::with_replica(1);
    let old_view = Arc::new(ClusterState { level: Level::INITIAL, ..(*view(7)).clone() });
    fixture.write(vec![WriteOp::View { state: Arc::clone(&old_view) }]);
    let copy = fixture.crash();
    lower_to_level_1(copy.path());
    assert!(crate::is_below_floor(copy.path()));

    // The second start must not take the old directory's missing marks for lost ones.
    for _ in 0..2 {
        let (_database, boot, _) = try_open(copy.path()).unwrap();
        assert!(!crate::is_below_floor(copy.path()));
        assert_eq!(boot.view.as_ref(), Some(&old_view));
        assert_eq!(boot.replicas[0].record, replica_record(1));
    }
    assert!(copy.path().join("FORMAT.copy").exists());
}

#[test]
fn a_newer_value_is_rejected_and_the_error_names_the_level() {
    let fixture = Fixture::with_replica(1);
    let mut newer = codec::encode(&replica_record(1));
    newer[0] = 99;
    let meta = fixture.database.family(Family::Meta);
    fixture.database.inner.db.put_cf(meta, keys::replica(group()), newer).unwrap();
    let error = try_open(fixture.crash().path()).unwrap_err();
    let text = crate::error::chain(&error);
    assert!(text.contains("newer version") && text.contains("feature level 99"), "{text}");
}

#[test]
fn a_cluster_with_another_hash_is_rejected_and_the_error_names_both_hashes() {
    const RING: &[u8] = include_bytes!("../../../../placement/testdata/hash-version-1.ring");
    // The leading fields of a cluster state: cluster ID, revision and ring.
    let state = codec::encode(&(ClusterId(5), Revision(1), RING.to_vec()));
    for key in [keys::VIEW, keys::CLUSTER, keys::ACCEPTED_VIEW] {
        let fixture = Fixture::new();
        let meta = fixture.database.family(Family::Meta);
        fixture.database.inner.db.put_cf(meta, key, &state).unwrap();
        let copy = fixture.crash();
        lower_to_level_1(copy.path());
        let error = try_open(copy.path()).unwrap_err();
        assert!(matches!(error, OpenError::OtherHash { .. }), "{error}");
        assert!(crate::is_below_floor(copy.path()), "its own release must still open it");
        let text = crate::error::chain(&error);
        assert!(text.contains("kvnode backup"), "{text}");
        assert!(text.contains("uses hash xxh3-64 (seed 0, raw-bytes, version 1)"), "{text}");
        assert!(text.contains("implements xxh3-64 (seed 0, tag-or-key, version 2)"), "{text}");
    }
}

#[test]
fn a_marked_directory_without_a_store_or_an_identity_is_rejected() {
    let fixture = Fixture::new();
    let without_store = fixture.crash();
    fs::remove_dir_all(without_store.path().join("db")).unwrap();
    let error = try_open(without_store.path()).unwrap_err();
    assert!(matches!(error, OpenError::Unfinished { .. }), "{error}");
    assert!(!without_store.path().join("db").exists(), "no store was created");

    let meta = fixture.database.family(Family::Meta);
    fixture.database.inner.db.delete_cf(meta, keys::IDENTITY).unwrap();
    let error = try_open(fixture.crash().path()).unwrap_err();
    assert!(matches!(error, OpenError::Unfinished { .. }), "{error}");

    fixture.database.inner.db.put_cf(meta, keys::IDENTITY, [1, 16, 0]).unwrap();
    let error = try_open(fixture.crash().path()).unwrap_err();
    assert!(
        matches!(
            error,
            OpenError::Damaged { source: Damage::Value(StorageError::Value { .. }), .. }
        ),
        "{error}"
    );
}

#[test]
fn a_first_start_interrupted_before_the_format_file_can_be_retried() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("LOCK"), "").unwrap();
    fs::write(directory.path().join("FORMAT.tmp"), "ringkv da").unwrap();
    assert!(try_open(directory.path()).is_ok());
}

#[test]
fn a_store_is_recreated_only_if_the_first_start_did_not_finish() {
    let used = Fixture::new().crash();
    fs::remove_file(used.path().join("FORMAT.copy")).unwrap();
    fs::rename(used.path().join("FORMAT"), used.path().join("FORMAT.tmp")).unwrap();
    assert_matches!(try_open(used.path()), Err(OpenError::Foreign { .. }));

    let directory = tempfile::tempdir().unwrap();
    fs::create_dir(directory.path().join("db")).unwrap();
    fs::write(directory.path().join("db/CURRENT"), "MANIFEST-000001\n").unwrap();
    assert_matches!(try_open(directory.path()), Err(OpenError::Foreign { .. }));
    fs::write(directory.path().join("FORMAT.tmp"), "").unwrap();
    open(directory.path());
}

#[test]
fn the_root_of_a_new_volume_counts_as_empty() {
    let directory = tempfile::tempdir().unwrap();
    for entry in ["lost+found", ".snapshot", ".zfs"] {
        fs::create_dir(directory.path().join(entry)).unwrap();
    }
    open(directory.path());
}

#[test]
fn a_discarded_directory_gets_a_new_identity_and_keeps_other_files() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let (database, _, first) = try_open(path).unwrap();
    database.accept_cluster(ClusterId(5), &view(5)).unwrap();
    drop(database);
    for name in ["PEERS", "audit.log"] {
        fs::write(path.join(name), "").unwrap();
    }

    for marker in ["FENCED", "OUTDATED"] {
        fs::write(path.join(marker), "").unwrap();
        assert!(crate::discard_directory(path).is_err(), "{marker}");
        fs::remove_file(path.join(marker)).unwrap();
    }
    crate::discard_directory(path).unwrap();
    let (database, _, second) = try_open(path).unwrap();
    drop(database);

    assert!(second.node != first.node && second.cluster.is_none());
    assert!(path.join("audit.log").exists() && !path.join("PEERS").exists());
    assert_eq!(try_open(path).unwrap().2, second);
}
