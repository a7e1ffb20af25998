//! When scrubs start.

use std::time::Duration;

use super::harness::Trio;
use super::{group, request_scrub, with_leader, write};
use crate::event::Event;
use crate::ids::GroupId;

const NOON: u64 = 1_800_000_000_000;
const DAY: u64 = 24 * 3_600_000;

/// Lets the clocks run from `from_ms` until the cluster has accepted their step.
fn set_clocks(trio: &mut Trio, from_ms: u64) {
    for second in 0..180 {
        let unix_ms = from_ms + second * 1000;
        (0..3).for_each(|number| trio.inject(number, Event::WallClock { unix_ms }));
        trio.run_for(Duration::from_secs(1));

        if (0..3).all(|number| (from_ms..from_ms + DAY).contains(&trio.cluster_ms(number))) {
            return;
        }
    }
    panic!("the cluster has not accepted the step");
}

/// Returns the time of a group's last comparison, as its leader reports it.
fn compared_ms(trio: &Trio, group: GroupId) -> Option<u64> {
    Some(trio.summary(trio.leader(group)?, group)?.compared.at_ms)
}

#[test]
fn a_requested_scrub_compares_several_partitions_per_tick() {
    let (mut trio, _) = with_leader(6);
    let groups: Vec<GroupId> = trio.view(0).groups().skip(1).collect();
    trio.run_for(Duration::from_secs(5));
    request_scrub(&mut trio);

    // Each node leads about 21 partitions. Messages take a millisecond.
    let until = trio.now + 10 * trio.settings.tick;
    while trio.now < until {
        trio.step_by(Duration::from_millis(1));
    }

    let requested_ms = trio.view(0).scrub_requested_ms;
    assert!(requested_ms > 0);
    let is_compared =
        |group: &&GroupId| compared_ms(&trio, **group).is_some_and(|at| at >= requested_ms);
    assert_eq!(groups.iter().filter(is_compared).count(), groups.len());
}

#[test]
fn scrubs_continue_after_the_clocks_were_set_back() {
    for (has_request, has_write) in [(false, false), (false, true), (true, false), (true, true)] {
        let (mut trio, leader) = with_leader(0);
        // Followers have only the log's record of a comparison.
        let recorded_ms =
            |trio: &Trio| trio.summary((leader + 1) % 3, group()).unwrap().compared.at_ms;

        set_clocks(&mut trio, NOON + 365 * DAY);
        if has_request {
            request_scrub(&mut trio);
        }
        trio.run_until("a scrub", |trio| (recorded_ms(trio) >= NOON + 365 * DAY).then_some(()));
        trio.run_for(Duration::from_secs(3));

        set_clocks(&mut trio, NOON);
        if has_write {
            write(&mut trio, leader, "key", "value");
        }
        set_clocks(&mut trio, NOON + 8 * DAY);

        let week_later = NOON + 8 * DAY..NOON + 9 * DAY;
        trio.run_until("the weekly scrub", |trio| {
            week_later.contains(&recorded_ms(trio)).then_some(())
        });
        assert_eq!(trio.leader(group()), Some(leader));
    }
}
