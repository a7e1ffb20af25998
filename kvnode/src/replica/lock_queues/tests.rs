use kvcore::partition::Condition;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn delete(queues: &LockQueues, key: &'static str) {
    let command = Command::Delete { key: key.into(), condition: Condition::Always };
    queues.wake_next(&queues.released_by(&command).unwrap());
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
