use super::*;

const TICK: Duration = Duration::from_millis(100);

fn pressure(per_mille: u16) -> Pressure {
    Pressure { per_mille, limit: Limit::Level0 }
}

fn voter(per_mille: u16, pace: Pace) -> Voter {
    Voter { load: Load { pressure: pressure(per_mille), pace }, is_following: true }
}

/// Returns the pressure at which the first voter, as the leader, admits writes.
fn of_group(voters: [Voter; 3]) -> u16 {
    pressure_of_group(voters[0].load, &voters).per_mille
}

/// Keeps the store at a pressure for `seconds`, and returns the resulting pace.
fn hold_pressure(flow: &mut Flow, now: &mut Time, per_mille: u16, seconds: u32) -> Pace {
    flow.store = pressure(per_mille);
    for _ in 0..10 * seconds {
        *now = *now + TICK;
        flow.measure(Pressure::default(), *now);
    }
    flow.local().pace
}

#[test]
fn writes_are_throttled_only_when_no_majority_keeps_up() {
    let (healthy, behind) = (voter(0, Pace::KeepsUp), voter(1300, Pace::Behind));
    let strained = |per_mille| voter(per_mille, Pace::Strained);
    assert_eq!(of_group([healthy, healthy, behind]), 0);
    assert_eq!(of_group([healthy, healthy, strained(900)]), 0);
    assert_eq!(of_group([strained(0), strained(700), strained(900)]), 900);
    assert_eq!(of_group([healthy, strained(700), behind]), 700);
    assert_eq!(of_group([healthy, behind, behind]), 1300);
    // A follower that is down does not count toward a majority.
    assert_eq!(of_group([healthy, Voter { is_following: false, ..healthy }, strained(900)]), 900);
    // A leader gets time to transfer its leadership, but only up to a limit.
    assert!(of_group([behind, healthy, healthy]) < REJECT);
    assert!(of_group([voter(1900, Pace::Behind), healthy, healthy]) >= REJECT);
}

#[test]
fn the_admitted_rate_falls_with_the_pressure_and_no_write_waits_long() {
    let admitted_mib = |per_mille| {
        let (flow, mut admitted) = (Flow::default(), 0);
        for millisecond in 0..10_000 {
            let now = Time::from_nanos(millisecond * 1_000_000);
            match flow.admit(pressure(per_mille), 1 << 17, now) {
                Ok(at) if at.since(now) <= DELAY_MAX => admitted += 1,
                rejected => assert_eq!(rejected, Err(Limit::Level0)),
            }
        }
        admitted / 8 / 10
    };
    assert_eq!([599, 600, 800, 900, 1000].map(admitted_mib), [125, 67, 16, 4, 0]);
}

#[test]
fn a_node_stays_strained_for_longer_the_longer_it_was_under_pressure() {
    let (mut flow, mut now) = (Flow::default(), Time::ZERO);
    assert_eq!(hold_pressure(&mut flow, &mut now, 599, 60), Pace::KeepsUp);
    assert_eq!(hold_pressure(&mut flow, &mut now, 700, 1), Pace::Strained);
    assert_eq!(hold_pressure(&mut flow, &mut now, 0, 5), Pace::KeepsUp);
    hold_pressure(&mut flow, &mut now, 700, 600);
    assert_eq!(hold_pressure(&mut flow, &mut now, 0, 170), Pace::Strained);
    assert_eq!(hold_pressure(&mut flow, &mut now, 0, 11), Pace::KeepsUp);
}

#[test]
fn a_spike_transfers_no_leadership_but_a_stall_does_immediately() {
    let (mut flow, mut now) = (Flow::default(), Time::ZERO);
    assert_eq!(hold_pressure(&mut flow, &mut now, STOP, 1), Pace::Behind);
    assert!(flow.local().rejects_entries() && !flow.should_hand_over(now));
    assert_eq!(hold_pressure(&mut flow, &mut now, 0, 5), Pace::Behind);
    assert!(!flow.local().rejects_entries() && !flow.should_hand_over(now));
    assert_eq!(hold_pressure(&mut flow, &mut now, 0, 6), Pace::KeepsUp);
    hold_pressure(&mut flow, &mut now, STOP, 3);
    assert!(flow.should_hand_over(now));
    let mut stalled = Flow { store: Pressure::STALLED, ..Flow::default() };
    stalled.measure(Pressure::default(), now);
    assert!(stalled.should_hand_over(now));
}
