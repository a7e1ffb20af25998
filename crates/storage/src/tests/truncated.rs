//! A write-ahead log that is truncated while its store is open.

use std::fs::File;

use kvcore::Generation;

use super::support::*;
use crate::synced;

#[test]
fn a_log_that_is_truncated_under_an_open_store_loses_nothing_and_its_mark_stays() {
    let mut fixture = Fixture::with_replica(1);
    for number in 0..40_u8 {
        fixture.put(1, &[number], record(1, &[number; 100]));
    }
    fixture.database.sync_and_mark();
    let mark = || synced::read_mark(fixture.directory.path(), synced::WAL).unwrap();
    let (before, log) = (mark(), files(fixture.directory.path(), "log").pop().unwrap());
    File::options().write(true).open(log).unwrap().set_len(before.offset / 2).unwrap();
    fixture.database.sync_and_mark();
    assert!(mark() >= before);
    let (fixture, _) = fixture.reopen();
    assert!(fixture.database.get(PARTITION, Generation(1), &[39]).unwrap().is_some());
}
