use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn delete(queues: &LockQueues, key: &'static str) {
    let command = Command::Delete { key: key.into(), condition: Condition::Always };
    queues.wake_next(&queues.released_by(&command).unwrap());
}

fn attempt(queues: &LockQueues, owner: &'static str) {
    queues.note_attempt(&Command::Put {
        key: "lock".into(),
        value: owner.into(),
        content_type: None,
        condition: Condition::Absent,
    });
}

#[test]
fn a_delete_wakes_only_the_longest_waiter_that_is_still_there() {
    let queues = LockQueues::default();
    let now = Instant::now();
    let recent = queues.join(b"lock", now, now);
    let returning = queues.join(b"lock", now - SECOND, now);
    let unrelated = queues.join(b"other", now - 2 * SECOND, now);
    drop(queues.join(b"lock", now - 3 * SECOND, now));

    delete(&queues, "lock");

    assert_eq!([recent.leave(), returning.leave(), unrelated.leave()], [false, true, false]);
}

#[test]
fn a_turn_lasts_until_the_next_delete_or_its_timeout() {
    let queues = LockQueues::default();
    let now = Instant::now();
    let takes_turn = |time| queues.join(b"lock", time, time).take_turn(time);

    assert!(takes_turn(now));
    assert!(!takes_turn(now));

    delete(&queues, "lock");
    assert!(takes_turn(now));
    assert!(takes_turn(now + TURN_LENGTH));
}

#[test]
fn unused_queues_are_removed() {
    let queues = LockQueues::default();
    let start = Instant::now();

    for number in 0..1000_u32 {
        let now = start + number * SECOND;
        assert!(queues.join(&number.to_be_bytes(), now, now).take_turn(now));
    }

    assert_eq!(queues.0.lock().queues.len(), 1);
}

#[test]
fn a_client_that_polls_with_writes_gets_its_turn() {
    let queues = LockQueues::default();
    let now = Instant::now();
    let mut earlier = queues.join(b"lock", now - SECOND, now);
    let mut later = queues.join(b"lock", now + 60 * SECOND, now);

    (0..5).for_each(|_| attempt(&queues, "poller"));

    delete(&queues, "lock");
    assert!(earlier.turn.try_recv().is_ok());

    delete(&queues, "lock");
    assert!(later.turn.try_recv().is_err());

    attempt(&queues, "poller");
    delete(&queues, "lock");
    assert!(later.leave());
}

#[test]
fn a_holder_that_takes_the_pollers_turn_does_not_starve_the_queue() {
    let queues = LockQueues::default();
    let now = Instant::now();
    let waiter = queues.join(b"lock", now + 60 * SECOND, now);
    (0..5).for_each(|_| attempt(&queues, "poller"));

    delete(&queues, "lock");
    attempt(&queues, "last holder");
    delete(&queues, "lock");

    assert!(waiter.leave());
}
