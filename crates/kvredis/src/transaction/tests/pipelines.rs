//! A group of pipelined commands has the results and the events of its single commands.

use kvcore::partition::Change;

use super::*;
use crate::operation::Effect;
use crate::pipeline::group_transaction;
use crate::pipeline::unit::tests::units;
use crate::script::ScriptId;

const COMMANDS: [&str; 20] = [
    "set KEY 1",
    "set KEY 2 nx",
    "set KEY LONG",
    "set KEY 3 exat 1",
    "getex KEY px 50000",
    "getex KEY persist",
    "getex KEY exat 1",
    "expireat KEY 1",
    "get KEY",
    "incr KEY",
    "del KEY",
    "append KEY x",
    "setrange KEY 3 y",
    "expire KEY 100",
    "persist KEY",
    "getex KEY ex 50",
    "hset KEY a LONG",
    "hincrby KEY b 1",
    "hget KEY b",
    "hdel KEY a b",
];

type Events = Vec<(Bytes, Change)>;

/// Runs commands as a group. Returns their replies, and each write's key and event.
fn run(partition: &mut Partition, lines: &[&str]) -> (Vec<Reply>, Events) {
    run_transaction(partition, Transaction { is_pipeline: true, ..transaction(lines) })
}

fn run_transaction(partition: &mut Partition, transaction: Transaction) -> (Vec<Reply>, Events) {
    let (mut verdicts, batch) = partition.prepare(std::slice::from_ref(&transaction));
    let Ok(Verdict::Committed(replies)) = verdicts.remove(0) else { panic!("{transaction:?}") };

    let events = events_of(partition, &batch);
    assert!(partition.commit(batch));
    (replies, events)
}

/// Runs one command as a node does outside a pipeline.
fn run_alone(partition: &mut Partition, line: &str) -> (Vec<Reply>, Events) {
    let transaction = transaction(&[line]);
    let context = partition.context();
    let origin = Origin { now_ms: context.now_ms, database: Database::ZERO };
    let call = parse(&transaction.steps[0].words, origin).unwrap();
    let operation = call.single_operation().unwrap();
    if operation.writes_by_type() {
        return run_transaction(partition, transaction);
    }

    let mut events = Events::new();
    let mut event = Event::Start;
    loop {
        event = match operation.next(event, &context) {
            Effect::Read => Event::Read(partition.read(&operation.key)),
            Effect::Write(writes) => {
                let expected = events_of(partition, &writes);
                let outcome = partition.rows.apply(&mut partition.state, Command::Batch(writes));
                let event = Event::of(outcome).unwrap();
                events.extend(expected.into_iter().filter(|_| matches!(event, Event::Written(_))));
                event
            }
            Effect::Reply(reply) => return (vec![reply], events),
        };
    }
}

/// Returns the events of a batch. Deleting an absent key has none.
fn events_of(partition: &Partition, batch: &[Write]) -> Events {
    let mut exists = std::collections::BTreeMap::new();
    let mut events = Events::new();
    for Write { key, action, .. } in batch.iter().filter(|write| write.action.changes_key()) {
        let change = event_of(action);
        let existed = exists.insert(key, change != Change::Deleted);
        if change != Change::Deleted || existed.unwrap_or_else(|| partition.read(key).is_some()) {
            events.push((key.clone(), change));
        }
    }
    events
}

fn event_of(action: &Action) -> Change {
    match action {
        Action::Delete => Change::Deleted,
        Action::Touch { .. } => Change::Touched,
        _ => Change::Put,
    }
}

#[test]
fn a_new_expiry_has_the_events_of_a_put_and_a_touch() {
    let (_, events) = run(&mut Partition::new(), &["set {t} 1", "expire {t} 100", "persist {t}"]);

    let events: Vec<_> = events.into_iter().map(|(_, event)| event).collect();
    assert_eq!(events, [Change::Put, Change::Put, Change::Touched, Change::Put, Change::Touched]);
}

#[test]
fn a_pipeline_and_a_multi_in_one_round_keep_their_events() {
    let pipeline = |line| Transaction { is_pipeline: true, ..transaction(&[line]) };
    let multi = |line| transaction(&[line]);
    let rounds = [
        [pipeline("set {t} 1"), multi("del {t}"), pipeline("set {t} 2")],
        [multi("set {t} 1"), pipeline("del {t}"), multi("set {t} 2")],
    ];

    for round in rounds {
        let mut partition = Partition::new();
        let (_, batch) = partition.prepare(&round);

        let events: Vec<_> = batch.iter().map(|write| event_of(&write.action)).collect();
        assert_eq!(events, [Change::Put, Change::Deleted, Change::Put]);

        assert!(partition.commit(batch));
        assert_eq!(partition.read(b"{t}").unwrap().value, "2");
    }
}

fn group(lines: &[&str]) -> Transaction {
    group_transaction(&units(lines))
}

#[test]
fn a_group_ends_before_the_first_transaction_that_is_stopped() {
    let keys: String = (0..KEYS_MAX).map(|number| format!(",{{t}}{number}")).collect();
    let large_reply = "setrange,{t}b,100000,x;get,{t}b";

    for stop in ["halt", "lpush,{t}l,1", "get,other", &format!("mget{keys}"), large_reply] {
        let stopped = format!("eval incr,{{t}}a;{stop} 1 {{t}}a");
        let lines = ["incr {t}a", "eval incr,{t}a 1 {t}a", &stopped, "incr {t}a"];
        let mut partition = Partition::new();

        let (replies, events) = run_transaction(&mut partition, group(&lines));
        assert_eq!(replies, [Reply::Number(1), Reply::Number(2)], "{stop:.20}");
        assert_eq!(events.len(), 2, "{stop:.20}");

        let verdicts = partition.round(&[group(&lines[2..])]);
        assert!(!matches!(verdicts[0], Verdict::Committed(_)), "{stop:.20}");
        assert_eq!(partition.read(b"{t}a").unwrap().value, "2", "{stop:.20}");
    }
}

#[test]
fn a_script_stays_on_its_tag_in_a_group_on_several_tags() {
    let group = group(&["eval incr,a 1 a", "eval incr,b 1 b", "eval incr,c;incr,d 1 c"]);
    let mut source = |_: &Bytes| Ok(None);
    let mut round = Round::new(Partition::new().context(), &mut source).with_scope(Scope::AnyKeys);

    let result = round.run(&group, &mut Commands, &|_| true).unwrap();

    assert_eq!(result.verdict, committed([Reply::Number(1), Reply::Number(1)]));
    assert_eq!(Vec::from_iter(round.into_batch().into_iter().map(|it| it.key)), ["a", "b"]);
}

#[test]
fn an_overdue_group_ends_after_its_first_segment() {
    let mut source = |_: &Bytes| Ok(None);
    let is_overdue = || true;
    let mut round =
        Round::new(Partition::new().context(), &mut source).with_time_limit(&is_overdue);

    let result = round.run(&group(&["eval incr,a 1 a"; 3]), &mut Commands, &|_| true);

    assert_eq!(result.unwrap().verdict, committed([Reply::Number(1)]));
}

#[test]
fn a_digest_refers_to_an_earlier_script_of_the_group() {
    let by_digest = format!("evalsha {} 1 a", ScriptId::of(b"incr,a"));

    let (replies, _) =
        run_transaction(&mut Partition::new(), group(&["eval incr,a 1 a", &by_digest]));

    assert_eq!(replies, [Reply::Number(1), Reply::Number(2)]);
}

proptest! {
    #[test]
    fn a_group_of_transactions_equals_its_single_transactions(
        drawn in prop::collection::vec(prop::collection::vec((0..COMMANDS.len(), 0..2_usize), 1..4), 1..10),
    ) {
        let keys = ["{t}0", "{t}1"];
        let line = |&(command, key): &(usize, usize)| COMMANDS[command].replace("KEY", keys[key]).replace("LONG", &"v".repeat(1500));

        let mut single = Partition::new();
        let mut requests = Vec::new();
        let mut expected = (Vec::new(), Events::new());
        for commands in &drawn {
            let lines: Vec<String> = commands.iter().map(line).collect();
            let (replies, events) = if let [only] = &lines[..] {
                requests.push(only.clone());
                run_alone(&mut single, only)
            } else {
                requests.extend([&["multi".to_owned()][..], &lines[..], &["exec".to_owned()][..]].concat());
                run_transaction(&mut single, transaction(&Vec::from_iter(lines.iter().map(String::as_str))))
            };
            expected.0.extend(replies);
            expected.1.extend(events);
        }

        let mut grouped = Partition::new();
        let mut actual = run_transaction(&mut grouped, group(&Vec::from_iter(requests.iter().map(String::as_str))));
        expected.1.sort_by_key(|(key, _)| key.clone());
        actual.1.sort_by_key(|(key, _)| key.clone());
        prop_assert_eq!(actual, expected);

        let stored = |partition: &Partition| keys.map(|key| partition.read(key.as_bytes()).map(|it| (it.value, it.content_type, it.expires_at_ms)));
        prop_assert_eq!(stored(&grouped), stored(&single));
    }

    #[test]
    fn a_group_equals_its_single_commands(
        drawn in prop::collection::vec((0..COMMANDS.len(), 0..2_usize), 1..30),
        size in 2..10_usize,
    ) {
        let keys = ["{t}0", "{t}1"];
        let line = |(command, key): (usize, usize)| COMMANDS[command].replace("KEY", keys[key]).replace("LONG", &"v".repeat(2000));
        let lines: Vec<String> = drawn.into_iter().map(line).collect();
        let lines: Vec<&str> = lines.iter().map(String::as_str).collect();

        let [single, grouped] = [1, size].map(|size| {
            let mut partition = Partition::new();
            let (replies, events): (Vec<_>, Vec<_>) = lines.chunks(size).map(|lines| match size {
                1 => run_alone(&mut partition, lines[0]),
                _ => run(&mut partition, lines),
            }).unzip();

            let mut events = events.concat();
            events.sort_by_key(|(key, _)| key.clone());
            let stored = keys.map(|key| partition.read(key.as_bytes()).map(|record| (record.value, record.content_type, record.expires_at_ms)));
            (replies.concat(), events, stored)
        });
        prop_assert_eq!(single, grouped);
    }
}
