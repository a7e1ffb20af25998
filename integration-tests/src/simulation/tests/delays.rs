//! Stopped clocks and delayed requests have the effects that other tests rely on.

use super::test_cluster::{TestCluster, group};
use crate::simulation::profile::{MILLIS, SECONDS};
use crate::simulation::{Profile, Setup};

#[test]
fn a_paused_machine_misses_the_pause_and_learns_of_its_successor_late() {
    let mut cluster = TestCluster::of(3, 0);
    let paused = cluster.leader();
    let clocks = |cluster: &TestCluster| {
        let (node, now) = (&cluster.world.nodes[paused], cluster.world.now);
        (node.clock.local(now), node.wall_ms(now))
    };
    let term = |cluster: &TestCluster| cluster.world.summary(paused, group()).unwrap().term;
    let clocks_before = clocks(&cluster);
    let term_before = term(&cluster);

    cluster.world.pause_machine(paused, 10 * SECONDS, 500 * MILLIS);
    cluster.run(10 * SECONDS);
    assert!(cluster.world.nodes[paused].is_running());
    assert_eq!(clocks(&cluster), clocks_before);
    assert_ne!(cluster.leader(), paused);

    cluster.run(490 * MILLIS);
    assert_eq!(term(&cluster), term_before);
    cluster.run(20 * MILLIS);
    assert!(term(&cluster) > term_before);
    cluster.heal_and_check();
}

#[test]
fn delayed_writes_take_effect_once_after_their_delay() {
    let profile = Profile { clients: 6, ..Profile::calm() };
    let mut cluster = TestCluster::with(Setup { profile, ..Setup::scripted(1) });
    let leader = cluster.leader();

    cluster.world.delay_requests(leader, 500 * MILLIS, SECONDS);
    cluster.run(500 * MILLIS);
    assert!(cluster.world.counters.requests_delayed > 0);

    cluster.world.is_healing = true;
    cluster.run(400 * MILLIS);
    let last_before = cluster.world.oracle.state(group()).version;
    cluster.run(700 * MILLIS);
    assert!(cluster.world.oracle.state(group()).version > last_before);
    cluster.heal_and_check();
}
