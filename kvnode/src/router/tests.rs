//! Tests of the router against a scripted core and scripted peers.

mod scans;

use std::assert_matches;
use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt;
use kvapi::Outcome;
use kvapi::scan::ScanOrder;
use kvcore::listing::{KeyRange, ScanResult};
use kvcore::message::PeerMessage;
use kvcore::partition::{Action, Condition, IdempotencyKey, Lifetime, Write, WriteOutcome};
use kvcore::routing::Network;
use kvcore::routing::writes::WriteRequest;
use kvcore::transaction::Transaction;
use kvcore::{Event, Faults, GroupId, Overload, Rejection, Reply, Version};
use placement::{Epoch, NodeId};
use storage::{Database, StorageSettings};
use tempfile::TempDir;
use test_clock::TestClock;

use super::route::ATTEMPT_TIMEOUT;
use super::scan::SCANS_MAX;
use super::{Consistency, RequestOptions, Router};
use crate::core_handle::groups::GroupTable;
use crate::core_handle::{CoreHandle, Input, ReplyTo};
use crate::observability::hot_keys::HotKeys;
use crate::rate_limits::Limiter;
use crate::replica::scan::Scans;
use crate::replica::scripts::Scripts;
use crate::replica::store::LocalStore;
use crate::replica::transactions::TransactionQueues;
use crate::rpc::error::RequestError;
use crate::rpc::messages::{PeerRequest, PeerResponse};
use crate::runtime::memory::Pool;
use crate::transport::tests::support::{CLUSTER, member, registration, socket, state};
use crate::transport::{Listener, PeerService, Peers, Responder};

/// How a node handles its next request.
#[derive(Debug)]
enum Reaction {
    /// Applies the request.
    Apply,
    /// Responds to a read with "not found" after this delay.
    Delay(Duration),
    /// Responds with `NotLeader` and this leader hint.
    NotLeader(Option<u128>),
    /// Rejects the request.
    Reject(Rejection),
    /// Accepts the request and never responds.
    Hang,
}

/// A node's reactions, in order. Once they run out, the node responds with `NotLeader` and no hint.
#[derive(Clone, Debug, Default)]
struct Script {
    reactions: Arc<Mutex<VecDeque<Reaction>>>,
    requests: Arc<Mutex<usize>>,
    held: Arc<Mutex<Vec<Responder>>>,
}

impl Script {
    fn new(reactions: impl IntoIterator<Item = Reaction>) -> Self {
        let reactions = Arc::new(Mutex::new(reactions.into_iter().collect()));
        Self { reactions, ..Self::default() }
    }

    fn next(&self) -> Reaction {
        *self.requests.lock().unwrap() += 1;
        let mut reactions = self.reactions.lock().unwrap();
        reactions.pop_front().unwrap_or(Reaction::NotLeader(None))
    }

    fn requests(&self) -> usize {
        *self.requests.lock().unwrap()
    }
}

#[derive(Debug)]
struct Peer {
    script: Script,
}

impl PeerService for Peer {
    fn messages(&self, _: NodeId, _: Vec<PeerMessage>) {}

    fn request(&self, _: NodeId, request: PeerRequest, _: Instant, responder: Responder) {
        if matches!(request, PeerRequest::ReadIndex { .. })
            && !self.script.held.lock().unwrap().is_empty()
        {
            // A hung node confirms no leadership.
            return self.script.held.lock().unwrap().push(responder);
        }

        match self.script.next() {
            Reaction::Apply if matches!(request, PeerRequest::ReadIndex { .. }) => {
                responder.respond(PeerResponse::ReadIndex(kvcore::LogIndex(1)));
            }
            Reaction::Apply
                if matches!(request, PeerRequest::Read { .. } | PeerRequest::ReadSnapshots(_)) =>
            {
                responder.respond(PeerResponse::Value { record: None, staleness_ms: None });
            }
            Reaction::Apply if matches!(request, PeerRequest::ScanRange { .. }) => {
                responder.respond(PeerResponse::Scanned(ScanResult::default()));
            }
            Reaction::Apply => {
                responder.respond(PeerResponse::Written(WriteOutcome::Put(Version(7))));
            }
            Reaction::NotLeader(leader) => {
                let leader = leader.map(NodeId::from_u128);
                responder.reject(Rejection::NotLeader { leader, epoch: Epoch::new(1) });
            }
            Reaction::Delay(by) => {
                tokio::spawn(async move {
                    tokio::time::sleep(by).await;
                    responder.respond(match request {
                        PeerRequest::ScanRange { .. } => {
                            PeerResponse::Scanned(ScanResult::default())
                        }
                        _ => PeerResponse::Value { record: None, staleness_ms: None },
                    });
                });
            }
            Reaction::Reject(rejection) => responder.reject(rejection),
            Reaction::Hang => self.script.held.lock().unwrap().push(responder),
        }
    }

    fn epoch_seen(&self, _: &str, _: Epoch) {}
}

/// Starts a scripted core for node 1.
fn fake_core(script: Script) -> CoreHandle {
    let handle = CoreHandle::new(kvcore::Shards::ONE, Default::default());
    let core = handle.clone();
    std::thread::spawn(move || {
        let mut held: Vec<ReplyTo> = Vec::new();
        let inputs = std::iter::repeat_with(|| {
            let mut inputs = Vec::new();
            let until = std::time::Instant::now() + Duration::from_secs(60);
            core.inbox(0).take(Instant::now(), until, 1, &mut inputs);
            inputs.pop()
        });
        for input in inputs.map_while(|input| input) {
            let Input::Event(Event::Write { reply, .. } | Event::Read { reply, .. }) = input else {
                continue;
            };
            let response = match script.next() {
                Reaction::Apply => Reply::Written(WriteOutcome::Put(Version(7))),
                Reaction::NotLeader(leader) => {
                    let leader = leader.map(NodeId::from_u128);
                    Reply::Rejected(Rejection::NotLeader { leader, epoch: Epoch::new(1) })
                }
                Reaction::Reject(Rejection::Overwritten) => Reply::Rejected(Rejection::Overwritten),
                Reaction::Reject(_) => Reply::Rejected(Rejection::Overloaded(Overload::WriteQueue)),
                Reaction::Hang | Reaction::Delay(_) => {
                    held.push(reply);
                    continue;
                }
            };
            reply.respond(response, None);
        }
    });
    handle
}

/// Node 1's router, with nodes 2 and 3 as peers.
struct Setup {
    router: Arc<Router>,
    scripts: [Script; 3],
    listeners: Vec<Listener>,
    _dir: TempDir,
}

async fn setup(scripts: [Script; 3]) -> Setup {
    let dir = TempDir::new().unwrap();
    let settings = StorageSettings {
        block_cache_bytes: 1 << 20,
        memtable_bytes: 1 << 20,
        ..StorageSettings::default()
    };
    let (database, _, _) = Database::open(&dir.path().join("store"), settings).unwrap();
    let mut registrations = vec![registration(1, "127.0.0.1:1")];
    let mut sockets = Vec::new();
    for number in [2, 3] {
        let (socket, address) = socket().await;
        registrations.push(registration(number, &address));
        sockets.push(socket);
    }
    let state = state(CLUSTER, registrations.clone());
    let mut listeners = Vec::new();
    for (index, socket) in (1..).zip(sockets) {
        let service = Arc::new(Peer { script: scripts[index].clone() });
        let local = member(registrations[index].clone(), &state);
        listeners.push(Listener::start(socket, local, service).unwrap());
    }
    let local = member(registrations.swap_remove(0), &state);
    let peers = Peers::new(local.clone());
    let store = LocalStore {
        recoveries: crate::core_handle::recoveries::Recoveries::new().0,
        home_queries: tokio::sync::mpsc::channel(1).0,
        rounds: tokio::sync::mpsc::unbounded_channel().0,
        clock: Arc::default(),
        node: local.id(),
        view: local.view().clone(),
        groups: GroupTable::default(),
        core: fake_core(scripts[0].clone()),
        database,
        value_bytes_max: 1000,
        renew_within: Duration::from_millis(100),
        counters: Default::default(),
        hot_keys: HotKeys::default(),
        disk_reads: Default::default(),
        transactions: TransactionQueues::new(Pool::new(32 << 20)),
        scripts: Scripts::new(&Pool::new(32 << 20)),
        event_reads: Default::default(),
        usage_lock: Default::default(),
        hold_budget: Default::default(),
        activity: Default::default(),
        lock_queues: Default::default(),
        scans: Scans::new().unwrap(),
        limiter: Limiter::default(),
        quotas: Default::default(),
        faults: Faults::NONE,
        closing: Arc::default(),
    };
    Setup { router: Arc::new(Router::new(local, store, peers)), scripts, listeners, _dir: dir }
}

/// Returns a key whose first owners are these nodes, in order.
fn key_of(router: &Router, owners: &[u128]) -> Bytes {
    let wanted: Vec<_> = owners.iter().copied().map(NodeId::from_u128).collect();
    let view = router.view().unwrap();
    (0..10_000)
        .map(|number| Bytes::from(format!("key-{number}")))
        .find(|key| {
            let partition = view.ring.partition_of(key);
            let members = view.state.replicas_of(partition).iter().map(|member| member.node);
            members.take(wanted.len()).eq(wanted.iter().copied())
        })
        .expect("some partition has these owners first")
}

fn put(key: &Bytes) -> WriteRequest {
    put_value(key, Bytes::from_static(b"v"))
}

fn put_value(key: &Bytes, value: Bytes) -> WriteRequest {
    let action = Action::Put { value, content_type: None, lifetime: Lifetime::Unlimited };
    WriteRequest::one(Write::unconditional(key.clone(), action))
}

fn idempotent(key: &Bytes) -> WriteRequest {
    let idempotent = IdempotencyKey {
        text: "n".to_owned(),
        position: 0,
        received_ms: 0,
        window_ms: 1000,
        is_packed: false,
        hashes_long_key: false,
        valid_until_ms: None,
    };
    let (key, condition) = (key.clone(), Condition::Always);
    WriteRequest::one(Write {
        key,
        action: Action::Delete,
        condition,
        idempotency_key: Some(idempotent),
    })
}

fn within(timeout: Duration) -> RequestOptions {
    RequestOptions { direct: false, deadline: Instant::now() + timeout }
}

const LONG: Duration = Duration::from_secs(10);
const SHORT: Duration = Duration::from_millis(300);

#[tokio::test(flavor = "multi_thread")]
async fn a_write_follows_the_leader_hint_in_a_rejection() {
    let follower = Script::new([Reaction::NotLeader(Some(3))]);
    let leader = Script::new([Reaction::Apply, Reaction::Apply]);
    let setup = setup([Script::default(), follower, leader]).await;
    let key = key_of(&setup.router, &[2]);
    let served = setup.router.write(put(&key), within(LONG)).await.unwrap();
    assert_eq!(served.value, WriteOutcome::Put(Version(7)));
    assert_eq!(served.served_by.as_str(), "n3");
    // The next write goes directly to the leader.
    setup.router.write(put(&key), within(LONG)).await.unwrap();
    assert_eq!(setup.scripts.each_ref().map(Script::requests), [0, 1, 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_whose_outcome_is_unknown_is_not_sent_to_another_node() {
    let unknown = Script::new([Reaction::Reject(Rejection::OutcomeUnknown)]);
    let setup = setup([Script::default(), unknown, Script::new([Reaction::Apply])]).await;
    let key = key_of(&setup.router, &[2]);
    let error = setup.router.write(put(&key), within(LONG)).await.unwrap_err();
    assert_eq!(error, RequestError::OutcomeUnknown);
    assert_eq!(error.outcome(), Outcome::Unknown);
    assert_eq!(setup.scripts.each_ref().map(Script::requests), [0, 1, 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_whose_connection_breaks_after_it_was_sent_is_unknown() {
    let holding = Script::new([Reaction::Hang]);
    let mut setup = setup([Script::default(), holding, Script::new([Reaction::Apply])]).await;
    let key = key_of(&setup.router, &[2]);
    let listener = setup.listeners.remove(0);
    let script = setup.scripts[1].clone();
    let breaking = tokio::spawn(async move {
        while script.requests() == 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        drop(listener);
    });
    let error = setup.router.write(put(&key), within(LONG)).await.unwrap_err();
    breaking.await.unwrap();
    assert_eq!(error, RequestError::OutcomeUnknown);
    assert_eq!(setup.scripts[2].requests(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hung_node_delays_only_the_first_write() {
    let hanging = Script::new([Reaction::Hang, Reaction::Hang]);
    let setup = setup([Script::default(), hanging, Script::new([Reaction::Apply])]).await;
    let key = key_of(&setup.router, &[2, 3]);
    let first = setup.router.write(put(&key), within(SHORT)).await;
    assert_eq!(first.unwrap_err(), RequestError::OutcomeUnknown);
    let served = setup.router.write(put(&key), within(LONG)).await.unwrap();
    assert_eq!(served.served_by.as_str(), "n3");
    assert_eq!(setup.scripts.each_ref().map(Script::requests), [0, 1, 1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_whose_response_was_lost_is_retried_on_another_node() {
    let unknown = Script::new([Reaction::Reject(Rejection::OutcomeUnknown)]);
    let setup = setup([Script::default(), unknown, Script::new([Reaction::Apply])]).await;
    let key = key_of(&setup.router, &[2, 3]);
    let served = setup.router.read(key, Consistency::Linearizable, within(LONG)).await.unwrap();
    assert_eq!(served.value, None);
    assert_eq!(served.served_by.as_str(), "n3");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_that_hangs_is_retried_on_another_node() {
    let hanging = Script::new([Reaction::Hang]);
    let setup = setup([Script::default(), hanging, Script::new([Reaction::Apply])]).await;
    let key = key_of(&setup.router, &[2, 3]);
    let served = setup.router.read(key, Consistency::Linearizable, within(LONG)).await.unwrap();
    assert_eq!(served.served_by.as_str(), "n3");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_reports_no_leader_only_if_it_has_waited_for_an_election() {
    let hanging = Script::new([Reaction::Hang]);
    let setup = setup([Script::default(), hanging, Script::default()]).await;
    let router = Arc::clone(&setup.router);
    let key = key_of(&router, &[2, 3]);
    let read = async |timeout: Duration| {
        let read = Write {
            key: key.clone(),
            action: Action::Read,
            condition: Condition::Always,
            idempotency_key: None,
        };
        let transaction = Transaction { writes: vec![read], idempotency_key: None };
        let allowance = within(timeout).deadline.into();
        router.execute_transaction(transaction, &allowance).await.unwrap_err()
    };
    assert_eq!(read(SHORT).await, RequestError::TimedOut);
    assert_matches!(read(2 * ATTEMPT_TIMEOUT).await, RequestError::NoLeader { .. });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_from_a_slow_leader_is_served_by_its_first_attempt() {
    let slow = Script::new((0..100).map(|_| Reaction::Delay(ATTEMPT_TIMEOUT * 5 / 2)));
    let setup = setup([Script::default(), slow, Script::default()]).await;
    let key = key_of(&setup.router, &[2, 3]);

    let served = setup.router.read(key, Consistency::Linearizable, within(LONG)).await;

    assert_eq!(served.unwrap().served_by.as_str(), "n2");
    assert_eq!(setup.scripts[1].requests(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outdated_route_counts_as_misrouting_but_avoiding_an_unresponsive_leader_does_not() {
    let times = |reaction: fn() -> Reaction| Script::new((0..200).map(|_| reaction()));
    let follower = || times(|| Reaction::NotLeader(Some(2)));
    let setup = setup([follower(), times(|| Reaction::Apply), follower()]).await;
    let (router, key) = (&setup.router, key_of(&setup.router, &[2, 3]));
    router.write(put(&key), within(LONG)).await.unwrap();
    for _ in 0..50 {
        // As if a request with a short timeout had just timed out.
        router.unresponsive.set(NodeId::from_u128(2), true);
        router.write(put(&key), within(LONG)).await.unwrap();
    }
    assert_eq!(router.take_misrouted_per_mille(), 0);
    let group = GroupId::of_partition(router.partition_of(&key).unwrap());
    for _ in 0..50 {
        router.note_leader(group, Some(NodeId::from_u128(3)));
        router.write(put(&key), within(LONG)).await.unwrap();
    }
    assert_eq!(router.take_misrouted_per_mille(), 1000);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_shutting_down_forwards_requests() {
    let local_node = Script::new([Reaction::Apply]);
    let setup = setup([local_node, Script::new([Reaction::Apply]), Script::default()]).await;
    let key = key_of(&setup.router, &[1, 2]);
    setup.router.close();
    let served = setup.router.write(put(&key), within(LONG)).await.unwrap();
    assert_eq!(served.served_by.as_str(), "n2");
    assert_eq!(setup.scripts[0].requests(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreachable_primary_is_skipped() {
    let mut setup =
        setup([Script::default(), Script::default(), Script::new([Reaction::Apply])]).await;
    let key = key_of(&setup.router, &[2, 3]);
    drop(setup.listeners.remove(0));
    let served = setup.router.write(put(&key), within(LONG)).await.unwrap();
    assert_eq!(served.served_by.as_str(), "n3");
}

#[tokio::test]
async fn without_a_leader_a_write_is_rejected_as_not_applied() {
    let _clock = TestClock::idle_time_of_all_threads();

    let setup = setup([Script::default(), Script::default(), Script::default()]).await;
    let key = key_of(&setup.router, &[2]);
    let began = Instant::now();
    let error = setup.router.write(put(&key), within(SHORT)).await.unwrap_err();
    assert_matches!(error, RequestError::NoLeader { .. });
    assert_eq!(error.outcome(), Outcome::NotApplied);
    assert!(began.elapsed() < SHORT + Duration::from_secs(1));
    assert!(setup.scripts.iter().all(|script| (2..40).contains(&script.requests())));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_requests_waiting_for_a_leaderless_partition_are_bounded() {
    let setup = setup([Script::default(), Script::default(), Script::default()]).await;
    let (router, key) = (&setup.router, key_of(&setup.router, &[2]));
    let others = router.outages.waiting.charge(router.outages.waiting.limit());
    let long_timeout = within(12 * LONG);
    let error = router.write(put(&key), long_timeout).await.unwrap_err();
    assert_matches!(error, RequestError::NoLeader { .. });
    assert!(Instant::now() + LONG < long_timeout.deadline, "the write waited until its deadline");

    drop(others);
    let partitions = [router.partition_of(&key).unwrap()];
    assert!(router.first_unavailable(&partitions).is_some());
    setup.scripts[1].reactions.lock().unwrap().push_back(Reaction::Apply);
    router.write(put(&key), within(LONG)).await.unwrap();
    assert_eq!(router.first_unavailable(&partitions), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_that_times_out_after_queuing_does_not_blame_the_leader() {
    let setup = setup([Script::default(), Script::default(), Script::default()]).await;
    let (router, skipped) = (&setup.router, BTreeSet::new());
    let range = KeyRange { keys_max: 1, bytes_max: 1, keys_only: true, ..KeyRange::default() };
    let list = |time| router.scan(range.clone(), ScanOrder::Key, &skipped, Instant::now() + time);
    let error = list(Duration::ZERO).await.unwrap_err();
    assert_matches!(error, RequestError::NoLeader { .. });

    let others = router.scans.try_acquire_many(SCANS_MAX as u32).unwrap();
    let mut queued = Box::pin(list(SHORT));
    let first_poll = queued.as_mut().now_or_never();
    drop(others);
    let listed = match first_poll {
        Some(listed) => listed,
        None => queued.await,
    };
    assert_eq!(listed, Err(RequestError::Overloaded(Overload::Scans)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_retries_until_there_is_a_leader() {
    let rejections = std::iter::repeat_with(|| Reaction::NotLeader(None)).take(40);
    let local_node = Script::new(rejections.chain([Reaction::Apply]));
    let setup = setup([local_node, Script::default(), Script::default()]).await;
    let key = key_of(&setup.router, &[2]);
    let served = setup.router.write(put(&key), within(LONG)).await.unwrap();
    assert_eq!(served.served_by.as_str(), "n1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_local_proposal_that_times_out_has_an_unknown_outcome() {
    let setup = setup([Script::new([Reaction::Hang]), Script::default(), Script::default()]).await;
    let key = key_of(&setup.router, &[1]);
    let error = setup.router.write(put(&key), within(SHORT)).await.unwrap_err();
    assert_eq!(error, RequestError::OutcomeUnknown);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idempotent_write_does_not_wait_for_a_hung_leader() {
    let hangs = || Script::new([Reaction::Hang]);
    let setup = setup([Script::default(), hangs(), Script::new([Reaction::Apply])]).await;
    let key = key_of(&setup.router, &[2, 3]);
    let served = setup.router.write(idempotent(&key), within(LONG)).await.unwrap();
    assert_eq!(served.served_by.as_str(), "n3");

    // If no other node can serve the retry, the outcome stays unknown.
    let setup = self::setup([Script::default(), hangs(), Script::default()]).await;
    let key = key_of(&setup.router, &[2, 3]);
    let error =
        setup.router.write(idempotent(&key), within(2 * ATTEMPT_TIMEOUT)).await.unwrap_err();
    assert_eq!(error, RequestError::OutcomeUnknown);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_overwritten_command_is_tried_again() {
    let local_node =
        Script::new([Reaction::Reject(Rejection::Overwritten), Reaction::NotLeader(Some(2))]);
    let setup = setup([local_node, Script::new([Reaction::Apply]), Script::default()]).await;
    let key = key_of(&setup.router, &[1, 2]);
    let served = setup.router.write(put(&key), within(LONG)).await.unwrap();
    assert_eq!(served.served_by.as_str(), "n2");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_overloaded_peer_fails_the_write_immediately() {
    let full = Script::new([Reaction::Reject(Rejection::Overloaded(Overload::WriteQueue))]);
    let setup = setup([Script::default(), full, Script::new([Reaction::Apply])]).await;
    let key = key_of(&setup.router, &[2]);
    let error = setup.router.write(put(&key), within(LONG)).await.unwrap_err();
    assert_eq!(error, RequestError::Overloaded(Overload::WriteQueue));
    assert_eq!(setup.scripts[2].requests(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idempotent_write_is_shed_only_with_its_whole_timeout() {
    for (rejections, is_applied) in [(1, true), (2, false)] {
        let rejections =
            (0..rejections).map(|_| Reaction::Reject(Rejection::Overloaded(Overload::WriteQueue)));
        let leader = Script::new(rejections.chain([Reaction::Apply]));
        let setup = setup([Script::default(), leader, Script::default()]).await;
        let written =
            setup.router.write(idempotent(&key_of(&setup.router, &[2])), within(LONG)).await;
        assert_eq!(
            written.err(),
            (!is_applied).then_some(RequestError::Overloaded(Overload::WriteQueue))
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_direct_write_is_executed_here_or_rejected() {
    let local_node = Script::new([Reaction::NotLeader(Some(3)), Reaction::Apply]);
    let setup = setup([local_node, Script::new([Reaction::Apply]), Script::default()]).await;
    let key = key_of(&setup.router, &[2]);
    let direct = RequestOptions { direct: true, ..within(LONG) };
    let error = setup.router.write(put(&key), direct).await.unwrap_err();
    let RequestError::NotLeader { leader, owners, .. } = error else { panic!("{error:?}") };
    assert_eq!(leader, Some(NodeId::from_u128(3)));
    assert_eq!(owners.len(), 3);
    setup.router.write(put(&key), direct).await.unwrap();
    assert_eq!(setup.scripts[1].requests(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_exceeds_a_limit_is_not_routed() {
    let setup = setup([Script::default(), Script::default(), Script::default()]).await;
    let key = key_of(&setup.router, &[2]);
    let long = put_value(&key, Bytes::from(vec![0; 1001]));
    let error = setup.router.write(long, within(LONG)).await.unwrap_err();
    assert_eq!(error, RequestError::ValueTooLarge { bytes: 1001, bytes_max: 1000 });
    let empty = put(&Bytes::new());
    let error = setup.router.write(empty, within(LONG)).await.unwrap_err();
    assert_eq!(error, RequestError::KeyLength { bytes: 0 });
    let long_key = Bytes::from(vec![b'k'; 4097]);
    let read = setup.router.read(long_key, Consistency::Stale, within(LONG)).await;
    assert_eq!(read.unwrap_err(), RequestError::KeyLength { bytes: 4097 });
    assert_eq!(setup.scripts.each_ref().map(Script::requests), [0, 0, 0]);
}
