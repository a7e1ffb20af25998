//! Writes that reach their leader after their clients have given up.

use kvcore::partition::{
    Action, Command, Condition, IdempotencyKey, Lifetime, Write, WriteOutcome,
};
use kvcore::stamp::{Stamp, StampRejection};
use kvcore::{Event, Rejection, Reply, Time};

use super::test_cluster::{PARTITION, TestCluster, group, serving_leader};
use crate::simulation::profile::SECONDS;
use crate::simulation::{Profile, Setup};

const WINDOW_MS: u64 = 30_000;
const HOUR_MS: i64 = 3_600_000;

impl TestCluster {
    fn new_stamp(&self) -> Stamp {
        self.world.stamp(0, self.world.now, WINDOW_MS).expect("the nodes share a timeline")
    }

    fn increment(&mut self, idempotency_key: &str, stamp: Stamp) -> Reply {
        let idempotency_key = Some(IdempotencyKey {
            text: idempotency_key.to_owned(),
            position: 0,
            received_ms: 0,
            window_ms: WINDOW_MS,
            is_packed: false,
            hashes_long_key: true,
            valid_until_ms: None,
        });
        let action = Action::Increment { by: 1, lifetime: Lifetime::Unlimited };
        let write =
            Write { key: "counter".into(), action, condition: Condition::Always, idempotency_key };

        let request = self.submit(self.leader(), |reply| Event::Write {
            partition: PARTITION,
            command: Command::Write(write),
            reply,
            wait_until: Time::NEVER,
            stamp: Some(stamp),
        });
        self.await_response(request)
    }

    fn restart_all(&mut self, wall_error_ms: i64) {
        (0..3).for_each(|node| self.world.kill(node, 0));
        for node in 0..3 {
            self.world.nodes[node].wall_error_ms = wall_error_ms;
            self.start(node);
        }
        self.wait_until("a leader", |world| serving_leader(world, group()).is_some());
        self.run(3 * SECONDS);
    }
}

fn is_replay(reply: &Reply) -> Option<bool> {
    let Reply::Written(WriteOutcome::Completed { is_replay, .. }) = reply else { return None };
    Some(*is_replay)
}

#[test]
fn writes_that_the_network_holds_back_have_no_effect() {
    let setup = Setup::scripted(1);
    let profile = Profile { clients: 6, ..setup.profile.clone() };
    let mut cluster = TestCluster::with(Setup { profile, ..setup });

    cluster.world.delay_requests(cluster.leader(), 3 * SECONDS, 14 * SECONDS);
    cluster.run(18 * SECONDS);

    assert!(cluster.world.counters.late_writes > 10, "{}", cluster.world.counters);
    cluster.heal_and_check();
}

#[test]
fn a_retry_is_replayed_within_its_window_and_rejected_after_it() {
    let mut cluster = TestCluster::of(3, 0);
    let stamp = cluster.new_stamp();
    assert_eq!(is_replay(&cluster.increment("a", stamp)), Some(false));

    cluster.run(29 * SECONDS);
    assert_eq!(is_replay(&cluster.increment("a", stamp)), Some(true));

    cluster.run(2 * SECONDS);
    let rejected = Reply::Rejected(Rejection::Stamp(StampRejection::Final));
    assert_eq!(cluster.increment("a", stamp), rejected);
}

#[test]
fn after_a_restart_of_all_nodes_a_stamp_is_renewable_unless_the_clocks_have_jumped() {
    for (wall_error_ms, rejection) in
        [(0, StampRejection::Renewable), (HOUR_MS, StampRejection::Final)]
    {
        let mut cluster = TestCluster::of(3, 0);
        let stamp = cluster.new_stamp();
        assert_eq!(is_replay(&cluster.increment("applied", stamp)), Some(false));
        cluster.run(SECONDS);

        cluster.restart_all(wall_error_ms);

        let rejected = Reply::Rejected(Rejection::Stamp(rejection));
        assert_eq!(cluster.increment("lost", stamp), rejected);
        let retry = cluster.increment("applied", stamp);
        assert!(is_replay(&retry) == Some(true) || (wall_error_ms != 0 && retry == rejected));
        assert_eq!(is_replay(&cluster.increment("lost", cluster.new_stamp())), Some(false));
    }
}
