use super::*;

fn at(millis: u64) -> Time {
    Time::ZERO + Duration::from_millis(millis)
}

fn after_a_stall(expects_until: Time) -> InputAge {
    let mut age = InputAge::new(Arrival(0));
    age.note_stall(Arrival(1), expects_until);
    age
}

#[test]
fn a_pause_of_a_second_is_no_stall_however_often_it_repeats() {
    let mut detector = StallDetector::NEW;
    for millis in (10_000..30_000).step_by(1200) {
        assert_eq!(detector.observe(at(millis), Duration::ZERO), None);
    }
    assert_eq!(detector.recent_pause(at(29_300)), Duration::from_millis(1200));
    assert_eq!(detector.recent_pause(at(29_800)), Duration::ZERO);

    assert_eq!(detector.observe(at(31_200), Duration::ZERO), Some(STALL_MIN));
    assert_eq!((detector.current(), detector.retransmissions_until()), (Arrival(1), Time::ZERO));
}

#[test]
fn after_a_suspend_the_first_input_is_old_for_as_long_as_it_can_be_a_retransmission() {
    let mut detector = StallDetector::NEW;
    detector.observe(at(0), Duration::ZERO);
    detector.observe(at(8000), Duration::from_secs(8));

    let mut idle = after_a_stall(detector.retransmissions_until());
    assert_eq!(idle.note_empty(at(8000)), Wait::Until(at(16_000)));
    let mut late = idle;
    assert_eq!(idle.note_empty(at(16_000)), Wait::Over);

    late.note_input(30, at(12_000));
    assert_eq!(late.note_empty(at(12_000)), Wait::WithoutResponding(at(12_010)));
    assert_eq!(late.arrival(), Arrival(0));
}

#[test]
fn a_short_backlog_ends_with_the_first_empty_socket() {
    let mut age = after_a_stall(Time::ZERO);
    age.note_input(4000, at(1));
    assert_eq!(age.arrival(), Arrival(0));

    assert_eq!(age.note_empty(at(1)), Wait::Over);
    assert_eq!(age.arrival(), Arrival(1));
}

#[test]
fn a_sender_that_was_blocked_has_caught_up_once_it_is_silent() {
    let mut age = after_a_stall(Time::ZERO);
    age.note_input(100_000, at(0));
    assert_eq!(age.note_empty(at(0)), Wait::WithoutResponding(at(10)));
    age.note_input(10, at(200));
    age.note_empty(at(200));

    assert_eq!(age.note_empty(at(490)), Wait::WithoutResponding(at(500)));
    assert_eq!(age.note_empty(at(500)), Wait::Over);
}

#[test]
fn a_sender_that_is_never_silent_catches_up_too() {
    let mut steady = after_a_stall(Time::ZERO);
    let waits = (0..).step_by(100).map(|millis| {
        steady.note_input(20_000, at(millis));
        steady.note_empty(at(millis))
    });
    let waits: Vec<_> = waits.take_while(|wait| *wait != Wait::Over).take(100).collect();
    let delays = waits.iter().filter(|wait| matches!(wait, Wait::WithoutResponding(_)));
    assert_eq!((delays.count(), waits.len()), (6, 20));

    let mut flood = after_a_stall(Time::ZERO);
    flood.note_input(64 << 20, at(0));
    assert!(flood.is_behind());
    flood.note_input(1, at(0));
    assert_eq!(flood.arrival(), Arrival(1));
}
