//! Reads that a majority confirms outside the core.

use bytes::Bytes;
use kvcore::{Faults, Level};

use super::TestResult;
use super::script::{Script, put, values};
use crate::simulation::profile::{MILLIS, SECONDS};
use crate::simulation::tests::test_cluster::FOREVER;
use crate::simulation::transactions::Operation;
use crate::simulation::{Setup, Violation};

impl Script {
    /// Returns the node that led the highest partition at the start.
    fn first_leader(&self) -> usize {
        (self.coordinator + 2) % 3
    }

    fn get_on(&mut self, node: usize, key: &Bytes) -> Result<String, Violation> {
        let request = self.send_to(node, Operation::Get(key.clone()));
        Ok(values(&self.outcome(request)?).remove(0))
    }

    fn awake_on(&self, node: usize) -> usize {
        self.cluster.world.nodes[node].process.as_ref().expect("it runs").core.awake()
    }
}

#[test]
fn a_read_on_the_leader_takes_a_round_that_wakes_no_partition() -> TestResult {
    let (mut script, [.., key]) = Script::start(Faults::NONE);
    script.write(put(&key, "1"))?;
    script.world().run_for(5 * SECONDS)?;
    let awake = [0, 1, 2].map(|node| script.awake_on(node));
    assert!(awake.iter().all(|groups| *groups <= 1), "only group 0 is awake: {awake:?}");

    for reads in 1..=5 {
        assert_eq!(script.get_on(script.first_leader(), &key)?, "1");
        assert!(script.world().counters.confirmation_requests >= reads);
        assert_eq!([0, 1, 2].map(|node| script.awake_on(node)), awake);
    }
    assert_eq!(script.world().counters.lease_reads, 0);
    script.finish()
}

#[test]
fn a_read_that_a_voter_forwards_needs_no_round() -> TestResult {
    let (mut script, [.., key]) = Script::start(Faults::NONE);
    script.write(put(&key, "1"))?;

    for _ in 0..10 {
        assert_eq!(script.get(&key)?, "1");
    }
    assert_eq!(script.world().counters.confirmation_requests, 0);
    script.finish()
}

#[test]
fn a_silent_follower_delays_no_read_for_long() -> TestResult {
    for step in [1, 2] {
        let (mut script, [.., key]) = Script::start(Faults::NONE);
        script.write(put(&key, "1"))?;
        let leader = script.first_leader();
        script.world().network.cut((leader + step) % 3, leader, FOREVER);

        for _ in 0..20 {
            let began = script.world().now;
            assert_eq!(script.get_on(leader, &key)?, "1");
            assert!(script.world().now < began + 20 * MILLIS);
        }
        script.finish()?;
    }
    Ok(())
}

#[test]
fn the_last_releases_level_confirms_each_read_in_the_core() -> TestResult {
    let level = Level::FLOOR;
    let (mut script, [.., key]) = Script::with(Setup { level, ..Setup::scripted(1) });
    script.write(put(&key, "1"))?;

    for node in [0, 1, 2, 0, 1, 2] {
        assert_eq!(script.get_on(node, &key)?, "1");
    }
    let counters = &script.world().counters;
    assert_eq!((counters.confirmation_requests, counters.lease_reads), (0, 0));
    script.finish()
}
