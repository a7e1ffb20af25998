//! Property test: random interleavings of reports, failures and steps preserve the invariants, and
//! every move ends once the faults heal.

use proptest::prelude::*;

use super::harness::Harness;
use crate::plan::Phase;

#[derive(Clone, Copy, Debug)]
enum Event {
    AdvanceMoves,
    Step,
    Write(u64),
    Verify,
    Publish,
    Cancel,
    Pause(bool),
    EndGrace,
    Install(u64),
    Lose(u64),
    Down(u64),
    Up(u64),
    Destroy(u64),
}

fn event() -> impl Strategy<Value = Event> {
    let replica = 1_u64..6;
    prop_oneof![
        6 => Just(Event::AdvanceMoves),
        6 => Just(Event::Step),
        2 => (1_u64..400).prop_map(Event::Write),
        3 => Just(Event::Verify),
        2 => Just(Event::Publish),
        1 => Just(Event::Cancel),
        1 => any::<bool>().prop_map(Event::Pause),
        1 => Just(Event::EndGrace),
        4 => replica.clone().prop_map(Event::Install),
        1 => replica.clone().prop_map(Event::Lose),
        2 => replica.clone().prop_map(Event::Down),
        3 => replica.clone().prop_map(Event::Up),
        2 => replica.prop_map(Event::Destroy),
    ]
}

fn run_event(harness: &mut Harness, event: Event) {
    match event {
        Event::AdvanceMoves => harness.advance_moves(),
        Event::Step => harness.step(),
        Event::Write(entries) => harness.write(entries),
        Event::Verify => drop(harness.verify()),
        Event::Publish => drop(harness.publish()),
        Event::Cancel => harness.cancel(),
        Event::Pause(paused) => harness.plan.paused = paused,
        Event::EndGrace => harness.plan.grace_ended = true,
        Event::Install(number) => install(harness, number),
        Event::Lose(number) => {
            if let Some(it) = harness.follower(number) {
                it.needs_snapshot = true;
            }
        }
        Event::Down(number) => set_up(harness, number, false),
        Event::Up(number) => set_up(harness, number, true),
        Event::Destroy(number) => harness.destroy(number),
    }
    harness.check();
}

fn install(harness: &mut Harness, number: u64) {
    let last = harness.observed.last_index;
    if let Some(it) = harness.follower(number).filter(|it| it.active) {
        (it.needs_snapshot, it.matched) = (false, last);
    }
}

fn set_up(harness: &mut Harness, number: u64, up: bool) {
    let Some(it) = harness.follower(number) else { return };
    it.active = up;
    let node = it.member.node;
    if up {
        harness.down.remove(&node);
    } else {
        harness.down.insert(node);
    }
}

proptest! {
    #[test]
    fn every_move_ends_once_faults_heal(
        events in prop::collection::vec(event(), 0..80),
        both in any::<bool>(),
    ) {
        let moves: &[_] = match both {
            true => &[(Some(4), Some(3)), (Some(5), Some(1))],
            false => &[(Some(4), Some(1))],
        };
        let mut harness = Harness::new(&[1, 2, 3], moves);
        for event in events {
            run_event(&mut harness, event);
        }
        harness.plan.paused = false;
        harness.down.clear();
        for _ in 0..60 {
            for number in 1..6 {
                set_up(&mut harness, number, true);
                install(&mut harness, number);
                harness.destroy(number);
            }
            harness.plan.grace_ended = true;
            for event in [Event::AdvanceMoves, Event::Step, Event::Verify, Event::Publish] {
                run_event(&mut harness, event);
            }
        }
        let over = harness.plan.moves.iter().all(crate::moves::Move::is_over);
        prop_assert!(over, "{}", harness.show());
        prop_assert!(!matches!(harness.plan.phase, Phase::Moving));
        prop_assert!(harness.show().ends_with("steady"), "{}", harness.show());
    }
}
