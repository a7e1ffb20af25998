//! Runs the rounds against a scripted network and clock.
#![expect(
    clippy::disallowed_types,
    reason = "a runtime must be `Sync`, although one thread uses it"
)]

use std::cell::RefCell;
use std::pin::Pin;
use std::sync::Mutex;
use std::task::{Context, Waker};

use futures_channel::mpsc;
use futures_util::FutureExt;

use super::*;
use crate::configuration::{Configuration, Member};
use crate::faults::Faults;
use crate::ids::{ReplicaId, Term};
use crate::level::Level;
use crate::transaction::runtime::Observation;

const TERM: Term = Term(7);
/// Replica N is on node N.
const LEADER: u64 = 1;

struct Request {
    to: NodeId,
    partitions: Vec<PartitionId>,
    reply: oneshot::Sender<Confirmations>,
}

struct Network {
    now: Mutex<Instant>,
    requests: Mutex<Vec<Request>>,
}

impl Runtime for Network {
    fn now(&self) -> Instant {
        *self.now.lock().unwrap()
    }

    /// The test polls again after it has moved the clock.
    fn sleep_until(&self, at: Instant) -> impl Future<Output = ()> + Send {
        poll_fn(move |_| if self.now() >= at { Poll::Ready(()) } else { Poll::Pending })
    }

    fn scaled(&self, time: Duration) -> Duration {
        time
    }

    fn level(&self) -> Level {
        Level::NEWEST
    }

    fn faults(&self) -> Faults {
        Faults::NONE
    }

    fn observe(&self, _: Observation) {}
}

impl Voters for Network {
    async fn request_confirmations(
        &self,
        to: NodeId,
        partitions: Vec<PartitionId>,
        _: Instant,
    ) -> Option<Confirmations> {
        let (reply, response) = oneshot::channel();
        self.requests.lock().unwrap().push(Request { to, partitions, reply });
        response.await.ok()
    }
}

struct Rounds {
    network: Arc<Network>,
    batches: mpsc::UnboundedSender<Vec<WaitingRead>>,
    task: RefCell<Pin<Box<dyn Future<Output = ()>>>>,
}

impl Rounds {
    #[expect(clippy::disallowed_methods, reason = "only differences from it are used")]
    fn new() -> Self {
        let network = Network { now: Mutex::new(Instant::now()), requests: Mutex::default() };
        let network = Arc::new(network);
        let (batches, queue) = mpsc::unbounded();
        let node = Arc::clone(&network);
        let task = RefCell::new(async move { run(&*node, queue).await }.boxed_local());
        Self { network, batches, task }
    }

    fn poll(&self) {
        let polled = self.task.borrow_mut().poll_unpin(&mut Context::from_waker(Waker::noop()));
        assert!(polled.is_pending());
    }

    fn pass(&self, time: Duration) {
        *self.network.now.lock().unwrap() += time;
        self.poll();
    }

    /// Submits one read for each configuration, in as many partitions.
    fn read<const N: usize>(&self, groups: [&Configuration; N]) -> [oneshot::Receiver<()>; N] {
        let mut reads = Vec::new();
        let receivers = groups.map(|configuration| {
            let quorum = Arc::new(Quorum::new(ReplicaId(LEADER), TERM, configuration));
            let (read, receiver) = WaitingRead::new(PartitionId::new(reads.len() as u32), quorum);
            reads.push(read);
            receiver
        });
        self.batches.unbounded_send(reads).unwrap();
        self.poll();
        receivers
    }

    /// Takes the new requests, which must be for exactly these nodes.
    #[track_caller]
    fn sent_to<const N: usize>(&self, nodes: [u64; N]) -> [Request; N] {
        let requests = std::mem::take(&mut *self.network.requests.lock().unwrap());
        assert_eq!(Vec::from_iter(requests.iter().map(|it| it.to)), nodes.map(node));
        requests.try_into().ok().unwrap()
    }

    fn confirm(&self, request: Request) {
        let confirmation = confirmation(request.to.as_u128() as u64);
        self.respond(request, Some(confirmation));
    }

    fn respond(&self, request: Request, confirmation: Option<LeaderConfirmation>) {
        let _ = request.reply.send(vec![confirmation; request.partitions.len()]);
        self.poll();
    }
}

fn node(number: u64) -> NodeId {
    NodeId::from_u128(number.into())
}

fn confirmation(replica: u64) -> LeaderConfirmation {
    LeaderConfirmation { replica: ReplicaId(replica), leader: ReplicaId(LEADER), term: TERM }
}

fn voters(numbers: &[u64]) -> Configuration {
    let member = |&number: &u64| Member { replica: ReplicaId(number), node: node(number) };
    Configuration::of_voters(&Vec::from_iter(numbers.iter().map(member)))
}

fn is_confirmed(read: &mut oneshot::Receiver<()>) -> bool {
    read.try_recv().expect("the read has fallen back to the core").is_some()
}

#[test]
fn one_request_confirms_all_partitions_and_later_rounds_ask_only_the_fastest_node() {
    let rounds = Rounds::new();
    let three = voters(&[1, 2, 3]);

    let mut reads = rounds.read([&three; 40]);
    let [_silent, fast] = rounds.sent_to([2, 3]);
    assert_eq!(fast.partitions.len(), 40);
    assert!(!reads.iter_mut().any(is_confirmed));
    rounds.confirm(fast);
    assert!(reads.iter_mut().all(is_confirmed));

    let [mut read] = rounds.read([&three]);
    let [request] = rounds.sent_to([3]);
    rounds.confirm(request);
    assert!(is_confirmed(&mut read));

    rounds.pass(PROBE_INTERVAL);
    let _read = rounds.read([&three]);
    rounds.sent_to([2, 3]);
}

#[test]
fn a_node_that_falls_silent_is_hedged_once_and_then_avoided() {
    let rounds = Rounds::new();
    let three = voters(&[1, 2, 3]);
    let _first = rounds.read([&three]);
    let [fast, _slow] = rounds.sent_to([2, 3]);
    rounds.confirm(fast);

    let [mut read] = rounds.read([&three]);
    let _silent = rounds.sent_to([2]);
    rounds.pass(HEDGE_DELAY);
    let [hedge] = rounds.sent_to([3]);
    rounds.confirm(hedge);
    assert!(is_confirmed(&mut read));

    let _read = rounds.read([&three]);
    let [_silent, request] = rounds.sent_to([2, 3]);
    rounds.confirm(request);
    let _read = rounds.read([&three]);
    rounds.sent_to([3]);
}

#[test]
fn a_response_confirms_no_read_that_arrived_after_its_round_began() {
    let rounds = Rounds::new();
    let three = voters(&[1, 2, 3]);
    let [mut early] = rounds.read([&three]);
    let [for_early, _] = rounds.sent_to([2, 3]);

    let [mut late] = rounds.read([&three]);
    rounds.confirm(for_early);

    assert!(is_confirmed(&mut early));
    assert!(!is_confirmed(&mut late));
}

#[test]
fn a_partition_without_a_majority_delays_no_other() {
    let rounds = Rounds::new();
    let healthy = voters(&[1, 2, 3]);
    let [mut stuck, mut beside] = rounds.read([&voters(&[1, 4, 5]), &healthy]);
    let [request, _slow, _silent, _also_silent] = rounds.sent_to([2, 3, 4, 5]);
    rounds.confirm(request);
    assert!(is_confirmed(&mut beside));

    let [mut later] = rounds.read([&healthy]);
    rounds.pass(HEDGE_DELAY);
    let [request] = rounds.sent_to([2]);
    rounds.confirm(request);

    assert!(is_confirmed(&mut later));
    assert!(!is_confirmed(&mut stuck));
}

#[test]
fn only_the_asked_voter_in_the_leaders_term_counts() {
    let valid = confirmation(2);
    for wrong in [
        None,
        Some(LeaderConfirmation { term: Term(8), ..valid }),
        Some(LeaderConfirmation { term: Term(6), ..valid }),
        Some(LeaderConfirmation { leader: ReplicaId(3), ..valid }),
        Some(confirmation(3)),
        Some(confirmation(LEADER)),
        Some(confirmation(9)),
    ] {
        let rounds = Rounds::new();
        let [mut read] = rounds.read([&voters(&[1, 2, 3])]);
        let [request, lost] = rounds.sent_to([2, 3]);

        rounds.respond(request, wrong);
        assert!(!is_confirmed(&mut read), "{wrong:?}");

        drop(lost);
        rounds.poll();
        assert!(read.try_recv().is_err(), "the read falls back to the core");
    }
}

#[test]
fn a_joint_configuration_needs_both_majorities_and_learners_do_not_count() {
    let ids = |numbers: &[u64]| numbers.iter().copied().map(ReplicaId).collect();
    let joint = Configuration {
        voters: ids(&[1, 4, 5]),
        voters_outgoing: ids(&[1, 2, 3]),
        learners: ids(&[6]),
        ..voters(&[1, 2, 3, 4, 5, 6])
    };
    let rounds = Rounds::new();
    let [mut read] = rounds.read([&joint]);
    let [outgoing, _slow, incoming, other_incoming] = rounds.sent_to([2, 3, 4, 5]);

    rounds.confirm(incoming);
    rounds.confirm(other_incoming);
    assert!(!is_confirmed(&mut read));

    rounds.confirm(outgoing);
    assert!(is_confirmed(&mut read));
}

#[test]
fn five_voters_need_two_followers() {
    let rounds = Rounds::new();
    let [mut read] = rounds.read([&voters(&[1, 2, 3, 4, 5])]);
    let [first, second, _slow, _slower] = rounds.sent_to([2, 3, 4, 5]);

    rounds.confirm(first);
    assert!(!is_confirmed(&mut read));

    rounds.confirm(second);
    assert!(is_confirmed(&mut read));
}
