//! Damaged table files of the Raft logs.

use std::assert_matches;
use std::fs;
use std::path::PathBuf;

use kvcore::storage::{ReplicaRecord, WriteOp};
use kvcore::{ClusterId, GroupId, LogIndex, LogPosition, ReplicaId, Term};
use placement::PartitionId;

use super::damaged_files::{flip, newest_file, restart_with};
use super::support::*;
use crate::keys::Family;
use crate::{OpenError, StoppedStore, WalScope};

const LAST: u64 = 20;

/// Returns a store in which one block has the entries 11 to `LAST` of group 0 and of a partition.
fn store(applied: u64) -> (Fixture, PathBuf) {
    let mut fixture = Fixture::at_newest_level();
    for group in [GroupId::CLUSTER, group()] {
        let terms = vec![LogPosition { index: LogIndex(11), term: Term(1) }];
        fixture.write(vec![
            WriteOp::Replica { group, record: ReplicaRecord { terms, ..replica_record(1) } },
            WriteOp::Progress { group, progress: progress(applied) },
            WriteOp::Append { group, entries: (11..=LAST).map(|it| entry(it, 1, b"")).collect() },
        ]);
    }
    fixture.flush();
    fixture.database.sync_and_mark();
    let file = newest_file(&fixture, Family::Log, "sst");
    (fixture, file)
}

#[test]
fn a_store_starts_if_a_bad_block_has_only_applied_entries() {
    let (mut fixture, file) = store(LAST);
    fixture.write(vec![append(vec![entry(LAST + 1, 1, b"unapplied")])]);
    fixture.database.sync_and_mark();
    flip(&file, 1);

    let copy = fixture.crash();
    let stopped = StoppedStore::open(copy.path()).unwrap();
    let mut found = Vec::new();
    stopped.entries_after(PARTITION, LogIndex(LAST), WalScope::All, |it| found.push(it)).unwrap();
    assert_eq!(found, [entry(LAST + 1, 1, b"unapplied")]);

    let (_, boot) = fixture.reopen();
    let tails: Vec<_> = boot.replicas.into_iter().map(|replica| replica.tail).collect();
    assert_eq!(tails, [Vec::new(), found]);
}

#[test]
fn a_store_does_not_start_if_it_may_have_lost_unapplied_entries() {
    let (fixture, file) = store(LAST - 1);
    flip(&file, 1);
    assert_matches!(try_open(fixture.crash().path()), Err(OpenError::Damaged { .. }));

    let (fixture, file) = store(LAST);
    fs::remove_file(file).unwrap();
    assert_matches!(try_open(fixture.crash().path()), Err(OpenError::Damaged { .. }));
}

#[test]
fn a_damaged_file_also_concerns_the_former_replicas_in_its_range() {
    let (mut fixture, file) = store(LAST);
    let former = GroupId::of_partition(PartitionId::new(3));
    fixture.write(vec![WriteOp::Tombstone { group: former, replica: ReplicaId(1) }]);
    let fixture = restart_with(fixture, || flip(&file, 1));
    assert_eq!(fixture.database.remove_damaged_files(), []);

    let damaged = fixture.database.damaged_log().unwrap();
    let last = LogIndex(LAST);
    assert_eq!(damaged.groups, [(GroupId::CLUSTER, last), (former, LogIndex(0)), (group(), last)]);
    assert_eq!(fixture.database.irreplaceable_file(), None);
}

#[test]
fn a_clone_gets_a_new_cluster_id_without_its_unreadable_entries() {
    let (fixture, file) = store(LAST);
    flip(&file, 1);
    let (fixture, boot) = fixture.reopen();
    fixture.database.change_cluster(&boot, ClusterId(2), |_| {}).unwrap();

    let (_, boot) = fixture.reopen();
    let replica = &boot.replicas[0];
    assert_eq!(replica.record.truncated, replica.progress.applied);
    assert!(!replica.record.is_at_snapshot(replica.progress.applied));
}
