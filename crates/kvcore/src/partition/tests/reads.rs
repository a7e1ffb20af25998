//! Tests that the forecast includes every row that commands read, and enough of each row.

use std::ops::Range;

use bytes::Bytes;
use proptest::prelude::*;

use super::malformed::any_command;
use crate::ids::Version;
use crate::partition::{
    Action, Command, Condition, Forecast, Lifetime, Need, PartitionState, Record, RecordHead,
    RecordMap, Records, RowKind, RowRead, Write, apply,
};
use serde::de::DeserializeOwned;

/// Allows reads only of forecast rows, and only of the forecast part of each row.
struct ForecastOnly<'a> {
    rows: &'a mut RecordMap,
    forecast: &'a [RowRead],
}

impl ForecastOnly<'_> {
    fn read(&self, kind: RowKind, key: &[u8], need: Need) -> Option<Bytes> {
        let is_match = |row: &RowRead| row.kind == kind && row.key == key && row.need >= need;
        assert!(self.forecast.iter().any(is_match), "{key:?} for {need:?}: {:?}", self.forecast);
        let rows = if kind == RowKind::Record { &self.rows.records } else { &self.rows.system };
        rows.get(key).map(|row| need.extract(row))
    }
}

impl Records for ForecastOnly<'_> {
    type Error = !;

    fn head(&self, key: &[u8]) -> Result<Option<RecordHead>, !> {
        let row = self.read(RowKind::Record, key, Need::Head);
        Ok(row.map(|row| RecordHead::decode(&row).expect("a head")))
    }

    fn record(&self, key: &[u8]) -> Result<Option<Record>, !> {
        let row = self.read(RowKind::Record, key, Need::Whole);
        Ok(row.map(|row| Record::decode(row).expect("a record")))
    }

    fn counter(&self, key: &[u8]) -> Result<Option<Record>, !> {
        let row = self.read(RowKind::Record, key, Need::Number);
        Ok(row.map(|row| Record::decode(row).expect("a record")))
    }

    fn system<T: DeserializeOwned>(&self, row: &[u8]) -> Result<Option<T>, !> {
        let row = self.read(RowKind::System, row, Need::Whole);
        Ok(row.map(|row| crate::codec::decode(&row).expect("a system row")))
    }

    fn put(&mut self, key: Bytes, record: Record) {
        self.rows.put(key, record);
    }

    fn delete(&mut self, key: Bytes) {
        self.rows.delete(key);
    }

    fn put_system(&mut self, row: Bytes, value: Bytes) {
        self.rows.put_system(row, value);
    }

    fn delete_system(&mut self, row: Bytes) {
        self.rows.delete_system(row);
    }

    fn delete_system_range(&mut self, rows: Range<Bytes>) {
        self.rows.delete_system_range(rows);
    }
}

/// Applies commands with and without the forecast's restriction, and compares the results.
fn check(state: &mut PartitionState, rows: &mut RecordMap, commands: Vec<Command>) {
    let mut forecast = Forecast::new(state);
    commands.iter().for_each(|command| forecast.add(command));
    let (mut plain_state, mut plain) = (*state, rows.clone());
    for command in commands {
        let mut restricted = ForecastOnly { rows, forecast: &forecast.rows };
        let Ok(outcome) = apply(state, &mut restricted, command.clone());
        assert_eq!(outcome, plain.apply(&mut plain_state, command));
    }
    assert_eq!((&*state, &*rows), (&plain_state, &plain));
}

proptest! {
    #[test]
    fn commands_read_only_forecast_rows(
        entries in proptest::collection::vec(proptest::collection::vec(any_command(), 1..5), 1..12),
    ) {
        let (mut state, mut rows) = (PartitionState::default(), RecordMap::default());
        for mut commands in entries {
            state.advance_clock(state.clock_ms + 40);
            commands.push(Command::Expire { due: rows.expired(0, state.clock_ms, 9).0 });
            check(&mut state, &mut rows, commands);
        }
    }
}

#[test]
fn the_forecast_covers_the_buckets_that_earlier_writes_of_an_entry_change() {
    let series = |text: &str, received_ms: u64| {
        let keyed = |position: u32| {
            let idempotency_key = crate::partition::IdempotencyKey {
                text: text.to_owned(),
                position,
                received_ms,
                window_ms: 1000,
                is_packed: false,
                hashes_long_key: true,
                valid_until_ms: None,
            };
            let delete = Write::unconditional(Bytes::from_static(b"k"), Action::Delete);
            Write { idempotency_key: Some(idempotency_key), ..delete }
        };
        Command::Series((0..3).map(keyed).collect())
    };
    let mut state = PartitionState::default();
    let mut rows = RecordMap::default();

    // The writes open the first bucket, raise its highest key, and open the second bucket.
    check(&mut state, &mut rows, vec![Command::UseBuckets, series("a", 0)]);
    check(&mut state, &mut rows, vec![series("b", 0)]);
    state.advance_clock(1500);
    check(&mut state, &mut rows, vec![series("c", 1500)]);

    assert_eq!(rows.system.len(), 9);
}

#[test]
fn an_increment_needs_few_bytes_of_a_large_value_numeric_or_not() {
    for value in [format!("{}41", "0".repeat(100_000)), "9".repeat(100_000)] {
        let (mut state, mut rows) = (PartitionState::default(), RecordMap::default());
        let (key, content_type) = (Bytes::from_static(b"n"), Some("text/csv".to_owned()));
        let record =
            Record { version: Version(1), expires_at_ms: None, content_type, value: value.into() };
        assert!(Need::Number.extract(&record.encode()).len() < 50);
        rows.put(key.clone(), record);
        let action = Action::Increment { by: 1, lifetime: Lifetime::Unlimited };
        let write = Write { key, action, condition: Condition::Always, idempotency_key: None };
        check(&mut state, &mut rows, vec![Command::Write(write)]);
    }
}

#[test]
fn a_plain_put_reads_nothing() {
    let mut forecast = Forecast::new(&PartitionState::default());
    let (key, value, condition) = (Bytes::from_static(b"k"), Bytes::new(), Condition::Always);
    forecast.add(&Command::Put { key, value, content_type: None, condition });
    assert_eq!(forecast.rows, []);
}
