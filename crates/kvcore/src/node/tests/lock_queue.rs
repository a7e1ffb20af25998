//! Commands that wait for locks and holds, and what a replica tells its driver about them.

mod delays;
mod wounds;

use std::assert_matches;
use std::time::Duration;

use bytes::Bytes;
use placement::PartitionId;

use super::harness::{Trio, node_id};
use super::{PARTITION, group, put};
use crate::event::{Event, Reply};
use crate::group::LOCK_WAIT_MAX;
use crate::ids::{LogIndex, Version};
use crate::level::Level;
use crate::lock_gate::LockGate;
use crate::overload::Overload;
use crate::partition::transaction::{
    CutId, Prepare, Priority, Ticket, TransactionCommand, TransactionId, TransactionOutcome,
};
use crate::partition::{Action, Command, Condition, Lifetime, Write, WriteOutcome, WriteResult};
use crate::rejection::Rejection;
use crate::settings::Settings;

const SECOND: Duration = Duration::from_secs(1);
const LOCKED: Option<Reply> = Some(Reply::Rejected(Rejection::Locked { is_overdue: false }));

/// A cluster with one partition that is led by its primary.
struct Cluster {
    trio: Trio,
    leader: usize,
}

impl Cluster {
    fn new() -> Self {
        Self::with(Settings::default())
    }

    fn with(settings: Settings) -> Self {
        let mut trio = Trio::bootstrap_with(settings, Level::NEWEST, 0);
        trio.run_for(5 * SECOND);
        let leader = trio.leader(group()).expect("there was time for an election");
        Self { trio, leader }
    }

    fn send(&mut self, command: Command) -> u64 {
        self.trio.send(self.leader, |reply| Event::write(PARTITION, command, reply))
    }

    /// Sends a command, and runs until the leader has applied its whole log.
    fn submit(&mut self, command: Command) -> u64 {
        let request = self.send(command);
        self.trio.step();
        self.trio.run_until("an idle leader", |trio| trio.leader(group()));
        request
    }

    fn wait_for(&mut self, request: u64) -> Reply {
        self.trio.run_until("a reply", |trio| trio.reply(request))
    }

    #[track_caller]
    fn outcome(&self, request: u64) -> TransactionOutcome {
        match self.trio.reply(request) {
            Some(Reply::Written(WriteOutcome::Transaction(outcome))) => outcome,
            other => panic!("{other:?}"),
        }
    }

    /// Returns the ticket in the reply to a prepare or a hold.
    #[track_caller]
    fn ticket(&self, request: u64) -> Ticket {
        match self.outcome(request) {
            TransactionOutcome::Prepared { ticket, .. }
            | TransactionOutcome::Held { ticket, .. } => ticket,
            other => panic!("{other:?}"),
        }
    }

    /// Returns the number that a prepare's first increment has produced.
    #[track_caller]
    fn number(&self, request: u64) -> i64 {
        match self.outcome(request) {
            TransactionOutcome::Prepared { results, .. } => match results[0] {
                WriteResult::Incremented { number, .. } => number,
                ref other => panic!("{other:?}"),
            },
            other => panic!("{other:?}"),
        }
    }

    #[track_caller]
    fn lock(&mut self, number: u64, keys: &[&str]) -> Ticket {
        let request = self.submit(prepare(number, keys));
        self.ticket(request)
    }

    fn hold(&mut self, is_instant: bool) -> Ticket {
        let hold = TransactionCommand::Hold { millis: 60_000, is_instant };
        let request = self.submit(Command::Transaction(hold));
        self.ticket(request)
    }

    fn last_index(&self) -> LogIndex {
        self.trio.summary(self.leader, group()).expect("it runs").last
    }

    fn gate(&self, node: usize) -> &LockGate {
        self.trio.gate(node, group()).locks()
    }

    fn value(&self, node: usize, key: &str) -> Option<Bytes> {
        self.trio.value(node, PARTITION, key.as_bytes()).map(|record| record.value)
    }
}

fn id(number: u64) -> TransactionId {
    TransactionId { timestamp_ms: number, random: 0 }
}

fn on(key: &str, action: Action) -> Write {
    let key = Bytes::copy_from_slice(key.as_bytes());
    Write { key, action, condition: Condition::Always, idempotency_key: None }
}

fn increments(keys: &[&str]) -> Vec<Write> {
    keys.iter().map(|key| on(key, Action::Increment { by: 1, lifetime: Lifetime::Kept })).collect()
}

fn prepare(number: u64, keys: &[&str]) -> Command {
    prepare_with(number, keys, |_| {})
}

fn prepare_with(number: u64, keys: &[&str], change: impl FnOnce(&mut Prepare)) -> Command {
    let mut prepare = Prepare {
        id: id(number),
        home: PartitionId::new(1),
        writes: increments(keys),
        read_bytes_max: u32::MAX,
        ttl_ms: 60_000,
        is_ordered: true,
        replaces: None,
        priority: None,
    };
    change(&mut prepare);
    Command::Transaction(TransactionCommand::Prepare(Box::new(prepare)))
}

fn resolve(number: u64, ticket: Option<Ticket>) -> Command {
    Command::Transaction(TransactionCommand::Resolve { id: id(number), ticket, committed_ms: None })
}

fn cut(ticket: Ticket) -> Command {
    Command::Transaction(TransactionCommand::Cut { id: CutId(7), ticket })
}

fn stored(version: u64) -> Reply {
    Reply::Written(WriteOutcome::Put(Version(version)))
}

#[test]
fn blocked_writes_stay_out_of_the_log_and_share_the_entry_of_the_resolve() {
    let mut cluster = Cluster::new();
    let ticket = cluster.lock(1, &["k"]);
    let first = cluster.submit(put("k", "first"));
    let last = cluster.last_index();
    let second = cluster.submit(put("k", "second"));
    assert_eq!([first, second].map(|it| cluster.trio.reply(it)), [None, None]);
    cluster.submit(resolve(1, Some(ticket)));
    assert_eq!([first, second].map(|it| cluster.trio.reply(it)), [stored(2), stored(3)].map(Some));
    assert_eq!(cluster.last_index(), last.next());
}

#[test]
fn a_write_that_is_blocked_just_before_the_resolve_is_released_by_it() {
    let mut cluster = Cluster::new();
    let ticket = cluster.lock(1, &["k"]);
    let write = cluster.send(put("k", "v"));
    cluster.send(resolve(1, Some(ticket)));
    assert_eq!(cluster.wait_for(write), stored(2));
}

#[test]
fn plain_writes_go_first_and_then_prepares_by_their_timestamps() {
    let mut cluster = Cluster::new();
    let ticket = cluster.lock(1, &["n"]);
    let younger = cluster.submit(prepare(30, &["n"]));
    let older = cluster.submit(prepare(20, &["n"]));
    cluster.submit(put("n", "100"));
    cluster.submit(resolve(1, Some(ticket)));
    assert_eq!((cluster.number(older), cluster.trio.reply(younger)), (101, None));
    cluster.submit(resolve(20, Some(cluster.ticket(older))));
    assert_eq!(cluster.number(younger), 102);
}

#[test]
fn a_prepare_that_replaces_a_reservation_goes_ahead_of_all_waiting_commands() {
    let mut cluster = Cluster::new();
    cluster.submit(prepare_with(1, &[], |it| it.writes = vec![on("n", Action::Read)]));
    let (write, waiting) = (cluster.submit(put("n", "100")), cluster.submit(prepare(2, &["n"])));
    let successor = cluster.submit(prepare_with(3, &["n"], |it| it.replaces = Some(id(1))));
    cluster.trio.run_for(SECOND / 10);
    assert_eq!(cluster.number(successor), 1);
    assert_eq!([write, waiting].map(|it| cluster.trio.reply(it)), [None, None]);
    cluster.submit(resolve(3, Some(cluster.ticket(successor))));
    assert_eq!((cluster.trio.reply(write), cluster.number(waiting)), (Some(stored(2)), 101));
}

#[test]
fn a_released_prepare_that_fails_lets_the_next_prepare_run() {
    let mut cluster = Cluster::new();
    let ticket = cluster.lock(1, &["n"]);
    let failing = prepare_with(2, &["n"], |it| it.writes[0].condition = Condition::Absent);
    let (failing, next) = (cluster.submit(failing), cluster.submit(prepare(3, &["n"])));
    cluster.submit(resolve(1, Some(ticket)));
    cluster.wait_for(next);
    assert_matches!(cluster.outcome(failing), TransactionOutcome::Failed(_));
    assert_eq!(cluster.number(next), 2);
}

#[test]
fn a_waiting_command_claims_its_keys_against_prepares() {
    let mut cluster = Cluster::new();
    cluster.lock(2, &["b"]);
    let batch = cluster.submit(Command::Batch(increments(&["a", "b"])));
    let later = cluster.submit(prepare(3, &["a"]));
    let plain = cluster.submit(put("a", "100"));
    let replies = [batch, later, plain].map(|it| cluster.trio.reply(it));
    assert_eq!(replies, [None, None, Some(stored(1))]);
    cluster.submit(resolve(2, None));
    assert_eq!(cluster.number(later), 102);
}

#[test]
fn a_prepare_that_may_not_wait_is_rejected() {
    let mut cluster = Cluster::new();
    cluster.lock(1, &["k"]);
    let parallel = |number| prepare_with(number, &["k"], |it| it.is_ordered = false);
    let at_apply = cluster.submit(parallel(2));
    assert_eq!(cluster.trio.reply(at_apply), LOCKED);
    cluster.submit(put("k", "v"));
    let last = cluster.last_index();
    let at_admission = cluster.submit(parallel(3));
    assert_eq!((cluster.trio.reply(at_admission), cluster.last_index()), (LOCKED, last));
}

#[test]
fn a_holders_duplicate_prepare_does_not_wait_for_its_own_lock() {
    let mut cluster = Cluster::new();
    let ticket = cluster.lock(1, &["k"]);
    cluster.submit(put("k", "v"));
    assert_eq!(cluster.lock(1, &["k"]), ticket);
}

#[test]
fn a_resolve_cancels_its_own_queued_prepare() {
    let mut cluster = Cluster::new();
    cluster.lock(1, &["k"]);
    let abandoned = cluster.submit(prepare(2, &["k"]));
    cluster.submit(resolve(2, None));
    assert_eq!(cluster.trio.reply(abandoned), LOCKED);
    cluster.submit(resolve(1, None));
    assert_eq!(cluster.gate(cluster.leader).intents(), 0);
}

#[test]
fn a_command_waits_until_its_deadline_or_the_leaders_limit_and_is_not_applied() {
    let mut cluster = Cluster::new();
    cluster.lock(1, &["k"]);
    let (began, command) = (cluster.trio.now, put("k", "v"));
    let less_than_a_tick = SECOND * 7 / 100;
    let wait_until = began + less_than_a_tick;
    let unlimited = cluster.send(command.clone());
    let write =
        |reply| Event::Write { partition: PARTITION, command, reply, wait_until, stamp: None };
    let limited = cluster.trio.send(cluster.leader, write);
    for (request, limit) in [(limited, less_than_a_tick), (unlimited, LOCK_WAIT_MAX)] {
        assert_eq!(Some(cluster.wait_for(request)), LOCKED);
        let waited = cluster.trio.now.since(began);
        assert!(limit <= waited && waited <= limit + SECOND / 100, "{waited:?} of {limit:?}");
    }
    cluster.submit(resolve(1, None));
    assert_eq!(cluster.value(cluster.leader, "k"), None);
}

#[test]
fn a_stall_rejects_the_writes_that_are_not_proposed_but_still_releases_locks() {
    let mut cluster = Cluster::new();
    cluster.lock(1, &["locked"]);
    cluster.lock(2, &["released"]);
    let blocked = cluster.submit(put("locked", "v"));
    let waiting = cluster.send(put("free", "v"));
    cluster.send(resolve(2, None));
    cluster.trio.inject(cluster.leader, Event::Resumed);

    for request in [blocked, waiting] {
        assert_eq!(cluster.wait_for(request), Reply::Rejected(Rejection::DeadlineExceeded));
    }
    cluster.submit(resolve(1, None));
    assert_eq!(cluster.gate(cluster.leader).intents(), 0);
    assert_eq!(["locked", "free"].map(|key| cluster.value(cluster.leader, key)), [None, None]);
}

#[test]
fn nothing_waits_for_an_overdue_lock() {
    let mut cluster = Cluster::new();
    cluster.submit(prepare_with(1, &["k"], |it| it.ttl_ms = 100));
    cluster.trio.run_for(SECOND / 5);
    for command in [put("k", "v"), prepare(2, &["k"])] {
        let request = cluster.submit(command);
        let overdue = Reply::Rejected(Rejection::Locked { is_overdue: true });
        assert_eq!(cluster.trio.reply(request), Some(overdue));
    }
}

#[test]
fn a_leader_change_rejects_the_queued_commands_and_keeps_the_locks() {
    let mut cluster = Cluster::new();
    cluster.lock(1, &["k"]);
    let write = cluster.submit(put("k", "v"));
    let next = (cluster.leader + 1) % 3;
    let transfer = |reply| Event::TransferLeadership { group: group(), to: node_id(next), reply };
    cluster.trio.send(cluster.leader, transfer);
    let reply = cluster.wait_for(write);
    assert_matches!(reply, Reply::Rejected(Rejection::NotLeader { .. }));
    cluster.leader = cluster.trio.run_until("a new leader", |trio| trio.leader(group()));
    assert_eq!(cluster.leader, next);
    assert!(cluster.gate(next).mask().may_contain(b"k"));
    let parallel = cluster.send(prepare_with(2, &["k"], |it| it.is_ordered = false));
    assert_eq!(Some(cluster.wait_for(parallel)), LOCKED);
}

#[test]
fn nothing_waits_for_a_released_prepare_whose_entry_was_dropped() {
    let mut cluster = Cluster::with(Settings {
        entry_bytes_max: 10_000,
        append_bytes_max: 10_000,
        uncommitted_bytes_max: 10_000,
        ..Settings::default()
    });
    cluster.lock(1, &["k"]);
    let prepares = [2, 3].map(|number| cluster.submit(prepare(number, &["k"])));
    // The large write leaves no room for the entry of the resolve and the first prepare.
    cluster.send(put("large", &"x".repeat(10_000)));
    cluster.submit(resolve(1, None));
    let overloaded = Some(Reply::Rejected(Rejection::Overloaded(Overload::PartitionQueue)));
    assert_eq!(prepares.map(|it| cluster.trio.reply(it)), [overloaded.clone(), overloaded]);
    cluster.submit(resolve(1, None));
    let write = cluster.submit(put("k", "v"));
    assert_eq!(cluster.trio.reply(write), Some(stored(2)));
}

#[test]
fn the_queue_is_bounded() {
    let mut cluster = Cluster::with(Settings { proposals_per_group_max: 2, ..Settings::default() });
    cluster.lock(1, &["k"]);
    let writes = [(); 3].map(|()| cluster.submit(put("k", "v")));
    assert_eq!(writes.map(|it| cluster.trio.reply(it)), [None, None, LOCKED]);
}

#[test]
fn only_the_steps_with_client_operations_need_admission() {
    let mut cluster = Cluster::with(Settings { proposals_per_group_max: 1, ..Settings::default() });
    let ticket = cluster.lock(1, &["k"]);
    cluster.send(put("other", "v"));
    let rejected = cluster.send(prepare(2, &["free"]));
    let steps = [
        TransactionCommand::Resolve { id: id(1), ticket: Some(ticket), committed_ms: None },
        TransactionCommand::Abort { id: id(3) },
        TransactionCommand::Forget { ids: vec![id(3)] },
        TransactionCommand::Hold { millis: 1, is_instant: false },
        TransactionCommand::Release { ticket },
        TransactionCommand::Cut { id: CutId(7), ticket },
    ];
    for request in steps.map(|step| cluster.send(Command::Transaction(step))) {
        let reply = cluster.wait_for(request);
        assert_matches!(reply, Reply::Written(WriteOutcome::Transaction(_)));
    }
    assert_eq!(
        cluster.trio.reply(rejected),
        Some(Reply::Rejected(Rejection::Overloaded(Overload::PartitionQueue)))
    );
}

#[test]
fn a_release_is_reported_once_to_each_replica_with_a_waiting_reader() {
    let mut cluster = Cluster::new();
    let (leader, follower) = (cluster.leader, (cluster.leader + 1) % 3);
    cluster.lock(1, &["k"]);
    cluster.trio.run_for(SECOND);
    [leader, follower].into_iter().for_each(|node| cluster.gate(node).watch_releases());
    cluster.submit(put("other", "v"));
    cluster.submit(prepare(2, &["k"]));
    assert!(cluster.trio.unlocked.is_empty());
    // The key changes hands within one entry, so the mask and the number of intents stay the same.
    cluster.submit(resolve(1, None));
    cluster.trio.run_for(SECOND);
    assert_eq!(
        (&cluster.trio.unlocked, cluster.gate(leader).intents()),
        (&vec![leader, follower], 1)
    );
    cluster.submit(resolve(2, None));
    cluster.trio.run_for(SECOND);
    assert_eq!(cluster.trio.unlocked.len(), 2);
    assert!((0..3).all(|node| cluster.gate(node).mask().is_empty()));
}

#[test]
fn the_gate_publishes_the_last_removal_and_the_last_touch() {
    let mut cluster = Cluster::new();
    let published = |cluster: &Cluster| {
        let gate = cluster.gate(cluster.leader);
        gate.last_changes([&b"k"[..]].into_iter())
    };
    let (removal, touch) = published(&cluster);
    cluster.submit(put("k", "v"));
    assert_eq!(published(&cluster), (removal, touch));
    let prepared = cluster.submit(prepare_with(1, &[], |it| {
        it.writes = vec![on("k", Action::Touch { lifetime: Lifetime::Millis(60_000) })];
    }));
    assert_eq!(published(&cluster), (removal, touch));
    cluster.submit(resolve(1, Some(cluster.ticket(prepared))));
    let touch = cluster.last_index();
    assert_eq!(published(&cluster), (removal, touch));
    cluster.submit(Command::Write(on("k", Action::Delete)));
    let removal = cluster.last_index();
    assert_eq!(published(&cluster), (removal, touch));
    cluster.submit(put("other", "v"));
    cluster.submit(Command::Write(on("other", Action::Delete)));
    assert_eq!(published(&cluster), (removal, touch));
}

#[test]
fn every_replica_keeps_a_cut_once_and_without_later_writes() {
    let mut cluster = Cluster::new();
    let ticket = cluster.hold(false);
    for command in [put("before", "v"), cut(ticket), put("after", "v"), cut(ticket)] {
        cluster.send(command);
    }
    cluster.trio.run_for(SECOND);
    cluster.trio.cuts.sort();
    let expected = [0, 1, 2].map(|node| (node, CutId(7), vec![Bytes::from("before")]));
    assert_eq!(cluster.trio.cuts, expected);
    assert!((0..3).all(|node| cluster.value(node, "after").is_some()));
}

#[test]
fn held_writes_are_applied_after_a_cut_or_a_release() {
    for (is_cut, cuts) in [(false, 0), (true, 3)] {
        let mut cluster = Cluster::new();
        let ticket = cluster.hold(true);
        let (write, prepared) = (cluster.submit(put("n", "7")), cluster.submit(prepare(1, &["n"])));
        assert_eq!([write, prepared].map(|it| cluster.trio.reply(it)), [None, None]);
        let release = Command::Transaction(TransactionCommand::Release { ticket });
        cluster.send(if is_cut { cut(ticket) } else { release });
        cluster.trio.run_for(SECOND);
        assert_eq!((cluster.trio.reply(write), cluster.number(prepared)), (Some(stored(1)), 8));
        assert_eq!(cluster.trio.cuts.iter().filter(|(.., keys)| keys.is_empty()).count(), cuts);
    }
}

#[test]
fn a_resolve_fetches_its_intent_and_then_all_of_its_records_together() {
    let mut cluster = Cluster::new();
    let keys: Vec<String> = (0..50).map(|number| number.to_string()).collect();
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
    cluster.submit(Command::Batch(increments(&keys)));
    let ticket = cluster.lock(1, &keys);
    cluster.trio.run_for(SECOND);
    (0..3).for_each(|node| cluster.trio.disable_cache(node));
    cluster.send(resolve(1, Some(ticket)));
    cluster.trio.run_for(SECOND);
    for node in 0..3 {
        assert!(keys.iter().all(|key| cluster.value(node, key) == Some("2".into())));
        let requests = cluster.trio.prefetches.iter().filter(|(it, _)| *it == node);
        assert_eq!((requests.count(), cluster.gate(node).intents()), (2, 0));
    }
}
