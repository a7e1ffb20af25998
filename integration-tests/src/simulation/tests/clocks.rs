//! TTLs beside one wrong wall clock, at the moments when a leader knows least about the time.

use kvcore::partition::{Action, Command, Condition, Lifetime, Write, WriteOutcome};
use kvcore::{Level, Reply};

use super::test_cluster::{FOREVER, PARTITION, TestCluster, group, serving_leader};
use crate::simulation::node::EPOCH_MS;
use crate::simulation::old_disks::old_levels;
use crate::simulation::profile::{MILLIS, SECONDS};
use crate::simulation::{Setup, World};

const HOUR_MS: i64 = 3_600_000;
const TOLERANCE_MS: u64 = 1200;
const LEVELS: [Level; 2] = [Level::FLOOR, Level::NEWEST];

impl TestCluster {
    fn at_level(level: Level) -> Self {
        Self::with(Setup { level, ..Setup::scripted(1) })
    }

    fn restart_with_clock(&mut self, node: usize, error_ms: i64) {
        self.world.kill(node, 0);
        self.world.nodes[node].wall_error_ms = error_ms;
        self.start(node);
    }

    pub(super) fn make_leader(&mut self, node: usize) {
        self.wait_until("a leader", |world| serving_leader(world, group()).is_some());
        for _ in 0..100 {
            match self.world.leader(group()) {
                Some(leader) if leader == node => return,
                Some(leader) => drop(self.transfer(leader, node)),
                None => {}
            }
            self.run(20 * MILLIS);
        }
        panic!("n{node} does not take over");
    }

    /// Stores a value as soon as a leader accepts it. Checks the wall time of that write.
    fn put_with_ttl(&mut self, ttl_ms: u64) {
        let lifetime = Lifetime::Millis(ttl_ms);
        let command = Command::Write(Write {
            key: "lock".into(),
            action: Action::Put { value: "v".into(), content_type: None, lifetime },
            condition: Condition::Always,
            idempotency_key: None,
        });

        let is_stored = (0..1000).any(|_| {
            self.wait_until("a leader", |world| world.leader(group()).is_some());
            let request = self.world.write(self.leader(), PARTITION, command.clone());
            let reply = self.await_response(request);
            self.run(10 * MILLIS);
            matches!(reply, Reply::Written(WriteOutcome::Completed { .. }))
        });
        assert!(is_stored);

        let true_ms = EPOCH_MS + self.world.now / MILLIS;
        let error_ms = self.world.oracle.state(group()).wall_ms().abs_diff(true_ms);
        assert!(error_ms <= TOLERANCE_MS, "the partition's wall time is off by {error_ms} ms");
    }

    /// Checks that the value expires `ttl_ms` after the simulated time `since`.
    fn expect_expiry(&mut self, since: u64, ttl_ms: u64) {
        self.wait_within(2 * ttl_ms * MILLIS, "the expiry", |world| {
            world.oracle.writes(b"lock").last().unwrap().expiry.unwrap().reached_at.is_some()
        });

        let lasted_ms = (self.world.now - since) / MILLIS;
        assert!(lasted_ms.abs_diff(ttl_ms) <= TOLERANCE_MS, "{ttl_ms} ms lasted {lasted_ms} ms");
    }
}

#[test]
fn a_first_ttl_ignores_a_clock_from_before_the_current_epoch() {
    for level in LEVELS {
        let mut cluster = TestCluster::at_level(level);
        let leader = cluster.leader();
        let [dead, behind] = cluster.followers()[..] else { panic!("there are three nodes") };

        // The two nodes know only each other's clock, and nothing of the earlier processes' time.
        cluster.world.kill(dead, FOREVER / 2);
        cluster.world.kill(leader, 0);
        cluster.restart_with_clock(behind, -HOUR_MS);
        cluster.start(leader);

        cluster.put_with_ttl(5000);
    }
}

#[test]
fn the_first_ttl_on_disks_without_times_ignores_a_wrong_clock() {
    let level = old_levels().next().expect("there are old levels");
    for wrong in 0..3 {
        for error_ms in [HOUR_MS, -HOUR_MS] {
            let mut world = World::new(Setup { level, ..Setup::scripted(1) });
            world.nodes[wrong].wall_error_ms = error_ms;
            let mut cluster = TestCluster { world };

            cluster.put_with_ttl(5000);
            cluster.expect_expiry(cluster.world.now, 5000);
        }
    }
}

#[test]
fn a_pending_clock_step_does_not_change_a_ttl() {
    for level in LEVELS {
        let mut cluster = TestCluster::at_level(level);
        let ahead = cluster.leader();
        let dead = cluster.followers()[0];

        cluster.restart_with_clock(ahead, HOUR_MS);
        cluster.run(5 * SECONDS);
        cluster.make_leader(ahead);
        cluster.world.kill(dead, FOREVER / 2);

        // The node accepts its step after a minute.
        cluster.put_with_ttl(80_000);
        cluster.expect_expiry(cluster.world.now, 80_000);
    }
}
