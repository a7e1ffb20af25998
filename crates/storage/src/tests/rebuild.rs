//! A damaged store is rebuilt from its own readable rows and those of another store.

use std::assert_matches;
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvcore::rebuild::{
    Basis, Merge, Outcome, Page, RowKey, RowQuery, RowRange, Source, SourcePage, Task,
};
use kvcore::storage::WriteOp;
use kvcore::{Generation, Level, LogIndex};

use super::damaged_files::{flip, newest_file, restart_with};
use super::support::*;
use crate::keys::{self, Family};
use crate::snapshot::RebuildWriter;
use crate::{Database, ReadRowsError, StoppedStore};

const KEYS: u32 = 600;
const SMALL: usize = 300;
const LARGE: usize = 5000;

type Rows = BTreeMap<RowKey, Bytes>;

/// A store, and the rows that it should have.
struct Replica {
    fixture: Fixture,
    rows: Rows,
    value_bytes: usize,
}

impl Replica {
    /// Returns a replica whose rows are in the bottommost level, at applied index 10.
    fn new(value_bytes: usize) -> Self {
        Self::at(Level::NEWEST, value_bytes)
    }

    fn at(level: Level, value_bytes: usize) -> Self {
        let mut fixture = Fixture::with_replica(1);
        let mut state = view(1);
        Arc::make_mut(&mut state).level = level;
        fixture.write(vec![WriteOp::View { state }]);
        fixture.write(vec![WriteOp::Replica { group: group(), record: replica_record(1) }]);

        let mut replica = Self { fixture, rows: Rows::new(), value_bytes };
        let generation = Generation(1).system();
        let (key, record) = (Bytes::from_static(b"\x03system"), Bytes::from_static(b"row"));
        replica.rows.insert(RowKey::new(true, &key), record.clone());
        replica.fixture.write(vec![WriteOp::PutRecord {
            partition: PARTITION,
            generation,
            key,
            record,
        }]);

        replica.apply(10, (0..KEYS).step_by(2), 0..0);
        replica.fixture.database.compact(Family::Data, &keys::everything(), None);
        replica.fixture.database.record_file_ages().unwrap();
        replica
    }

    fn apply(
        &mut self,
        index: u64,
        puts: impl Iterator<Item = u32>,
        deletes: impl Iterator<Item = u32>,
    ) {
        let mut ops = vec![WriteOp::Progress { group: group(), progress: progress(index) }];
        for number in puts {
            let row =
                record(index, &varied_bytes(index << 32 | u64::from(2 * number), self.value_bytes));
            self.rows.insert(RowKey::new(false, &number.to_be_bytes()), row.clone());
            ops.push(put(1, &number.to_be_bytes(), row));
        }
        for number in deletes {
            let key = Bytes::copy_from_slice(&number.to_be_bytes());
            self.rows.remove(&RowKey::new(false, &key));
            ops.push(WriteOp::DeleteRecord {
                partition: PARTITION,
                generation: Generation(1),
                key,
            });
        }
        self.fixture.write(ops);
    }

    /// Writes three periods of puts and deletes to a file each, and loses the files of some periods.
    fn without_periods(value_bytes: usize, extension: &str, lost: &[u32]) -> Self {
        let mut replica = Self::new(value_bytes);
        let mut files = Vec::new();
        for period in 1..=3 {
            let puts = (period..KEYS).step_by(4 + period as usize);
            let deletes = (0..KEYS).step_by(10 + period as usize);
            replica.apply(10 + u64::from(period), puts, deletes);
            replica.fixture.flush();
            replica.fixture.database.record_file_ages().unwrap();
            if lost.contains(&period) {
                files.push(newest_file(&replica.fixture, Family::Data, extension));
            }
        }

        replica.fixture.database.sync_and_mark();
        let remove = || files.iter().for_each(|file| fs::remove_file(file).unwrap());
        Self { fixture: restart_with(replica.fixture, remove), ..replica }
    }

    /// Damages the largest file of a kind while the store is stopped.
    fn damaged(self, extension: &str, damage: impl FnOnce(&Path)) -> Self {
        let database = &self.fixture.database;
        database.sync_and_mark();
        let mut files = database.live_files();
        files.retain(|it| it.family == Family::Data && it.name.to_string().ends_with(extension));
        let file = self.fixture.path_of(files.iter().max_by_key(|file| file.bytes).unwrap());
        Self { fixture: restart_with(self.fixture, || damage(&file)), ..self }
    }
}

fn source(database: &Database) -> (Source, LogIndex) {
    let read = database.readable_rows(PARTITION, &RowQuery::starting_at(RowKey::START)).unwrap();
    (read.source, read.applied)
}

/// Rebuilds a store into generation 2 as a node does, and returns that generation's rows.
fn rebuild(own: &Database, other: &Database) -> Result<Rows, Vec<RowRange>> {
    let (local, index) = source(own);
    // Both stores have the same replica ID.
    let remote = Source { generation: Generation(0), ..local };
    let basis = Basis { index, state: Default::default(), own: Some(local), sources: vec![remote] };
    let generation = Generation(2);
    let task = Task {
        partition: PARTITION,
        generation,
        basis,
        unreadable: Vec::new(),
        is_discarding: false,
    };

    let mut writer = RebuildWriter::begin(own, &task, local.member.node).unwrap();
    let mut merge = Merge::new(task);
    let mut rows = Rows::new();
    while let Some(from) = merge.position().cloned() {
        let page = own.readable_rows(PARTITION, &RowQuery::starting_at(from)).unwrap().page;
        let mut overlay = merge.overlay(page);
        while let Some((source, query)) = overlay.next_query() {
            let store = if source == local { own } else { other };
            overlay.add(SourcePage { source, ..store.readable_rows(PARTITION, &query).unwrap() });
        }
        let added = merge.add(overlay);
        writer.add(&added).unwrap();
        rows.extend(added);
    }
    if let Outcome::Unreadable(ranges) = merge.finish() {
        return Err(ranges);
    }
    writer.finish().unwrap();

    // A scan would fail until a damaged level 0 file has been removed.
    for (key, row) in &rows {
        let generation = if key.is_system() { generation.system() } else { generation };
        assert_eq!(own.get(PARTITION, generation, key.key()).unwrap().as_ref(), Some(row));
    }
    Ok(rows)
}

#[test]
fn an_older_replica_with_other_damage_fills_the_gap_and_revives_nothing() {
    for (bytes, extension) in [(SMALL, "sst"), (LARGE, "blob")] {
        let mut own = Replica::new(bytes);
        own.apply(15, (1..KEYS).step_by(14), (0..KEYS).step_by(18));
        let mut own = own.damaged(extension, |file| flip(file, 31));
        // These stay in the memtable.
        own.apply(20, (0..KEYS).step_by(10), (4..KEYS).step_by(22));
        let older = Replica::new(bytes).damaged(extension, |file| flip(file, 71));

        let rebuilt = rebuild(&own.fixture.database, &older.fixture.database).unwrap();
        assert!(rebuilt == own.rows, "{extension}");
    }
}

#[test]
fn a_missing_or_truncated_file_is_replaced_as_a_whole() {
    let damages: [fn(&Path); 2] = [
        |file| fs::remove_file(file).unwrap(),
        |file| fs::write(file, &fs::read(file).unwrap()[..9000]).unwrap(),
    ];
    for (bytes, extension) in [(SMALL, "sst"), (LARGE, "blob")] {
        for damage in damages {
            let mut own = Replica::new(bytes);
            own.apply(15, (1..KEYS).step_by(14), (0..KEYS).step_by(18));
            let own = own.damaged(extension, damage);

            let rebuilt = rebuild(&own.fixture.database, &Replica::new(bytes).fixture.database);
            assert!(rebuilt.unwrap() == own.rows, "{extension}");
        }
    }
}

#[test]
fn replicas_that_have_lost_the_files_of_different_periods_complete_each_other() {
    for (bytes, extension) in [(SMALL, "sst"), (LARGE, "blob")] {
        for (own_lost, other_lost) in [(1, 2), (2, 1), (3, 1), (2, 3)] {
            let own = Replica::without_periods(bytes, extension, &[own_lost]);
            let other = Replica::without_periods(bytes, extension, &[other_lost]);

            let rebuilt = rebuild(&own.fixture.database, &other.fixture.database);
            assert!(rebuilt.unwrap() == own.rows, "{extension} {own_lost} {other_lost}");
        }
    }
}

#[test]
fn older_files_do_not_stand_in_for_a_period_that_both_replicas_have_lost() {
    for (own_lost, other_lost) in [(&[2][..], &[2][..]), (&[1, 3], &[3]), (&[2], &[1, 2])] {
        let own = Replica::without_periods(SMALL, "sst", own_lost);
        let other = Replica::without_periods(SMALL, "sst", other_lost);

        let rebuilt = rebuild(&own.fixture.database, &other.fixture.database);
        assert!(rebuilt.is_err(), "{own_lost:?} {other_lost:?}");
    }
}

/// How a file's rows were written again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rewrite {
    Recorded,
    /// The node crashed before it stored the record again.
    Interrupted,
    /// An earlier release kept no record.
    Unrecorded,
    UnrecordedBeforeUpgrade,
}

/// Returns a replica whose rows of index 15 were written again, and are now in a damaged file.
fn rewritten(rewrite: Rewrite) -> Replica {
    let is_old = matches!(rewrite, Rewrite::Unrecorded | Rewrite::UnrecordedBeforeUpgrade);
    let mut replica = Replica::at(if is_old { Level::FLOOR } else { Level::NEWEST }, SMALL);
    replica.apply(15, 0..KEYS, 0..0);
    replica.fixture.flush();
    let database = replica.fixture.database.clone();
    database.record_file_ages().unwrap();

    let key = |number: u32| keys::data(PARTITION, Generation(1), &number.to_be_bytes());
    let rows: Vec<_> = (0..KEYS).map(key).collect();
    let tables = database.live_files().into_iter().filter(|it| it.family == Family::Data);
    let table = tables.max_by_key(|table| table.name).unwrap();
    if rewrite == Rewrite::Recorded {
        database.record_damaged_file(table.name);
        (0..3).for_each(|_| assert_eq!(database.remove_damaged_files(), []));
    } else {
        match is_old {
            true => database.rewrite_rows(&rows).unwrap(),
            false => database.record_rewrite(PARTITION, || database.rewrite_rows(&rows)).unwrap(),
        }
        database.remove_table(&table).unwrap();
    }
    drop(database);

    replica.fixture.flush();
    let file = newest_file(&replica.fixture, Family::Data, "sst");
    replica.fixture.database.sync_and_mark();
    let mut fixture = restart_with(replica.fixture, || flip(&file, 50));
    if rewrite == Rewrite::UnrecordedBeforeUpgrade {
        fixture.raise_to_newest_level();
        fixture.database.record_file_ages().unwrap();
    }
    Replica { fixture, ..replica }
}

/// Reads all records as a source, and checks that they are either right or reported as unknown.
fn check_as_source(rows: &Rows, read: impl Fn(&RowQuery) -> Page) {
    let mut from = RowKey::START;
    let mut unknown_pages = 0;
    while !from.is_system() {
        let range = RowRange { from: from.clone(), to: RowKey::END };
        let page = read(&RowQuery { range, unchanged_since: Some(LogIndex(15)) });
        for (key, row) in rows.range(from..page.to.clone()) {
            match page.rows.get(key) {
                Some(found) => assert!(found.as_ref() == Some(row), "{key:?} is outdated"),
                None => assert!(!page.is_complete(), "{key:?} is missing"),
            }
        }
        unknown_pages += usize::from(!page.is_complete());
        from = page.to;
    }
    assert!(unknown_pages > 0);
}

#[test]
fn a_source_never_skips_a_file_with_rows_that_were_written_again() {
    for rewrite in [
        Rewrite::Recorded,
        Rewrite::Interrupted,
        Rewrite::Unrecorded,
        Rewrite::UnrecordedBeforeUpgrade,
    ] {
        println!("{rewrite:?}");
        let Replica { fixture: Fixture { store, database, directory }, rows, .. } =
            rewritten(rewrite);
        check_as_source(&rows, |query| database.readable_rows(PARTITION, query).unwrap().page);

        database.sync_and_mark();
        drop((store, database));
        let stopped = StoppedStore::open(directory.path()).unwrap();
        let record = replica_record(1);
        let read =
            |query: &RowQuery| stopped.readable_rows(PARTITION, &record, LogIndex(15), query);
        check_as_source(&rows, |query| read(query).unwrap());
    }
}

#[test]
fn a_file_that_is_flushed_between_steady_writes_has_a_lower_bound() {
    let mut replica = Replica::new(SMALL);
    let database = replica.fixture.database.clone();
    let mut now = Instant::now();
    for index in 11..=16 {
        replica.apply(index, (0..KEYS).step_by(index as usize), 0..0);
        // The flush is noticed only after the next write.
        if index == 14 {
            database.inner.damage.are_ages_outdated.store(true, Ordering::Relaxed);
        }
        now += Duration::from_secs(1);
        database.track_ages(now).unwrap();
        if index == 13 {
            replica.fixture.flush();
        }
    }
    drop(database);

    replica.fixture.flush();
    let file = newest_file(&replica.fixture, Family::Data, "sst");
    replica.fixture.database.sync_and_mark();
    let replica = restart_with(replica.fixture, || fs::remove_file(&file).unwrap());

    let range = RowRange { from: RowKey::new(false, &0_u32.to_be_bytes()), to: RowKey::END };
    let query = RowQuery { range, unchanged_since: Some(LogIndex(13)) };
    assert!(replica.database.readable_rows(PARTITION, &query).unwrap().page.is_complete());
    let query = RowQuery { unchanged_since: Some(LogIndex(14)), ..query };
    assert!(!replica.database.readable_rows(PARTITION, &query).unwrap().page.is_complete());
}

#[test]
fn a_replica_that_is_older_than_the_damaged_file_is_no_source() {
    let mut own = Replica::new(SMALL);
    own.apply(15, 0..KEYS, 0..0);
    own.fixture.flush();
    let file = newest_file(&own.fixture, Family::Data, "sst");
    own.fixture.database.sync_and_mark();
    let fixture = restart_with(own.fixture, || flip(&file, 50));

    let mut other = Replica::new(SMALL);
    assert_eq!(rebuild(&fixture.database, &other.fixture.database).unwrap_err().len(), 1);

    fixture.database.delete_generation(PARTITION, Generation(2)).unwrap();
    other.apply(15, 0..KEYS, 0..0);
    assert!(rebuild(&fixture.database, &other.fixture.database).unwrap() == own.rows);
}

#[test]
fn damage_at_the_same_keys_is_reported_as_a_narrow_range() {
    for (bytes, extension, rows_max) in [(SMALL, "sst", 60), (LARGE, "blob", 1)] {
        let [own, other] =
            [(); 2].map(|()| Replica::new(bytes).damaged(extension, |it| flip(it, 31)));
        let ranges = rebuild(&own.fixture.database, &other.fixture.database).unwrap_err();

        let read = |row: &RowKey| own.fixture.database.get(PARTITION, Generation(1), row.key());
        let records = own.rows.keys().filter(|row| !row.is_system());
        let unreadable: Vec<_> = records.filter(|row| read(row).is_err()).collect();
        let listed: Vec<_> = own.rows.keys().filter(|row| ranges[0].contains(row)).collect();
        assert_eq!((ranges.len(), &listed), (1, &unreadable), "{extension}");
        assert!((1..=rows_max).contains(&listed.len()), "{extension}: {} rows", listed.len());
    }
}

#[test]
fn a_replica_with_a_file_that_may_be_stale_supplies_nothing() {
    let replica = Replica::new(LARGE).damaged("blob", |file| {
        // No checksum but the whole file's covers the expiry range in the header.
        let mut bytes = fs::read(file).unwrap();
        bytes[20] ^= 1;
        fs::write(file, bytes).unwrap();
    });
    let database = &replica.fixture.database;
    let mut pace = |_| std::ops::ControlFlow::Continue(());
    database.verify_files(PARTITION, &[PARTITION], &mut pace).unwrap();

    let read = database.readable_rows(PARTITION, &RowQuery::starting_at(RowKey::START));
    assert_matches!(read, Err(ReadRowsError::Untrusted));
}
