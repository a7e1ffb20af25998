//! Tests that events cover every change and that their number stays bounded.

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;

use super::writes::{any_write, put, write};
use super::{delete, put as put_if};
use crate::ids::{LogIndex, LogPosition, Term, Version};
use crate::log_summary::AppliedLog;
use crate::partition::system::Expiration;
use crate::partition::{
    Action, Change, ChangeCursor, Command, Condition, Continuity, EVENTS_MAX, EventAvailability,
    KeyEvent, Lifetime, PartitionState, Record, RecordMap, StoredResult, WriteOutcome, WriteResult,
};

#[derive(Default)]
struct Partition {
    state: PartitionState,
    rows: RecordMap,
}

impl Partition {
    fn apply(&mut self, command: Command) -> WriteOutcome {
        self.rows.apply(&mut self.state, command)
    }

    fn keep(&mut self, millis: u64) -> Version {
        match self.apply(Command::KeepEvents { millis, with_touches: false, bytes_max: 0 }) {
            WriteOutcome::EventsKept { after, version } if version == self.state.version => after,
            other => panic!("{other:?}"),
        }
    }

    fn events(&self, after: Version) -> Vec<KeyEvent> {
        let rows = self.rows.system.range(KeyEvent::rows_after(after).0..);
        rows.map(|(row, value)| KeyEvent::parse(row, value).expect("an event")).collect()
    }

    fn seen(&self, after: Version) -> Vec<(Change, String)> {
        let text = |key: Bytes| String::from_utf8(key.to_vec()).unwrap();
        self.events(after).into_iter().map(|event| (event.change, text(event.key))).collect()
    }

    fn sweep(&mut self) {
        let (from, to) = Expiration::range(0, self.state.clock_ms);
        let due = self.rows.system.range(from..to).map(|(row, _)| row.clone()).collect();
        self.apply(Command::Expire { due });
    }

    fn versions(&self) -> BTreeMap<Bytes, Version> {
        let version = |record: &Bytes| Record::decode(record.clone()).unwrap().version;
        self.rows.records.iter().map(|(key, record)| (key.clone(), version(record))).collect()
    }
}

#[test]
fn events_are_retained_from_the_first_request() {
    let mut partition = Partition::default();
    partition.apply(put_if("before", Condition::Always));
    let after = partition.keep(1000);
    partition.apply(put_if("a", Condition::Always));
    partition.apply(put_if("a", Condition::Absent));
    partition.apply(delete("a", Condition::Always));
    partition.apply(delete("a", Condition::Always));
    partition.apply(Command::Write(write("b", put("1", Lifetime::Millis(10)))));
    partition.state.advance_clock(20);
    partition.sweep();
    let a = || "a".to_owned();
    let b = || "b".to_owned();
    let expected =
        [(Change::Put, a()), (Change::Deleted, a()), (Change::Put, b()), (Change::Expired, b())];
    assert_eq!(partition.seen(after), expected);
    assert_eq!(partition.state.events.kept_after(), Some(after));
}

#[test]
fn old_events_are_removed_at_the_limit() {
    let mut partition = Partition::default();
    let first = partition.keep(1000);
    for _ in 0..EVENTS_MAX + 100 {
        partition.apply(put_if("k", Condition::Always));
    }
    let after = partition.state.events.kept_after().unwrap();
    assert!(after > first);
    assert_eq!(partition.rows.system.len() as u64, EVENTS_MAX);
    assert_eq!(partition.events(after).len() as u64, EVENTS_MAX);
}

#[test]
fn events_are_removed_after_retention_ends() {
    let mut partition = Partition::default();
    partition.keep(1000);
    for _ in 0..1000 {
        partition.apply(put_if("k", Condition::Always));
    }
    partition.state.advance_clock(999);
    assert!(!partition.state.events.need_trim(999));
    partition.apply(Command::TrimEvents);
    assert!(partition.state.events.are_kept(), "it is too early");
    partition.state.advance_clock(1000);
    assert!(partition.state.events.need_trim(1000));
    partition.apply(Command::TrimEvents);
    assert_eq!(partition.state.events.kept_after(), None);
    // A new watch starts before all old events are removed.
    assert!(partition.state.events.need_trim(1000) && !partition.rows.system.is_empty());
    let after = partition.keep(10);
    partition.apply(put_if("again", Condition::Always));
    assert_eq!(partition.seen(after), [(Change::Put, "again".to_owned())]);
    partition.state.advance_clock(2000);
    while partition.state.events.need_trim(2000) {
        partition.apply(Command::TrimEvents);
    }
    assert!(partition.rows.system.is_empty(), "{} are left", partition.rows.system.len());
}

#[test]
fn changes_while_retention_was_off_are_reported_as_lost() {
    let mut partition = Partition::default();
    partition.keep(1000);
    let last_seen = partition.state.version;
    partition.state.advance_clock(1000);
    partition.apply(Command::TrimEvents);
    partition.apply(put_if("unseen", Condition::Always));
    partition.keep(1000);
    assert_eq!(
        partition.state.event_availability(last_seen, partition.state.version),
        EventAvailability::Lost
    );
}

proptest! {
    /// Replaying all events on the earlier keys yields the current keys.
    #[test]
    fn events_cover_every_change(
        before in proptest::collection::vec(any_write(), 0..5),
        batches in proptest::collection::vec(
            (0..20_u64, proptest::collection::vec(any_write(), 1..4), any::<bool>()), 1..30)
    ) {
        let mut partition = Partition::default();
        for write in before {
            partition.apply(Command::Write(write));
        }
        let mut known = partition.versions();
        let after = partition.keep(u64::MAX);
        for (millis, writes, together) in batches {
            partition.state.advance_clock(partition.state.clock_ms + millis);
            match together {
                true => { partition.apply(Command::Batch(writes)); }
                false => for write in writes { partition.apply(Command::Write(write)); },
            }
            if millis == 7 {
                partition.sweep();
            }
        }
        let events = partition.rows.system.range(KeyEvent::rows_after(after).0..);
        for event in events.filter_map(|(row, value)| KeyEvent::parse(row, value)) {
            match event.change {
                Change::Put => { known.insert(event.key, event.version); }
                Change::Deleted | Change::Expired => { known.remove(&event.key); }
                Change::Touched | Change::ReadOnly => unreachable!("these events were not requested"),
            }
        }
        prop_assert_eq!(known, partition.versions());
    }
}

#[test]
fn touches_emit_events_only_if_requested() {
    for with_touches in [false, true] {
        let mut partition = Partition::default();
        partition.apply(put_if("k", Condition::Always));
        partition.apply(Command::KeepEvents { millis: 1000, with_touches, bytes_max: 0 });
        // A second watcher that does not want touches does not disable them.
        let after = partition.keep(1000);
        for lifetime in [Lifetime::Millis(10), Lifetime::Until(7)] {
            let touched = partition.apply(Command::Write(write("k", Action::Touch { lifetime })));
            let result = WriteResult::Touched(Version(1));
            assert_eq!(
                touched,
                WriteOutcome::Completed {
                    stored_result: StoredResult::Single(result),
                    is_replay: false
                }
            );
        }
        let record = Record::decode(partition.rows.records[&b"k"[..]].clone()).unwrap();
        assert_eq!((record.version, record.expires_at_ms), (Version(1), Some(7)));
        let touches = partition.seen(after);
        let touch = (Change::Touched, "k".to_owned());
        assert_eq!(touches, if with_touches { vec![touch.clone(), touch] } else { vec![] });
    }
}

#[test]
fn a_change_cursor_notices_every_change_without_an_event() {
    const KEEP: Command = Command::KeepEvents { millis: 1000, with_touches: true, bytes_max: 0 };
    let log = |index| AppliedLog {
        last: LogPosition { index: LogIndex(index), term: Term(1) },
        term_ranges: Vec::new(),
    };
    let after = |index, change: &dyn Fn(&mut Partition)| {
        let mut partition = Partition::default();
        partition.apply(Command::Write(write("k", put("1", Lifetime::Millis(9000)))));
        assert_eq!(ChangeCursor::at(&partition.state, &log(4)), None);
        partition.apply(KEEP);
        let text = ChangeCursor::at(&partition.state, &log(5)).unwrap().to_string();
        assert_eq!(text, "2.0.5.1.0");
        change(&mut partition);
        ChangeCursor::parse(&text).unwrap().continuity(&partition.state, &log(index))
    };
    let touch = |it: &mut Partition| {
        drop(it.apply(Command::Write(write("k", Action::Touch { lifetime: Lifetime::Unlimited }))))
    };
    let touch_in_a_lapse = |it: &mut Partition| {
        it.state.advance_clock(2000);
        it.apply(Command::TrimEvents);
        touch(it);
        it.apply(KEEP);
    };
    assert_eq!(after(6, &touch), Continuity::Complete);
    assert_eq!(after(4, &touch), Continuity::Diverged);
    assert_eq!(after(6, &touch_in_a_lapse), Continuity::Lost);
    assert_eq!(after(6, &|it| it.state.offset.ahead_ms = 5000), Continuity::Lost);
    assert_eq!(after(6, &|it| (0..=EVENTS_MAX).for_each(|_| touch(it))), Continuity::Lost);
}

#[test]
fn the_events_of_a_backup_keep_to_their_budget_unless_a_watch_needs_them() {
    let (mut partition, key) = (Partition::default(), "k".repeat(968));
    let put = || Command::Put {
        key: key.clone().into(),
        value: Bytes::new(),
        content_type: None,
        condition: Condition::Always,
    };
    let rows_after = |partition: &mut Partition, puts| {
        (0..puts).for_each(|_| drop(partition.apply(put())));
        partition.rows.system.len()
    };
    partition.apply(Command::KeepEvents { millis: 9000, with_touches: true, bytes_max: 20_000 });
    assert_eq!(rows_after(&mut partition, 20), 20);
    for _ in 0..50 {
        assert!(rows_after(&mut partition, 1) <= 20);
        let available = partition.events(partition.state.events.kept_after().unwrap()).len();
        assert!(available > 10 && partition.state.event_capacity() == 10, "{available}");
    }
    partition.keep(1000);
    assert!(rows_after(&mut partition, 100) > 100);
    partition.state.advance_clock(2000);
    assert!(rows_after(&mut partition, 200) <= 20);
}

#[test]
fn stopping_the_recording_keeps_what_a_watch_has_requested() {
    const RECORD: Command =
        Command::KeepEvents { millis: 9000, with_touches: true, bytes_max: 20_000 };
    const WATCH: Command = Command::KeepEvents { millis: 1000, with_touches: true, bytes_max: 0 };

    for (commands, end_ms, rows) in [
        (vec![RECORD], u64::MAX, 0),
        (vec![RECORD, WATCH], 1100, 1),
        (vec![WATCH, RECORD], 1100, 1),
    ] {
        let mut partition = Partition::default();
        partition.state.advance_clock(100);
        commands.into_iter().for_each(|command| drop(partition.apply(command)));
        partition.apply(Command::Put {
            key: "k".into(),
            value: Bytes::new(),
            content_type: None,
            condition: Condition::Always,
        });
        assert_eq!(partition.state.events.recording_until_ms(), Some(9100));

        partition.apply(Command::StopRecording);

        assert_eq!(partition.state.events.recording_until_ms(), None);
        assert_eq!(partition.state.events.end_ms(), end_ms);
        assert_eq!(partition.rows.system.len(), rows);
    }
}
