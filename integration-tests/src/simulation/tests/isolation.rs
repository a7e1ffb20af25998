//! The core's failure isolation matrix: while one component is sick, every feature must keep
//! working on the healthy partitions, within a bound of simulated time.
//!
//! The process tests of the same name cover what only the server has: routing, scans, Redis and
//! clients that stop reading.

use std::time::Duration;

use bytes::Bytes;
use kvcore::flow::Pressure;
use kvcore::partition::{
    Action, Change, Command, Condition, EventAvailability, KeyEvent, Lifetime, Record, RecordMap,
    StoredResult, Write, WriteOutcome,
};
use kvcore::{Event, GroupId, Level, Reply, Settings, Version};
use placement::PartitionId;

use super::test_cluster::{FOREVER, TestCluster, serving_leader};
use crate::measure::key_in;
use crate::simulation::profile::{MILLIS, SECONDS};
use crate::simulation::world::Requester;
use crate::simulation::{Setup, World};

const NODES: usize = 5;
const PARTITION_BITS: u8 = 3;
const PARTITIONS: u32 = 1 << PARTITION_BITS;

/// Longer than any test. [`TestCluster::heal_and_check`] heals the fault.
const SICK_FOR: u64 = FOREVER / 2;
/// The bound on a response. It is below the election timeout, so no request may wait for a sick
/// node.
const RESPONSE_BOUND: u64 = 300 * MILLIS;
/// The time within which an event must reach every healthy replica, including the removal of an
/// expired key.
const EVENT_BOUND: u64 = 2 * SECONDS;
/// A replica serves no watch if its leader has been silent for longer than this.
const SILENCE_MAX: Duration = Duration::from_secs(3);

const LARGE_BYTES: usize = 1 << 20;
/// Large writes in flight at a leader that loses its majority.
const LARGE_WRITES: usize = 12;

type Feature = fn(&mut Matrix, PartitionId) -> Result<(), String>;

const FEATURES: [(&str, Feature); 7] = [
    ("small write", Matrix::small_write),
    ("large write", Matrix::large_write),
    ("read", Matrix::read),
    ("batch", Matrix::batch),
    ("earlier watch", Matrix::earlier_watch),
    ("new watch", Matrix::new_watch),
    ("expiry", Matrix::expiry),
];

#[test]
fn a_dead_node_harms_nothing_else() {
    check_sick_node("a dead node", |cluster, node| cluster.world.kill(node, SICK_FOR));
}

#[test]
fn a_paused_node_harms_nothing_else() {
    check_sick_node("a paused node", |cluster, node| cluster.world.pause(node, SICK_FOR, false));
}

#[test]
fn a_node_that_is_cut_off_harms_nothing_else() {
    check_sick_node("a node that is cut off", TestCluster::isolate);
}

#[test]
fn a_node_whose_syncs_hang_harms_nothing_else() {
    // A sync that has started completes only when the stall ends, even after the faults are healed.
    check_sick_node("a node whose syncs hang", |cluster, node| {
        cluster.world.stall(node, 35 * SECONDS)
    });
}

#[test]
fn a_node_whose_store_stalls_writes_harms_nothing_else() {
    check_sick_node("a node whose store stalls writes", |cluster, node| {
        cluster.world.deliver(node, Event::StorePressure(Pressure::STALLED));
    });
}

#[test]
fn a_partition_without_a_majority_harms_nothing_else() {
    let mut matrix = Matrix::new();
    // The more healthy partitions the surviving leader has, the more its budgets matter.
    let healthy_at_leader = |lost: &PartitionId| {
        let healthy = matrix.healthy_without(&matrix.followers(*lost));
        healthy.iter().filter(|it| matrix.leader(**it) == matrix.leader(*lost)).count()
    };
    let lost = partitions().max_by_key(healthy_at_leader).unwrap();
    let leader = matrix.leader(lost).unwrap();
    matrix.sick = matrix.followers(lost);
    for node in matrix.sick.clone() {
        matrix.cluster.world.kill(node, SICK_FOR);
    }
    for _ in 0..LARGE_WRITES {
        matrix.send_large_write(leader, lost);
    }
    matrix.check("a partition without a majority", |matrix| matrix.send_large_write(leader, lost));
}

/// Makes the busiest leader sick, with a large write in flight in each of its partitions.
fn check_sick_node(sickness: &str, make_sick: impl FnOnce(&mut TestCluster, usize)) {
    let mut matrix = Matrix::new();
    let node = (0..NODES).max_by_key(|node| matrix.led_by(*node).len()).unwrap();
    for partition in matrix.led_by(node) {
        matrix.send_large_write(node, partition);
    }
    make_sick(&mut matrix.cluster, node);
    matrix.sick = vec![node];
    matrix.check(sickness, |_| {});
}

struct Matrix {
    cluster: TestCluster,
    sick: Vec<usize>,
    /// For each partition, the version at which a watch was opened before the fault.
    watched_since: Vec<Version>,
}

impl Matrix {
    /// Creates a healthy cluster with the default limits, and a key and a watch in each partition.
    fn new() -> Self {
        let cluster = TestCluster::with(Setup {
            initial_nodes: NODES,
            zones: NODES,
            partition_bits: PARTITION_BITS,
            settings: Settings::default(),
            level: Level::NEWEST,
            ..Setup::scripted(1)
        });
        let mut matrix = Self { cluster, sick: Vec::new(), watched_since: Vec::new() };
        for partition in partitions() {
            matrix.put(partition, key(partition, "seeded"), Bytes::from_static(b"v")).unwrap();
            let since = matrix.open_watch(partition).unwrap();
            matrix.watched_since.push(since);
        }
        matrix
    }

    /// Runs all features soon after the leaders have moved, and again once the sick nodes are
    /// marked down. Calls `background` before testing each healthy partition.
    fn check(mut self, sickness: &str, background: impl Fn(&mut Self)) {
        let healthy = self.healthy_without(&self.sick);
        assert!(!healthy.is_empty(), "no partition is healthy");
        let sick = &self.sick;
        self.cluster.wait_within(10 * SECONDS, "healthy leaders", |world| {
            let leader = |it: &PartitionId| serving_leader(world, GroupId::of_partition(*it));
            healthy.iter().all(|it| leader(it).is_some_and(|node| !sick.contains(&node)))
        });
        let mut failures = Vec::new();
        for pause in [SECONDS, 5 * SECONDS] {
            self.cluster.run(pause);
            for &partition in &healthy {
                background(&mut self);
                for (name, feature) in FEATURES {
                    if let Err(details) = feature(&mut self, partition) {
                        let at = self.cluster.world.now / MILLIS;
                        failures.push(format!(
                            "{sickness}: {name} in partition {partition} at {at} ms: {details}"
                        ));
                    }
                }
            }
        }
        assert!(
            failures.is_empty(),
            "{}\n{}",
            failures.join("\n"),
            self.cluster.world.dump_state()
        );
        self.cluster.heal_and_check();
    }

    fn small_write(&mut self, partition: PartitionId) -> Result<(), String> {
        self.put(partition, key(partition, "small"), Bytes::from_static(b"v"))
    }

    fn large_write(&mut self, partition: PartitionId) -> Result<(), String> {
        self.put(partition, key(partition, "large"), large_value())
    }

    fn read(&mut self, partition: PartitionId) -> Result<(), String> {
        let (node, reply) = self.request(partition, |reply| Event::Read { partition, reply })?;
        if reply != Reply::Readable {
            return Err(format!("n{node} returned {reply:?}"));
        }
        let rows = rows(&self.cluster.world, node, partition);
        let row = rows.records.get(&key(partition, "seeded")).cloned();
        match row.map(|row| Record::decode(row).unwrap().value) {
            Some(value) if value == "v" => Ok(()),
            other => Err(format!("n{node} has {other:?}")),
        }
    }

    fn batch(&mut self, partition: PartitionId) -> Result<(), String> {
        let increment = Action::Increment { by: 1, lifetime: Lifetime::Unlimited };
        let counters = ["counter/1", "counter/2"];
        let writes = counters.map(|name| unconditional(key(partition, name), increment.clone()));
        match self.write(partition, Command::Batch(writes.to_vec()))? {
            WriteOutcome::Completed { stored_result: StoredResult::Batch(_), .. } => Ok(()),
            other => Err(format!("the outcome is {other:?}")),
        }
    }

    fn earlier_watch(&mut self, partition: PartitionId) -> Result<(), String> {
        let key = self.new_key(partition);
        self.put(partition, key.clone(), Bytes::from_static(b"v"))?;
        self.await_event(partition, self.watched_since[partition.as_usize()], Change::Put, &key)
    }

    fn new_watch(&mut self, partition: PartitionId) -> Result<(), String> {
        let since = self.open_watch(partition)?;
        let key = self.new_key(partition);
        self.put(partition, key.clone(), Bytes::from_static(b"v"))?;
        self.await_event(partition, since, Change::Put, &key)
    }

    fn expiry(&mut self, partition: PartitionId) -> Result<(), String> {
        let (key, value) = (self.new_key(partition), Bytes::from_static(b"v"));
        let put = Action::Put { value, content_type: None, lifetime: Lifetime::Millis(50) };
        self.write(partition, Command::Write(unconditional(key.clone(), put)))?;
        self.await_event(partition, self.watched_since[partition.as_usize()], Change::Expired, &key)
    }

    /// Makes the partition retain its events, and returns the version from which they are retained.
    fn open_watch(&mut self, partition: PartitionId) -> Result<Version, String> {
        match self.write(
            partition,
            Command::KeepEvents { millis: 600_000, with_touches: true, bytes_max: 0 },
        )? {
            WriteOutcome::EventsKept { after: _, version } => Ok(version),
            other => Err(format!("the outcome is {other:?}")),
        }
    }

    /// Waits until every healthy replica can send an event to a watcher that began at `since`.
    fn await_event(
        &mut self,
        partition: PartitionId,
        since: Version,
        change: Change,
        key: &Bytes,
    ) -> Result<(), String> {
        let deadline = self.cluster.world.now + EVENT_BOUND;
        for node in self.owners(partition).into_iter().filter(|node| !self.sick.contains(node)) {
            let is_wanted = |event: &KeyEvent| event.change == change && event.key == *key;
            while !events(&self.cluster.world, node, partition, since).iter().any(is_wanted) {
                if self.cluster.world.now >= deadline {
                    return Err(format!("n{node} serves no {change:?} event for {key:?}"));
                }
                self.cluster.run(10 * MILLIS);
            }
        }
        Ok(())
    }

    fn put(&mut self, partition: PartitionId, key: Bytes, value: Bytes) -> Result<(), String> {
        match self.write(partition, put_command(key, value))? {
            WriteOutcome::Put(_) => Ok(()),
            other => Err(format!("the outcome is {other:?}")),
        }
    }

    fn write(&mut self, partition: PartitionId, command: Command) -> Result<WriteOutcome, String> {
        match self.request(partition, |reply| Event::write(partition, command, reply))? {
            (_, Reply::Written(outcome)) => Ok(outcome),
            (node, reply) => Err(format!("n{node} returned {reply:?}")),
        }
    }

    /// Sends a request to the leader, once. Returns the leader and its response.
    fn request(
        &mut self,
        partition: PartitionId,
        event: impl FnOnce(u64) -> Event<u64>,
    ) -> Result<(usize, Reply), String> {
        let node = self.leader(partition).ok_or("there is no leader")?;
        let group = GroupId::of_partition(partition);
        let request = self.cluster.world.submit(node, group, Requester::Script, event);
        let deadline = self.cluster.world.now + RESPONSE_BOUND;
        while self.cluster.world.now < deadline {
            self.cluster.run(MILLIS);
            if let Some(reply) = self.cluster.response(request) {
                return Ok((node, reply.clone()));
            }
        }
        Err(format!("n{node} did not respond within {} ms", RESPONSE_BOUND / MILLIS))
    }

    /// Sends a large write, and does not wait for the response.
    fn send_large_write(&mut self, node: usize, partition: PartitionId) {
        let command = put_command(key(partition, "large"), large_value());
        self.cluster.world.write(node, partition, command);
    }

    /// Returns a key in the partition that no earlier request has used.
    fn new_key(&self, partition: PartitionId) -> Bytes {
        key(partition, &self.cluster.world.now.to_string())
    }

    fn leader(&self, partition: PartitionId) -> Option<usize> {
        self.cluster.world.leader(GroupId::of_partition(partition))
    }

    fn led_by(&self, node: usize) -> Vec<PartitionId> {
        partitions().filter(|partition| self.leader(*partition) == Some(node)).collect()
    }

    fn owners(&self, partition: PartitionId) -> Vec<usize> {
        let members = self.cluster.world.initial_state.members(GroupId::of_partition(partition));
        (0..NODES)
            .filter(|node| members.iter().any(|it| it.node == self.cluster.id(*node)))
            .collect()
    }

    fn followers(&self, partition: PartitionId) -> Vec<usize> {
        let leader = self.leader(partition);
        self.owners(partition).into_iter().filter(|node| Some(*node) != leader).collect()
    }

    /// Returns the partitions that have a majority without these nodes.
    fn healthy_without(&self, sick: &[usize]) -> Vec<PartitionId> {
        let has_majority = |partition: &PartitionId| {
            let owners = self.owners(*partition);
            owners.iter().filter(|owner| !sick.contains(owner)).count() > owners.len() / 2
        };
        partitions().filter(has_majority).collect()
    }
}

fn partitions() -> impl Iterator<Item = PartitionId> {
    (0..PARTITIONS).map(PartitionId::new)
}

/// Returns the key with this name under the partition's tag.
fn key(partition: PartitionId, name: &str) -> Bytes {
    Bytes::from(format!("{{{}}}/{name}", key_in(partition, PARTITIONS, "tag")))
}

fn large_value() -> Bytes {
    Bytes::from(vec![b'x'; LARGE_BYTES])
}

fn put_command(key: Bytes, value: Bytes) -> Command {
    Command::Put { key, value, content_type: None, condition: Condition::Always }
}

fn unconditional(key: Bytes, action: Action) -> Write {
    Write { key, action, condition: Condition::Always, idempotency_key: None }
}

fn rows(world: &World, node: usize, partition: PartitionId) -> RecordMap {
    world.nodes[node].disk.visible().current(partition).expect("the node has a replica").1
}

/// Returns the events that a replica would currently send to a watcher that started at `since`.
fn events(world: &World, node: usize, partition: PartitionId, since: Version) -> Vec<KeyEvent> {
    let group = GroupId::of_partition(partition);
    let gate = &world.nodes[node].process.as_ref().expect("the node runs").gates[&group];
    let state = world.summary(node, group).expect("the node has a replica").state;
    let is_fresh = gate.keeps_up(world.nodes[node].clock.local(world.now), SILENCE_MAX);
    if !is_fresh || state.event_availability(since, since) != EventAvailability::Available {
        return Vec::new();
    }
    let (from, to) = KeyEvent::rows_after(since);
    let rows = rows(world, node, partition);
    rows.system.range(from..to).filter_map(|(row, value)| KeyEvent::parse(row, value)).collect()
}
