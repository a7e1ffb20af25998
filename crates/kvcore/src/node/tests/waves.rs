//! Under load, writes wait for the last wave. Nothing else does, and never for long.

use std::time::Duration;

use placement::PartitionId;

use super::harness::Trio;
use super::put;
use crate::event::{Event, Reply};
use crate::ids::GroupId;
use crate::partition::Command;
use crate::partition::transaction::{TransactionCommand, TransactionId};
use crate::rejection::Rejection;

const PARTITION_BITS: u8 = 4;
/// So short that a wave commits long before its wait would end.
const STEP: Duration = Duration::from_micros(10);

/// An idle cluster, and the partitions that its first node leads.
struct Cluster {
    trio: Trio,
    led: Vec<PartitionId>,
}

impl Cluster {
    fn new() -> Self {
        let mut trio = Trio::bootstrap(PARTITION_BITS);
        trio.run_for(Duration::from_secs(5));
        (0..10).for_each(|_| trio.step_by(STEP));

        let partitions = (0..1 << PARTITION_BITS).map(PartitionId::new);
        let is_led = |it: &PartitionId| trio.leader(GroupId::of_partition(*it)) == Some(0);
        let led = partitions.filter(is_led).collect();
        Self { trio, led }
    }

    /// Returns a cluster that has just proposed a wave to the partitions in the slots 0 and 1.
    fn with_wave() -> (Self, [u64; 2]) {
        let mut cluster = Self::new();
        let wave = [0, 1].map(|slot| cluster.send(slot, put("k", "wave")));
        assert_eq!(cluster.step(STEP), 2);
        (cluster, wave)
    }

    fn send(&mut self, slot: usize, command: Command) -> u64 {
        let partition = self.led[slot];
        self.trio.send(0, |reply| Event::write(partition, command, reply))
    }

    /// Runs one turn on each node, and returns how many entries the first node has proposed.
    fn step(&mut self, time: Duration) -> u64 {
        let before = self.entries();
        self.trio.step_by(time);
        self.entries() - before
    }

    fn entries(&self) -> u64 {
        let summary = |it: &PartitionId| self.trio.summary(0, GroupId::of_partition(*it)).unwrap();
        self.led.iter().map(|partition| summary(partition).last.get()).sum()
    }

    fn stop_followers(&mut self) {
        self.trio.stop(1);
        self.trio.stop(2);
    }
}

#[test]
fn writes_wait_until_the_last_wave_is_committed_and_are_then_proposed_together() {
    let (mut cluster, wave) = Cluster::with_wave();

    for value in ["first", "second"] {
        cluster.send(2, put("k", value));
        assert_eq!(cluster.step(STEP), 0);
    }
    assert_eq!(wave.map(|request| cluster.trio.reply(request)), [None, None]);

    assert_eq!(cluster.step(STEP), 1);
    assert!(wave.iter().all(|request| cluster.trio.reply(*request).is_some()));

    cluster.trio.run_for(Duration::from_millis(100));
    assert_eq!(cluster.trio.value(0, cluster.led[2], b"k").unwrap().value, "second");
}

#[test]
fn after_a_large_wave_writes_wait_for_as_long_again() {
    let mut cluster = Cluster::new();
    let wave = [(); 8].map(|()| cluster.send(0, put("k", "wave")));
    assert_eq!(cluster.step(STEP), 1);

    cluster.send(1, put("k", "v"));
    let mut steps = 0;
    while cluster.trio.reply(wave[0]).is_none() {
        assert_eq!(cluster.step(STEP), 0);
        steps += 1;
    }

    assert_eq!(cluster.step(STEP * (steps - 1)), 0);
    assert_eq!(cluster.step(STEP), 1);
}

#[test]
fn a_single_write_holds_up_nothing() {
    let mut cluster = Cluster::new();
    for slot in 0..3 {
        cluster.send(slot, put("k", "v"));
        assert_eq!(cluster.step(STEP), 1);
    }
}

#[test]
fn a_step_of_a_transaction_or_a_large_write_starts_the_next_wave() {
    let id = TransactionId { timestamp_ms: 1, random: 0 };
    let step = TransactionCommand::Resolve { id, ticket: None, committed_ms: None };

    for urgent in [Command::Transaction(step), put("k", &"v".repeat(64 << 10))] {
        let (mut cluster, _) = Cluster::with_wave();
        cluster.send(2, put("k", "v"));
        cluster.send(3, urgent);
        assert_eq!(cluster.step(STEP), 2);
    }
}

#[test]
fn a_wave_without_a_majority_holds_up_writes_only_briefly() {
    let (mut cluster, _) = Cluster::with_wave();
    cluster.stop_followers();

    cluster.send(2, put("k", "v"));
    assert_eq!(cluster.step(STEP), 0);
    assert!(cluster.trio.next_wake(0) <= cluster.trio.now + Duration::from_millis(1));
    assert_eq!(cluster.step(Duration::from_millis(1)), 1);
}

#[test]
fn partitions_with_older_uncommitted_entries_hold_up_nothing() {
    let (mut cluster, _) = Cluster::with_wave();
    cluster.stop_followers();
    cluster.step(Duration::from_millis(1));

    for slot in [0, 1] {
        cluster.send(slot, put("k", "v"));
    }
    assert_eq!(cluster.step(STEP), 2);

    cluster.send(2, put("k", "v"));
    assert_eq!(cluster.step(STEP), 1);
}

#[test]
fn a_stall_rejects_the_writes_that_wait_for_a_wave() {
    let (mut cluster, _) = Cluster::with_wave();
    let waiting = cluster.send(2, put("k", "v"));
    assert_eq!(cluster.step(STEP), 0);

    cluster.trio.inject(0, Event::Resumed);
    cluster.trio.run_for(Duration::from_millis(100));
    assert_eq!(cluster.trio.reply(waiting), Some(Reply::Rejected(Rejection::DeadlineExceeded)));
    assert!(cluster.trio.value(0, cluster.led[2], b"k").is_none());
}
