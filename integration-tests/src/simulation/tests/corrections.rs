//! I24: no correction of the cluster's time ends a TTL or an idempotency record early.

use std::ops::Range;

use bytes::Bytes;
use kvcore::partition::{
    Action, Command, Condition, IdempotencyKey, Lifetime, Write, WriteOutcome, WriteResult,
};
use kvcore::{Level, Reply};

use super::test_cluster::{FOREVER, PARTITION, TestCluster, group, serving_leader};
use crate::simulation::clients::{Request, Response};
use crate::simulation::profile::{MILLIS, SECONDS};
use crate::simulation::wall_clocks::ClockFaults;
use crate::simulation::{Profile, Setup};

const HOUR_MS: i64 = 3_600_000;
const PAUSE: u64 = 10 * SECONDS;
const DOWNTIME: u64 = 5 * SECONDS;
/// Long enough to outlast every scenario.
const TTL: u64 = 150 * SECONDS;
const SHORT_TTL: u64 = 25 * SECONDS;
/// How closely nodes keep their times.
const EARLY_MAX: u64 = 300 * MILLIS;
const LATE_MAX: u64 = 1200 * MILLIS;

/// A cluster with the locks that a test has requested.
struct Locks {
    cluster: TestCluster,
    ttl: u64,
    /// When each lock was requested. Its position is its key.
    requested: Vec<u64>,
}

impl Locks {
    fn new(nodes: usize, level: Level, ttl: u64) -> Self {
        let mut cluster =
            TestCluster::with(Setup { initial_nodes: nodes, level, ..Setup::scripted(1) });
        cluster.world.wall_clocks.faults = ClockFaults::Scripted;
        Self { cluster, ttl, requested: Vec::new() }
    }

    /// Sends the write of a lock, whose idempotency record lasts as long as its TTL.
    fn send(&mut self, node: usize, lock: usize) -> u64 {
        let world = &mut self.cluster.world;
        let machine = &world.nodes[node];
        let clock = &machine.process.as_ref().expect("the node is up").clock;
        let idempotency_key = IdempotencyKey {
            text: lock.to_string(),
            position: 0,
            received_ms: clock.unix_ms(machine.clock.local(world.now)),
            window_ms: self.ttl / MILLIS,
            is_packed: false,
            hashes_long_key: true,
            valid_until_ms: None,
        };

        let key = Bytes::from(lock.to_string());
        let lifetime = Lifetime::Millis(self.ttl / MILLIS);
        let action = Action::Put { value: key.clone(), content_type: None, lifetime };
        let idempotency_key = Some(idempotency_key);
        let write = Write { key, action, condition: Condition::Always, idempotency_key };
        world.write(node, PARTITION, Command::Write(write))
    }

    /// Requests a new lock, which the node may reject.
    fn request(&mut self, node: usize) -> u64 {
        self.requested.push(self.cluster.world.now);
        self.send(node, self.requested.len() - 1)
    }

    fn take(&mut self) {
        self.await_leader();
        let request = self.request(self.cluster.leader());
        let reply = self.cluster.await_response(request);
        assert!(matches!(reply, Reply::Written(WriteOutcome::Completed { .. })), "{reply:?}");
    }

    fn await_leader(&mut self) {
        self.cluster.wait_until("a leader", |world| serving_leader(world, group()).is_some());
    }

    /// Checks that retries of all locks are replayed.
    fn check_retries(&mut self, case: &str) {
        self.await_leader();
        for lock in 0..self.requested.len() {
            let request = self.send(self.cluster.leader(), lock);
            let reply = self.cluster.await_response(request);
            let is_replay =
                matches!(reply, Reply::Written(WriteOutcome::Completed { is_replay: true, .. }));
            assert!(is_replay, "{case}: lock {lock}: {reply:?}");
        }
    }

    /// Checks that no lock ends early, and none later than `extension` after its TTL.
    fn check_expiry(&mut self, case: &str, extension: u64) {
        self.cluster.run(self.ttl + extension + LATE_MAX);
        for (lock, requested) in self.requested.iter().enumerate() {
            let writes = self.cluster.world.oracle.writes(lock.to_string().as_bytes());
            let Some(expiry) = writes.first().and_then(|write| write.expiry) else { continue };
            let allowed =
                requested + self.ttl - EARLY_MAX..expiry.set_at + self.ttl + extension + LATE_MAX;
            let is_allowed = expiry.reached_at.is_some_and(|at| allowed.contains(&at));
            assert!(is_allowed, "{case}: lock {lock} must end in {allowed:?}: {expiry:?}");
        }
    }

    /// Returns whether the partition's state raises the alarm `ttls-extended`.
    fn reports_extension(&self) -> bool {
        let base = self.cluster.world.oracle.state(group()).time_base;
        base.and_then(|base| base.skipped_gap_at_ms).is_some_and(|at_ms| at_ms > 0)
    }

    fn all_nodes(&self) -> Range<usize> {
        0..self.cluster.world.nodes.len()
    }

    fn set_clocks(&mut self, error_ms: i64) {
        self.cluster.world.nodes.iter_mut().for_each(|node| node.wall_error_ms = error_ms);
    }

    fn perform(&mut self, step: Step) {
        match step {
            Step::Lock => self.take(),
            Step::Reboot(error_ms) => {
                self.all_nodes().for_each(|node| self.cluster.world.kill(node, DOWNTIME));
                self.set_clocks(error_ms);
                self.cluster.run(DOWNTIME + 4 * SECONDS);
            }
            Step::RollingReboot(error_ms) => {
                for node in self.all_nodes() {
                    self.cluster.world.kill(node, 100 * MILLIS);
                    self.cluster.world.nodes[node].wall_error_ms = error_ms;
                    self.cluster.run(3 * SECONDS);
                }
            }
            Step::Set(error_ms, seconds) => {
                self.set_clocks(error_ms);
                self.cluster.run(seconds * SECONDS);
            }
        }
    }
}

/// A step of a scenario. The first number is the new error of all wall clocks.
#[derive(Clone, Copy, Debug)]
enum Step {
    Lock,
    /// Stops all nodes for [`DOWNTIME`].
    Reboot(i64),
    RollingReboot(i64),
    /// Steps the clocks, and runs for this many seconds.
    Set(i64, u64),
}

/// A pause of machines with their clocks.
#[derive(Clone, Copy, Debug)]
struct Pause {
    nodes: usize,
    /// The paused replicas and a dead one, by their rank. The leader has rank 0.
    paused: &'static [usize],
    dead: Option<usize>,
    lateness: u64,
    /// Whether locks are requested from the moment at which the machines resume.
    is_busy: bool,
}

impl Pause {
    fn all(nodes: usize, paused: &'static [usize], dead: Option<usize>) -> Vec<Self> {
        let pause = |lateness, is_busy| Self { nodes, paused, dead, lateness, is_busy };
        let latenesses = [0, 300 * MILLIS, 2500 * MILLIS];
        latenesses.into_iter().flat_map(|it| [pause(it, false), pause(it, true)]).collect()
    }

    fn run(self) -> Locks {
        let mut locks = Locks::new(self.nodes, Level::NEWEST, SHORT_TTL);
        let replicas = [vec![locks.cluster.leader()], locks.cluster.followers()].concat();
        locks.take();
        if self.dead == Some(0) {
            // Nothing confirms this leader's time after its last write, and a successor is paused.
            locks.cluster.world.kill(replicas[0], FOREVER / 2);
        }
        locks.cluster.run(2 * SECONDS);

        if let Some(rank) = self.dead {
            locks.cluster.world.kill(replicas[rank], FOREVER / 2);
        }
        for rank in self.paused {
            locks.cluster.world.pause_machine(replicas[*rank], PAUSE, self.lateness);
        }
        locks.cluster.run(PAUSE - 3 * SECONDS);
        if self.paused.len() == 1 && self.dead.is_none() {
            locks.take();
        }
        locks.cluster.run(3 * SECONDS - 20 * MILLIS);

        for _ in 0..if self.is_busy { 50 } else { 0 } {
            for node in &replicas {
                if locks.cluster.world.nodes[*node].process.is_some() {
                    locks.request(*node);
                }
            }
            locks.cluster.run(100 * MILLIS);
        }
        locks.cluster.run(6 * SECONDS);
        locks.take();
        locks
    }
}

#[test]
fn a_paused_machine_changes_no_ttl_while_its_partition_has_a_majority() {
    let pauses = [3, 5].map(|nodes| [Pause::all(nodes, &[0], None), Pause::all(nodes, &[1], None)]);
    for pause in pauses.concat().concat() {
        let mut locks = pause.run();
        locks.check_expiry(&format!("{pause:?}"), 0);
        assert!(!locks.reports_extension(), "{pause:?}");
    }
}

#[test]
fn a_pause_without_a_majority_extends_ttls_only_after_a_write_and_reports_that() {
    let mut extensions = 0;
    let pauses = [
        Pause::all(3, &[0], Some(1)),
        Pause::all(3, &[0], Some(2)),
        Pause::all(3, &[1], Some(2)),
        Pause::all(3, &[1], Some(0)),
        Pause::all(3, &[2], Some(0)),
        Pause::all(5, &[0], Some(1)),
        Pause::all(5, &[0, 1], None),
        Pause::all(5, &[1, 2], None),
    ];
    for pause in pauses.concat() {
        let mut locks = pause.run();
        let is_extended = locks.reports_extension();
        assert!(pause.is_busy || !is_extended, "{pause:?}");
        locks.check_expiry(&format!("{pause:?}"), if is_extended { PAUSE } else { 0 });
        extensions += usize::from(is_extended);
    }
    assert!(extensions > 0, "no leader has logged the time that it had before its pause");
}

#[test]
fn a_successor_leaves_out_the_pause_after_which_its_predecessor_has_written() {
    for has_caught_up in [false, true] {
        let mut locks = Locks::new(3, Level::NEWEST, SHORT_TTL);
        let paused = locks.cluster.leader();
        let dead = locks.cluster.followers()[0];
        locks.cluster.world.kill(dead, FOREVER / 2);
        locks.cluster.world.network.drop_node_heartbeats = Some(paused);
        locks.cluster.world.pause_machine(paused, PAUSE, 0);
        locks.cluster.run(PAUSE);
        locks.take();

        // The leader never replicates the entry that would move its partition's base.
        locks.cluster.world.network.drop_appends = Some((paused, FOREVER));
        if has_caught_up {
            locks.cluster.world.network.drop_node_heartbeats = None;
            locks.cluster.run(3 * SECONDS);
        }
        locks.cluster.world.kill(paused, FOREVER / 2);
        locks.cluster.start(dead);

        locks.check_expiry(&format!("has caught up: {has_caught_up}"), 0);
        assert!(locks.reports_extension());
    }
}

#[test]
fn a_leader_that_has_missed_a_pause_does_not_hold_back_its_partitions_time() {
    let mut locks = Locks::new(3, Level::NEWEST, SHORT_TTL);
    let paused = locks.cluster.leader();
    locks.cluster.world.network.drop_node_heartbeats = Some(paused);
    locks.cluster.world.pause_machine(paused, PAUSE, 0);
    locks.cluster.run(PAUSE - SECONDS);
    locks.take();

    locks.cluster.run(2 * SECONDS);
    locks.cluster.make_leader(paused);
    let request = locks.request(paused);
    locks.cluster.run(500 * MILLIS);
    assert_eq!(locks.cluster.response(request), None, "the log shows a later time");

    locks.cluster.world.network.drop_node_heartbeats = None;
    locks.cluster.run(SECONDS);
    locks.check_retries("after the correction");
    locks.check_expiry("after the correction", 0);
}

#[test]
fn a_correction_of_a_detected_error_ends_nothing_early() {
    use Step::{Lock, Reboot, RollingReboot, Set};
    const BEHIND: i64 = -HOUR_MS;
    let scenarios: [&[Step]; 12] = [
        &[Lock, Reboot(BEHIND), Lock, Reboot(0)],
        &[Lock, Reboot(BEHIND), Reboot(BEHIND), Lock, Reboot(BEHIND), Reboot(0)],
        &[Lock, Reboot(2 * BEHIND), Reboot(BEHIND), Lock, Reboot(0)],
        &[Lock, Reboot(-20_000), Lock, Reboot(0)],
        &[Reboot(BEHIND), Lock, Reboot(0)],
        &[Lock, Reboot(BEHIND), Set(0, 5), Lock, Reboot(0)],
        &[Lock, Reboot(BEHIND), Set(0, 70), Lock, Reboot(0)],
        &[Lock, Reboot(BEHIND), RollingReboot(0), Lock, Reboot(0)],
        &[Lock, RollingReboot(BEHIND), Lock, Reboot(0)],
        &[Lock, Set(HOUR_MS, 5), Reboot(HOUR_MS)],
        &[Set(HOUR_MS, 70), Lock, Reboot(0), Lock, Reboot(HOUR_MS)],
        &[Reboot(HOUR_MS), Lock, Set(0, 5), Lock, Reboot(HOUR_MS)],
    ];
    let clusters = [(3, Level::NEWEST), (5, Level::FLOOR)];
    for (steps, (nodes, level)) in scenarios.into_iter().flat_map(|it| clusters.map(|of| (it, of)))
    {
        let case = format!("{nodes} nodes: {steps:?}");
        let mut locks = Locks::new(nodes, level, TTL);
        steps.iter().for_each(|step| locks.perform(*step));
        locks.check_retries(&case);

        // A stop that is not counted also loses the time since the last checkpoint.
        let stops = steps.iter().filter(|step| matches!(step, Reboot(_))).count() as u64;
        locks.check_expiry(&case, stops * (DOWNTIME + 12 * SECONDS));
    }
}

#[test]
fn downtime_counts_again_after_a_correction() {
    let mut locks = Locks::new(3, Level::NEWEST, SHORT_TTL);
    for step in [Step::Reboot(-HOUR_MS), Step::Lock, Step::Reboot(0)] {
        locks.perform(step);
    }
    assert!(locks.reports_extension());

    locks.cluster.run(SHORT_TTL);
    locks.take();
    locks.perform(Step::Reboot(0));
    assert!(!locks.reports_extension());

    let requested = locks.requested[1];
    locks.cluster.run(requested + SHORT_TTL + LATE_MAX - locks.cluster.world.now);
    let expiry = locks.cluster.world.oracle.writes(b"1")[0].expiry.unwrap();
    assert!(
        expiry.reached_at.is_some_and(|at| at + EARLY_MAX > requested + SHORT_TTL),
        "{expiry:?}"
    );
}

/// Stops a busy cluster twice, and lets its clocks be an hour behind in between. Returns it with the time of
/// the second stop. It is at the last level whose writes have no stamps.
fn clients_with_corrected_clocks(clients: usize, downtime: u64) -> (TestCluster, u64) {
    let profile = Profile { clients, think_time: 20 * MILLIS..60 * MILLIS, ..Profile::calm() };
    let setup = Setup { profile, keys: 12, level: Level::FLOOR, ..Setup::scripted(1) };
    let mut cluster = TestCluster::with(setup);
    cluster.world.wall_clocks.faults = ClockFaults::Scripted;

    let mut stopped_at = 0;
    for error_ms in [-HOUR_MS, 0] {
        // The writes that are logged meanwhile are committed after the restart.
        (0..3).for_each(|node| cluster.world.stall(node, 100 * MILLIS));
        cluster.run(100 * MILLIS - 1);

        stopped_at = cluster.world.now;
        for node in 0..3 {
            cluster.world.kill(node, downtime);
            cluster.world.nodes[node].wall_error_ms = error_ms;
        }
        cluster.run(downtime + 3 * SECONDS);
    }
    (cluster, stopped_at)
}

#[test]
fn the_clients_ttls_outlast_a_correction() {
    // No client retries for this long.
    let (cluster, _) = clients_with_corrected_clocks(12, 2 * SECONDS);
    cluster.heal_and_check();
}

/// The oracle detects a write that takes effect twice.
#[test]
fn the_clients_retries_apply_once_across_a_correction() {
    let (cluster, stopped_at) = clients_with_corrected_clocks(60, MILLIS);
    let is_retried = |request: &Request| {
        let is_applied = matches!(
            request.response,
            Some(Response::Written(WriteResult::Put(_)) | Response::Appended(_))
        );
        is_applied && request.invoked < stopped_at && request.returned > stopped_at + 100 * MILLIS
    };
    assert!(cluster.world.requests.iter().any(|it| it.has_idempotency_key && is_retried(it)));
}
