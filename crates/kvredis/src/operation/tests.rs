use std::collections::BTreeMap;

use kvcore::partition::{PartitionState, RecordMap, Records};
use proptest::prelude::*;

use super::*;
use crate::call::Call;
use crate::transaction::tests::Commands;
use crate::transaction::{Round, Step, Transaction, Verdict};

const START_MS: u64 = 1_700_000_000_000;

/// An in-memory partition whose clock the tests control.
struct Store {
    state: PartitionState,
    rows: RecordMap,
    /// How far the clock of the client's node is behind the partition's.
    node_lag_ms: u64,
}

impl Store {
    fn new() -> Self {
        let mut state = PartitionState::default();
        state.advance_clock(START_MS);
        Self { state, rows: RecordMap::default(), node_lag_ms: 0 }
    }

    fn context(&self) -> Context {
        Context { now_ms: self.state.clock_ms - self.node_lag_ms, value_bytes_max: 100 }
    }

    fn read(&self, key: &[u8]) -> Option<Record> {
        let Ok(record) = self.rows.record(key);
        record.filter(|record| record.head().is_live(self.state.clock_ms))
    }

    /// Executes a command as a node does, and calls `between` after each of its reads.
    fn run_with(&mut self, line: &str, mut between: impl FnMut(&mut Self)) -> Reply {
        let words: Vec<Bytes> =
            line.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
        let origin = crate::Origin { now_ms: self.state.clock_ms, database: Default::default() };
        let operation = match crate::parse(&words, origin) {
            Ok(Call::Key(operation)) => operation,
            Ok(other) => panic!("{other:?} is not a single-key command"),
            Err(reply) => return reply,
        };
        if operation.writes_by_type() {
            let steps = vec![Step { database: origin.database, words }];
            let anchor = Some(operation.key);
            return self.transact(&Transaction { anchor, steps, ..Default::default() }, between);
        }

        let mut effect = operation.next(Event::Start, &self.context());
        loop {
            let event = match effect {
                Effect::Reply(reply) => return reply,
                Effect::Read => {
                    let record = self.read(&operation.key);
                    between(self);
                    Event::Read(record)
                }
                Effect::Write(writes) => {
                    let outcome = self.rows.apply(&mut self.state, command_of(writes));
                    Event::of(outcome).unwrap()
                }
            };
            effect = operation.next(event, &self.context());
        }
    }

    /// Runs a transaction of one command until its batch commits.
    fn transact(&mut self, transaction: &Transaction, mut between: impl FnMut(&mut Self)) -> Reply {
        loop {
            let (verdict, batch) = self.prepare(transaction);
            let Verdict::Committed(mut replies) = verdict else { panic!("{verdict:?}") };
            between(self);

            let outcome = self.rows.apply(&mut self.state, Command::Batch(batch));
            if matches!(Event::of(outcome), Some(Event::Written(_))) {
                return replies.remove(0);
            }
        }
    }

    fn prepare(&self, transaction: &Transaction) -> (Verdict, Vec<Write>) {
        let mut source = |key: &Bytes| Ok(self.read(key));
        let mut round = Round::new(self.context(), &mut source);
        let ran = round.run(transaction, &mut Commands, &|_| true).unwrap();
        (ran.verdict, round.into_batch())
    }

    fn run(&mut self, line: &str) -> Reply {
        self.run_with(line, |_| {})
    }
}

/// Runs lines such as `get a -> 1`, each a command and its expected reply as text.
fn run_scenario(store: &mut Store, lines: &str) {
    for line in lines.lines().map(str::trim).filter(|line| !line.is_empty()) {
        let (command, expected) = line.split_once(" -> ").unwrap();
        if let Some(millis) = command.strip_prefix("wait ") {
            let now_ms = store.state.clock_ms + millis.parse::<u64>().unwrap();
            store.state.advance_clock(now_ms);
            continue;
        }
        let reply = match store.run(command) {
            Reply::Null => "nil".to_owned(),
            Reply::Status(word) => word.into_owned(),
            Reply::Error(text) => text,
            Reply::Number(number) => number.to_string(),
            Reply::Bulk(bytes) => format!("{:?}", String::from_utf8_lossy(&bytes)),
            other => format!("{other:?}"),
        };
        assert_eq!(reply, expected, "{command}");
    }
}

#[test]
fn values_are_stored_exchanged_and_removed() {
    run_scenario(
        &mut Store::new(),
        r#"
        get a -> nil
        set a 1 xx -> nil
        set a 1 nx -> OK
        set a 2 nx -> nil
        set a 2 nx get -> "1"
        set a 2 xx get -> "1"
        set b 2 xx get -> nil
        get b -> nil
        set b 2 nx get -> nil
        getdel b -> "2"
        getdel b -> nil
        getset a 3 -> "2"
        setnx a 4 -> 0
        setnx c 4 -> 1
        type c -> string
        type d -> none
        strlen a -> 1
        "#,
    );
}

#[test]
fn a_write_that_expects_a_value_changes_no_other_value() {
    run_scenario(
        &mut Store::new(),
        r#"
        set a 2 ifeq 1 -> nil
        delifeq a 1 -> 0
        set a 1 -> OK
        set a 2 ifeq 3 -> nil
        set a 2 ifeq 3 get -> "1"
        set a 2 ifeq 1 ex 100 -> OK
        set a 3 ifeq 2 get keepttl -> "2"
        incrbyfloat a 0.5 -> "3.5"
        ttl a -> 100
        delifeq a 3 -> 0
        delifeq a 3.5 -> 1
        get a -> nil
        "#,
    );
}

#[test]
fn increments_appends_and_ranges_change_values() {
    run_scenario(
        &mut Store::new(),
        r#"
        incr n -> 1
        incrby n 41 -> 42
        decr n -> 41
        set n 9223372036854775807 -> OK
        incr n -> ERR increment or decrement would overflow
        set n x -> OK
        incr n -> ERR value is not an integer or out of range
        append n yz -> 3
        append new 1234 -> 4
        setrange n 4 end -> 7
        getrange n 0 -1 -> "xyz\0end"
        getrange n -3 -1 -> "end"
        getrange n 5 3 -> ""
        getrange n 5 5000 -> "nd"
        setrange none 2 a -> 3
        setrange n 98 abc -> ERR string exceeds maximum allowed size (proto-max-bulk-len)
        setrange n 9223372036854775807 a -> ERR string exceeds maximum allowed size (proto-max-bulk-len)
        strlen n -> 7
        "#,
    );
}

#[test]
fn a_hash_keeps_its_expiry_and_is_deleted_with_its_last_field() {
    run_scenario(
        &mut Store::new(),
        r#"
        hset h a 1 b 2 a 3 -> 2
        expire h 100 -> 1
        hincrby h a 4 -> 7
        hincrbyfloat h b 0.5 -> "2.5"
        hincrby h b 1 -> ERR hash value is not an integer
        hsetnx h a 0 -> 0
        hget h a -> "7"
        hlen h -> 2
        ttl h -> 100
        type h -> hash
        get h -> WRONGTYPE Operation against a key holding the wrong kind of value
        incr h -> WRONGTYPE Operation against a key holding the wrong kind of value
        setrange h 0 x -> WRONGTYPE Operation against a key holding the wrong kind of value
        hset h long 0123456789012345678901234567890123456789012345678901234567890123456789012345678 -> ERR the hash would exceed the value size limit of 100 bytes
        hdel h a b c -> 2
        type h -> none
        set s 1 -> OK
        hget s a -> WRONGTYPE Operation against a key holding the wrong kind of value
        incrbyfloat s 0.1 -> "1.1"
        "#,
    );
}

#[test]
fn expiry_commands_set_keep_and_clear_the_ttl() {
    run_scenario(
        &mut Store::new(),
        r#"
        set a 1 ex 100 -> OK
        ttl a -> 100
        pttl a -> 100000
        pexpiretime a -> 1700000100000
        set a 2 keepttl -> OK
        ttl a -> 100
        expire a 50 gt -> 0
        expire a 50 lt -> 1
        expire a 60 nx -> 0
        expire a 60 xx -> 1
        ttl a -> 60
        append a 3 -> 2
        ttl a -> 60
        persist a -> 1
        persist a -> 0
        ttl a -> -1
        expire a 10 gt -> 0
        expire a 10 xx -> 0
        getex a px 1500 -> "23"
        pttl a -> 1500
        getex a persist -> "23"
        ttl a -> -1
        expire a 1 -> 1
        wait 1000 -> .
        get a -> nil
        ttl a -> -2
        expire a 1 -> 0
        getex a ex 1 -> nil
        set a 1 -> OK
        expire a -1 -> 1
        get a -> nil
        set a 1 pxat 1 -> OK
        get a -> nil
        set a 1 -> OK
        getex a pxat 1 -> "1"
        get a -> nil
        "#,
    );
}

#[test]
fn an_absolute_expiry_is_stored_exactly_although_the_leader_applies_it_later() {
    let mut store = Store::new();
    store.run("set a 1");
    store.node_lag_ms = 3;
    run_scenario(
        &mut store,
        "
        pexpireat a 4000000000000 -> 1
        pexpireat a 4000000000000 gt -> 0
        set b 1 pxat 4000000000000 -> OK
        pexpiretime b -> 4000000000000
    ",
    );
}

#[test]
fn an_operation_restarts_after_a_conflicting_write() {
    let mut store = Store::new();
    store.run("set a 1 ex 100");
    let mut others = vec!["set a 2 ex 100", "append a 3"];
    let reply = store.run_with("setrange a 3 x", |store| {
        others.pop().into_iter().for_each(|line| drop(store.run(line)));
    });
    assert_eq!(reply, Reply::Number(4));
    assert_eq!(store.run("get a"), Reply::Bulk(Bytes::from("2\0\0x")));

    // A change of only the expiry is also a conflict.
    store.run("persist a");
    let mut others = vec!["expire a 10"];
    let reply = store.run_with("expire a 100 nx", |store| {
        others.pop().into_iter().for_each(|line| drop(store.run(line)));
    });
    assert_eq!(reply, Reply::Number(0));
    assert_eq!(store.run("ttl a"), Reply::Number(10));
}

#[test]
fn a_conditional_expire_notices_a_touch_that_keeps_the_version() {
    let mut store = Store::new();
    store.run("set a 1 ex 10");
    let action = Action::Touch { lifetime: Lifetime::Millis(500_000) };
    let touch =
        Write { key: "a".into(), action, condition: Condition::Always, idempotency_key: None };
    let mut touch = Some(Command::Write(touch));

    let reply = store.run_with("expire a 100 gt", |store| {
        if let Some(touch) = touch.take() {
            let _ = store.rows.apply(&mut store.state, touch);
        }
    });

    assert_eq!(reply, Reply::Number(0));
    assert_eq!(store.run("ttl a"), Reply::Number(500));
}

/// A reference implementation of some commands on a plain map.
fn model(values: &mut BTreeMap<&'static str, String>, line: &'static str) -> Reply {
    let words: Vec<&'static str> = line.split(' ').collect();
    let text = |value: Option<String>| value.map_or(Reply::Null, Reply::text);
    let key = words[1];
    match (words[0], &words[2..]) {
        ("get", _) => text(values.get(key).cloned()),
        ("set", [value]) => {
            values.insert(key, (*value).to_owned());
            Reply::OK
        }
        ("getset", [value]) => text(values.insert(key, (*value).to_owned())),
        ("getdel", _) => text(values.remove(key)),
        ("append", [more]) => {
            let value = values.entry(key).or_default();
            value.push_str(more);
            Reply::count(value.len())
        }
        ("incr", _) => {
            let number = values.get(key).map_or(Some(0), |value| value.parse::<i64>().ok());
            let Some(number) = number else { return Reply::error(strings::NOT_AN_INTEGER) };
            values.insert(key, (number + 1).to_string());
            Reply::Number(number + 1)
        }
        other => panic!("{other:?}"),
    }
}

proptest! {
    #[test]
    fn any_command_sequence_matches_the_model(
        lines in proptest::collection::vec(prop::sample::select(vec![
            "get a", "get b", "set a 7", "set b x", "getset a 1", "getdel a", "getdel b", "append a 2", "append b y",
            "incr a", "incr b",
        ]), 0..17),
    ) {
        let (mut store, mut values) = (Store::new(), BTreeMap::new());
        for line in lines {
            prop_assert_eq!(store.run(line), model(&mut values, line), "{}", line);
        }
    }
}
