//! Removal of expired rows by the current leader, across leader changes and clock steps.

use std::time::Duration;

use bytes::Bytes;

use super::harness::Trio;
use super::{PARTITION, group, with_leader};
use crate::event::{Event, Reply};
use crate::ids::{GroupId, Version};
use crate::level::Level;
use crate::partition::{
    Action, Command, Condition, IdempotencyKey, Lifetime, StoredResult, Write, WriteOutcome,
    WriteResult,
};

fn put(key: &str, millis: u64, idempotency_key: Option<IdempotencyKey>) -> Command {
    let lifetime = Lifetime::Millis(millis);
    let action = Action::Put { value: Bytes::from_static(b"v"), content_type: None, lifetime };
    let key = Bytes::copy_from_slice(key.as_bytes());
    Command::Write(Write { key, action, condition: Condition::Always, idempotency_key })
}

fn write(trio: &mut Trio, number: usize, command: Command) -> Reply {
    trio.request(number, |reply| Event::write(PARTITION, command, reply))
}

fn state(trio: &Trio, number: usize) -> (u64, u64) {
    let state = trio.summary(number, group()).expect("it is there").state;
    (state.expiring, state.idempotency_records)
}

fn until_empty(trio: &mut Trio, nodes: &[usize]) {
    trio.run_until("the removal of all expiring rows", |trio| {
        nodes.iter().all(|&node| state(trio, node) == (0, 0)).then_some(())
    });
    for node in nodes {
        assert_eq!(trio.value(*node, PARTITION, b"0"), None);
    }
}

#[test]
fn expired_keys_are_hidden_from_readers_and_then_removed_from_every_replica() {
    let (mut trio, leader) = with_leader(0);
    let received_ms = trio.cluster_ms(leader);
    let mut last = 0;
    for number in 0..crate::group::EXPIRY_BATCH_ROWS + 10 {
        let text = format!("w{number}");
        let idempotency_key = IdempotencyKey {
            text,
            position: 0,
            received_ms,
            window_ms: 10_000,
            is_packed: false,
            hashes_long_key: false,
            valid_until_ms: None,
        };
        let command = put(&number.to_string(), 20_000, Some(idempotency_key));
        last = trio.send(leader, |reply| Event::write(PARTITION, command, reply));
    }
    trio.run_until("the last reply", |trio| trio.reply(last));
    let record = trio.value(leader, PARTITION, b"0").expect("it has not expired yet");
    let expires_ms = record.expires_at_ms.expect("it expires");
    let gate = |trio: &Trio| trio.gate(leader, group()).clock_ms(trio.now);
    assert!(gate(&trio) < expires_ms, "{} {expires_ms}", gate(&trio));
    trio.now = trio.now + Duration::from_secs(20);
    trio.step();
    assert!(gate(&trio) >= expires_ms);
    until_empty(&mut trio, &[0, 1, 2]);
}

#[test]
fn a_new_leader_removes_expired_keys_and_keeps_idempotency_records() {
    let (mut trio, leader) = with_leader(0);
    let received_ms = trio.cluster_ms(leader);
    let idempotency_key = IdempotencyKey {
        text: "w".to_owned(),
        position: 0,
        received_ms,
        window_ms: 3000,
        is_packed: false,
        hashes_long_key: false,
        valid_until_ms: None,
    };
    let expected = |is_replay| {
        let result = StoredResult::Single(WriteResult::Put(Version(1)));
        Reply::Written(WriteOutcome::Completed { stored_result: result, is_replay })
    };
    assert_eq!(
        write(&mut trio, leader, put("0", 1500, Some(idempotency_key.clone()))),
        expected(false)
    );
    trio.stop(leader);
    let next = trio.run_until("another leader", |trio| trio.leader(group()));
    assert_eq!(write(&mut trio, next, put("0", 1500, Some(idempotency_key))), expected(true));
    let others: Vec<usize> = (0..3).filter(|&number| number != leader).collect();
    until_empty(&mut trio, &others);
}

#[test]
fn a_partition_uses_buckets_only_at_their_level() {
    for (level, uses_buckets) in [(Level::FLOOR, false), (Level::IDEMPOTENCY_BUCKETS, true)] {
        let mut trio = Trio::bootstrap_at(level, 0);
        trio.run_until("a leader of group 0", |trio| trio.leader(GroupId::CLUSTER));
        let leader = trio.run_until("a leader", |trio| trio.leader(group()));

        let idempotency_key = IdempotencyKey {
            text: "w".to_owned(),
            position: 0,
            received_ms: trio.cluster_ms(leader),
            window_ms: 3000,
            is_packed: false,
            hashes_long_key: true,
            valid_until_ms: None,
        };
        write(&mut trio, leader, put("0", 1500, Some(idempotency_key)));

        let state = trio.summary(leader, group()).expect("it is there").state;
        assert_eq!((state.buckets.is_some(), state.idempotency_records), (uses_buckets, 1));
        until_empty(&mut trio, &[0, 1, 2]);
    }
}

#[test]
fn removal_keeps_pace_with_writes() {
    const PER_TICK: u64 = 1000;
    let (mut trio, leader) = with_leader(0);
    write(&mut trio, leader, put("0", 100, None));
    for tick in 0..20 {
        for number in 0..PER_TICK {
            let command = put(&format!("{tick}-{number}"), 100, None);
            trio.send(leader, |reply| Event::write(PARTITION, command, reply));
        }
        trio.run_for(Duration::from_millis(100));
    }
    let state = trio.summary(leader, group()).expect("it is there").state;
    assert!(state.version.get() > 18 * PER_TICK && state.expiring < 6 * PER_TICK, "{state:?}");
}

const HOUR_MS: u64 = 3_600_000;

/// Runs for `seconds` with all wall clocks `ahead_ms` ahead.
fn set_clocks(trio: &mut Trio, ahead_ms: u64, seconds: u64) {
    for _ in 0..seconds {
        let unix_ms = true_ms(trio) + ahead_ms;
        (0..3).for_each(|number| trio.inject(number, Event::WallClock { unix_ms }));
        trio.run_for(Duration::from_secs(1));
    }
}

/// Returns the correct wall clock time.
fn true_ms(trio: &Trio) -> u64 {
    trio.now.as_nanos() / 1_000_000 - 1000
}

/// Returns a partition whose time is an hour ahead, because the cluster restarted with wrong clocks that
/// were corrected later.
fn after_clocks_were_ahead() -> (Trio, usize) {
    let (mut trio, leader) = with_leader(0);
    write(&mut trio, leader, put("0", 600_000, None));
    trio.boot_ms = true_ms(&trio) + HOUR_MS;
    (0..3).for_each(|number| trio.restart(number));
    until_empty(&mut trio, &[0, 1, 2]);

    set_clocks(&mut trio, 0, 4);
    let leader = trio.run_until("a leader", |trio| trio.leader(group()));
    (trio, leader)
}

#[test]
fn a_lasting_step_of_all_clocks_changes_expiry_times_but_no_ttl() {
    let (mut trio, leader) = with_leader(0);
    write(&mut trio, leader, put("0", 80_000, None));
    set_clocks(&mut trio, HOUR_MS, 79);

    let stored = trio.value(leader, PARTITION, b"0").expect("it has a second left");
    let expires_ms = trio.gate(leader, group()).offset().record_to_wall(stored).expires_at_ms;
    assert!(expires_ms.unwrap().abs_diff(true_ms(&trio) + HOUR_MS + 1000) < 100, "{expires_ms:?}");
    set_clocks(&mut trio, HOUR_MS, 2);
    assert_eq!(trio.value(leader, PARTITION, b"0"), None);
}

#[test]
fn a_gap_that_cannot_be_measured_does_not_include_the_idle_time_before_it() {
    let (mut trio, leader) = with_leader(0);
    write(&mut trio, leader, put("0", 100_000, None));
    set_clocks(&mut trio, 0, 80);

    for number in 0..3 {
        trio.boot_ms = true_ms(&trio) + number as u64 * HOUR_MS;
        trio.restart(number);
    }
    trio.run_for(Duration::from_secs(19));
    assert!(trio.value(leader, PARTITION, b"0").is_some());
    trio.run_for(Duration::from_secs(15));
    assert_eq!(trio.value(leader, PARTITION, b"0"), None);
}

#[test]
fn a_restarted_replica_serves_no_stale_read_until_its_partition_has_the_time() {
    let (mut trio, leader) = with_leader(0);
    write(&mut trio, leader, put("0", 60_000, None));
    trio.run_for(Duration::from_secs(1));
    trio.stop(2);
    for (number, ahead_ms) in [(0, 70_000), (1, HOUR_MS)] {
        trio.boot_ms = true_ms(&trio) + ahead_ms;
        trio.restart(number);
    }

    trio.run_for(Duration::from_millis(200));
    for _ in 0..600 {
        let gate = trio.gate(0, group());
        assert!(gate.is_clock_guessed() || gate.clock_ms(trio.now) < 60_000);
        trio.step();
    }
    assert!(!trio.gate(0, group()).is_clock_guessed());
}

#[test]
fn an_idle_node_removes_a_burst_of_expired_keys_quickly() {
    const KEYS: u64 = 20_000;
    let (mut trio, leader) = with_leader(0);
    write(&mut trio, leader, put("0", 3000, None));
    for number in 1..KEYS {
        let command = put(&number.to_string(), 3000, None);
        trio.send(leader, |reply| Event::write(PARTITION, command, reply));
        if number % 500 == 0 {
            trio.run_for(Duration::from_millis(20));
        }
    }
    trio.run_for(Duration::from_secs(2));
    assert_eq!(state(&trio, leader).0, KEYS);
    trio.run_for(Duration::from_secs(4));
    assert_eq!(state(&trio, leader).0, 0);
}

#[test]
fn a_brief_step_of_all_clocks_makes_nothing_expire_early_or_late() {
    let (mut trio, leader) = with_leader(0);
    write(&mut trio, leader, put("1", 60_000, None));
    set_clocks(&mut trio, HOUR_MS, 3);
    write(&mut trio, leader, put("0", 2000, None));
    set_clocks(&mut trio, 0, 5);
    assert_eq!(trio.value(leader, PARTITION, b"0"), None);
    assert!(trio.value(leader, PARTITION, b"1").is_some());
}

#[test]
fn a_partition_whose_time_is_ahead_keeps_advancing_and_translates_absolute_times() {
    let (mut trio, mut leader) = after_clocks_were_ahead();
    for _ in ["the same leader", "a new one"] {
        let at_ms = true_ms(&trio) + 8000;
        let action =
            Action::Put { value: "v".into(), content_type: None, lifetime: Lifetime::Until(at_ms) };
        let until =
            Write { key: "1".into(), action, condition: Condition::Always, idempotency_key: None };
        write(&mut trio, leader, Command::Write(until));
        write(&mut trio, leader, put("0", 2000, None));
        trio.run_for(Duration::from_secs(5));
        assert_eq!(trio.value(leader, PARTITION, b"0"), None);
        let stored = trio.value(leader, PARTITION, b"1").expect("it has three seconds left");
        assert_eq!(
            trio.gate(leader, group()).offset().record_to_wall(stored).expires_at_ms,
            Some(at_ms)
        );
        trio.run_for(Duration::from_secs(6));
        assert_eq!(trio.value(leader, PARTITION, b"1"), None);
        trio.stop(leader);
        let old =
            std::mem::replace(&mut leader, trio.run_until("a leader", |it| it.leader(group())));
        trio.boot_ms = true_ms(&trio);
        trio.start(old);
    }
}

#[test]
fn after_most_clocks_were_ahead_writes_are_still_deduplicated() {
    let (mut trio, leader) = after_clocks_were_ahead();
    let received_ms = trio.cluster_ms(leader);
    assert!(received_ms < HOUR_MS);
    let idempotency_key = IdempotencyKey {
        text: "w".to_owned(),
        position: 0,
        received_ms,
        window_ms: 3000,
        is_packed: false,
        hashes_long_key: false,
        valid_until_ms: None,
    };
    for is_replay in [false, true] {
        let result = StoredResult::Single(WriteResult::Put(Version(3)));
        let expected = Reply::Written(WriteOutcome::Completed { stored_result: result, is_replay });
        assert_eq!(
            write(&mut trio, leader, put("1", 60_000, Some(idempotency_key.clone()))),
            expected
        );
    }
}

#[test]
fn a_tick_advances_the_clock_of_an_idle_partition() {
    let (mut trio, leader) = with_leader(0);
    let clock = |trio: &Trio| trio.gate(leader, group()).applied_clock_ms();
    write(&mut trio, leader, put("0", 60_000, None));
    let before = clock(&trio);
    (0..100).for_each(|_| trio.step());
    assert_eq!(clock(&trio), before);
    let reply = write(&mut trio, leader, Command::Tick);
    assert_eq!(reply, Reply::Written(WriteOutcome::Ticked));
    assert!(clock(&trio) >= before + 900, "{} {before}", clock(&trio));
}

#[test]
fn a_value_that_expires_before_the_last_removed_value_is_removed_too() {
    let (mut trio, leader) = with_leader(0);
    write(&mut trio, leader, put("0", 100, None));
    until_empty(&mut trio, &[leader]);
    let action =
        Action::Put { value: "v".into(), content_type: None, lifetime: Lifetime::Until(1) };
    let past =
        Write { key: "0".into(), action, condition: Condition::Always, idempotency_key: None };
    write(&mut trio, leader, Command::Write(past));
    until_empty(&mut trio, &[0, 1, 2]);
}

#[test]
fn a_new_leader_evaluates_no_condition_before_it_knows_the_time() {
    let (mut trio, leader) = with_leader(0);
    write(&mut trio, leader, put("0", 60_000, None));
    // The other nodes wait for this node's clock sample for a while.
    trio.stop((leader + 2) % 3);
    trio.boot_ms = HOUR_MS;
    for number in [leader, (leader + 1) % 3] {
        trio.restart(number);
    }
    let leader = trio.run_until("a leader", |trio| trio.leader(group()));
    let delete = Command::Delete { key: "0".into(), condition: Condition::Present };
    let reply = write(&mut trio, leader, delete);
    assert_eq!(reply, Reply::Written(WriteOutcome::ConditionFailed(None)));
}

#[test]
fn a_new_leader_serves_no_key_that_can_expire_while_it_has_only_its_own_clock() {
    for (command, is_served) in [(super::put("k", "v"), true), (put("k", 60_000, None), false)] {
        let (mut trio, leader) = with_leader(0);
        write(&mut trio, leader, command);
        trio.run_for(Duration::from_secs(1));

        trio.loses_heartbeats = true;
        (0..3).for_each(|number| trio.restart(number));
        let leader = trio.run_until("a leader", |trio| trio.leader(group()));
        let read = trio.send(leader, |reply| Event::Read { partition: PARTITION, reply });
        trio.run_for(Duration::from_millis(200));
        assert_eq!(trio.reply(read).is_some(), is_served);
        assert_eq!(trio.gate(leader, group()).begin_unconfirmed_read().is_some(), is_served);

        trio.loses_heartbeats = false;
        assert_eq!(trio.run_until("the reply", |trio| trio.reply(read)), Reply::Readable);
    }
}
