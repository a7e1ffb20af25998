//! A damaged store is rebuilt from its own readable rows and those of another store.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use bytes::Bytes;
use kvcore::rebuild::{Basis, Merge, Outcome, RowKey, RowRange, Source, Task};
use kvcore::storage::WriteOp;
use kvcore::{Generation, LogIndex};

use super::damaged_files::{flip, newest_file, restart_with};
use super::support::*;
use crate::keys::{self, Family};
use crate::snapshot::RebuildWriter;
use crate::{Database, ReadRowsError};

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
        let mut fixture = Fixture::at_newest_level();
        fixture.database.enable_blobs_if_supported();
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

    /// Damages the largest file of a kind while the store is stopped.
    fn damaged(self, extension: &str, damage: impl FnOnce(&Path)) -> Self {
        let database = &self.fixture.database;
        database.sync_and_mark();
        let mut files = database.live_files();
        files.retain(|it| it.family == Family::Data && it.name.to_string().ends_with(extension));
        let file = database.path_of(files.iter().max_by_key(|file| file.bytes).unwrap());
        Self { fixture: restart_with(self.fixture, || damage(&file)), ..self }
    }
}

fn source(database: &Database) -> (Source, LogIndex) {
    let read = database.readable_rows(PARTITION, &RowRange::ALL).unwrap();
    (read.source, read.applied)
}

/// Rebuilds a store into generation 2 as a node does, and returns that generation's rows.
fn rebuild(own: &Database, other: &Database) -> Result<Rows, Vec<RowRange>> {
    let (local, index) = source(own);
    let basis = Basis {
        index,
        state: Default::default(),
        own: Some(local),
        sources: vec![source(other).0],
    };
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
    while let Some(from) = merge.position().cloned() {
        let mut range = RowRange { from, to: RowKey::END };
        let page = own.readable_rows(PARTITION, &range).unwrap().page;
        range.to = page.to.clone();
        let others = vec![other.readable_rows(PARTITION, &range).unwrap()];
        writer.add(&merge.add(page, others)).unwrap();
    }
    if let Outcome::Unreadable(ranges) = merge.finish() {
        return Err(ranges);
    }
    writer.finish().unwrap();

    let point = own.read_point();
    let mut rows = Rows::new();
    for (is_system, generation) in [(false, generation), (true, generation.system())] {
        let mut stored = point.scan_short(keys::data_range(PARTITION, generation));
        while let Some((key, row)) = stored.item() {
            let key = RowKey::new(is_system, &key[keys::DATA_PREFIX_BYTES..]);
            rows.insert(key, Bytes::copy_from_slice(row));
            stored.next();
        }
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
    database.verify_files(PARTITION, &mut |_| std::ops::ControlFlow::Continue(()));

    let read = database.readable_rows(PARTITION, &RowRange::ALL);
    assert!(matches!(read, Err(ReadRowsError::Untrusted)), "{read:?}");
}
