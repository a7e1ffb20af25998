//! A cluster that starts below the floor.

use super::harness::Trio;
use crate::cluster::{ClusterCommand, ClusterOutcome};
use crate::event::{Event, Reply};
use crate::ids::GroupId;
use crate::level::Level;

#[test]
fn group_0_raises_the_level_before_any_other_command_although_a_member_is_dead() {
    let mut trio = Trio::bootstrap_at(Level::INITIAL, 0);
    trio.step();
    trio.stop(2);

    // The command arrives in every turn, and so also in those before the level is raised.
    let mut requests = Vec::new();
    while (0..2).any(|number| trio.view(number).level < Level::FLOOR) {
        assert!(requests.len() < 10_000, "the level is not raised");
        for number in 0..2 {
            let command = ClusterCommand::Scrub { at_ms: 1 };
            requests.push(trio.send(number, |reply| Event::Cluster { command, reply }));
        }
        trio.step();

        for view in [trio.view(0), trio.view(1)] {
            assert!(view.level == Level::FLOOR || view.scrub_requested_ms == 0);
        }
    }

    let leader = trio.run_until("a leader of group 0", |trio| trio.leader(GroupId::CLUSTER));
    let command = ClusterCommand::Scrub { at_ms: 1 };
    let reply = trio.request(leader, |reply| Event::Cluster { command, reply });
    assert_eq!(reply, Reply::Cluster(ClusterOutcome::Done));

    trio.start(2);
    trio.run_until("the returned member's level", |trio| {
        (trio.view(2).level == Level::FLOOR).then_some(())
    });
}
