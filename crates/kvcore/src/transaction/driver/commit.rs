//! Drives a [`Coordinator`].
//!
//! A transaction runs in a task of its own, so that it releases its locks even if its client
//! disconnects.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_channel::oneshot;
use futures_util::future::{BoxFuture, Either, FutureExt, join_all, select};
use futures_util::stream::{FuturesUnordered, StreamExt};
use placement::PartitionId;

use super::latches::Latch;
use super::read_budget::ReadBudget;
use super::{
    ATTEMPT_TIMEOUT, Allowance, BACKOFF_MAX, BACKOFF_MIN, CallError, Cluster, LockWait,
    admission_deadline, cleanup,
};
use crate::boxing::pin_in_place;
use crate::partition::transaction::{Priority, TransactionCommand, TransactionId, lock_hash};
use crate::partition::{Command, Write, WriteOutcome};
use crate::stamp::Stamp;
use crate::transaction::recovery::LOCK_TTL;
use crate::transaction::runtime::{Observation, cutoff, millis, timeout_at};
use crate::transaction::{
    Action, Coordinator, Outcome, Reservation, Setback, Step, StepError, Transaction,
};

/// The least time between two attempts of a step that a leader has not queued behind a lock.
const RESEND_INTERVAL_MIN: Duration = Duration::from_millis(20);
/// The steps of a wide transaction queue behind each other, so they get another timeout for each
/// multiple of this many partitions.
const PARTITIONS_PER_TIMEOUT: usize = 200;
/// A waiting transaction renews its locks after this part of their TTL. A renewal costs a log entry
/// in each participant, so transactions that are merely slow must not add that to a busy cluster.
const RENEWAL_PERCENT: u32 = 70;

/// A larger transaction takes a latch even if it has one participant. A wait on that leader would count
/// as load on this node.
const UNLATCHED_OPERATIONS_MAX: usize = 16;

/// A coordinator's outcome, with the reservation that it has acquired.
type Response<C> = Result<(Outcome, Option<ReservationGuard<C>>), <C as Cluster>::Error>;

/// A reservation that is released when it is dropped.
pub struct ReservationGuard<C: Cluster> {
    cluster: Arc<C>,
    reservation: Option<Reservation>,
}

impl<C: Cluster> Drop for ReservationGuard<C> {
    fn drop(&mut self) {
        let Some(reservation) = self.reservation.take() else { return };
        let cluster = Arc::clone(&self.cluster);
        self.cluster.spawn(Box::pin(async move {
            let send = |(partition, command)| cleanup::release(&*cluster, partition, command);
            join_all(reservation.release().map(send)).await;
        }));
    }
}

/// Locks the keys of `reads`. Returns the reservation if the outcome is [`Outcome::Committed`].
pub async fn reserve<C: Cluster>(
    cluster: &Arc<C>,
    reads: Vec<Write>,
    deadline: Instant,
) -> Response<C> {
    let bytes = reads.iter().map(Write::size).sum();
    let ttl_ms = millis(cluster.scaled(LOCK_TTL));
    let coordinator = Coordinator::reserving(reads, cluster.partitioner()?, ttl_ms);
    spawn(cluster, coordinator, bytes, deadline.into()).await
}

/// Runs two-phase commit. A partition that does not serve the transaction yields its error.
pub(super) async fn coordinate<C: Cluster>(
    cluster: &Arc<C>,
    transaction: Transaction,
    reservation: Option<ReservationGuard<C>>,
    allowance: &Allowance,
) -> Result<Outcome, C::Error> {
    let bytes = transaction.writes.iter().map(Write::size).sum();
    let ttl_ms = millis(cluster.scaled(LOCK_TTL));
    let mut coordinator =
        Coordinator::new(transaction, cluster.partitioner()?, ttl_ms, cluster.faults());
    if allowance.is_pipeline {
        coordinator.allow_partial_effect();
    }

    if let Some(reservation) = reservation.and_then(|mut guard| guard.reservation.take()) {
        coordinator = coordinator.replacing(reservation);
    } else if coordinator.may_move_home() {
        // The home takes no locks, so its keys do not make transactions run one at a time.
        let keys: Vec<_> = coordinator.keys().map(|(it, key)| (it, lock_hash(key))).collect();
        let popular = cluster.with_state(|state| state.popularity.count(keys));
        if let Some(partition) = allowance.home.or(popular)
            && coordinator.move_home(partition)
        {
            cluster.observe(Observation::HomeMoved);
        }
    }
    Ok(spawn(cluster, coordinator, bytes, allowance.clone()).await?.0)
}

/// Drives a coordinator whose operations have `bytes` bytes, and waits for its response.
async fn spawn<C: Cluster>(
    cluster: &Arc<C>,
    coordinator: Coordinator,
    bytes: usize,
    allowance: Allowance,
) -> Response<C> {
    let owned = Arc::clone(cluster);
    let (client, response) = oneshot::channel();
    cluster.spawn(pin_in_place(move || async move {
        let mut run = Run {
            cluster: &owned,
            budget: ReadBudget::new(&*owned, coordinator.has_reads(), &allowance),
            coordinator,
            client: Some(client),
            deadline: allowance.deadline,
            stamp: allowance.stamp,
            bytes,
            step_timeout: owned.scaled(ATTEMPT_TIMEOUT),
            pending: FuturesUnordered::new(),
            errors: BTreeMap::new(),
            lock_wait: LockWait::default(),
            latch: None,
            is_queued: false,
            admit_until: admission_deadline(&*owned, allowance.deadline),
            preparing: None,
        };
        run.drive().await;
    }));
    response.await.unwrap_or(Ok((Outcome::Unknown, None)))
}

/// One transaction in progress.
struct Run<'a, C: Cluster> {
    cluster: &'a Arc<C>,
    coordinator: Coordinator,
    client: Option<oneshot::Sender<Response<C>>>,
    deadline: Instant,
    stamp: Option<Stamp>,
    bytes: usize,
    /// Timeout for a prepare or commit. It is short, because the transaction's other keys stay
    /// locked meanwhile, and doubles whenever a partition misses it.
    step_timeout: Duration,
    pending: FuturesUnordered<BoxFuture<'a, Completion<C>>>,
    /// The last error of each partition.
    errors: BTreeMap<PartitionId, C::Error>,
    lock_wait: LockWait<C>,
    budget: ReadBudget<C>,
    latch: Option<Latch>,
    /// Whether the transaction waits for memory. It keeps its latch, or the transactions behind it
    /// would take locks only to lose them.
    is_queued: bool,
    admit_until: Instant,
    /// The attempt that listens for the notice of a wound.
    preparing: Option<TransactionId>,
}

/// The end of something that a transaction has waited for.
enum Completion<C: Cluster> {
    Response(Step, Result<WriteOutcome, C::Error>),
    /// The next attempt may begin, unless this partition's error ends the request.
    Paused(PartitionId, Result<(), C::Error>),
    ReadsAdmitted(ReadBudget<C>),
    Wounded(TransactionId),
    Released,
}

impl<C: Cluster> Run<'_, C> {
    async fn drive(&mut self) {
        let cluster = &**self.cluster;
        let partitions: Vec<_> = self.coordinator.partitions().collect();
        self.step_timeout *= 1 + (partitions.len() / PARTITIONS_PER_TIMEOUT) as u32;
        let cutoff = cutoff(cluster.now(), self.deadline);

        if let Some(partition) = cluster.first_failing(&partitions).filter(|_| partitions.len() > 1)
        {
            self.wait_for_leader(partition);
        } else if self.acquire_latch().await {
            self.begin();
        } else {
            self.fail(partitions[0], C::Error::CONTENDED);
        }

        let next_timer = || {
            let renewal = cluster.now() + cluster.scaled(LOCK_TTL) * RENEWAL_PERCENT / 100;
            cluster.sleep_until(renewal.min(cutoff)).fuse()
        };
        let mut timer = pin!(next_timer());
        loop {
            if !self.coordinator.is_preparing() && !self.is_queued {
                self.stop_preparing();
            }
            match select(self.pending.next(), timer.as_mut()).await {
                Either::Left((Some(completion), _)) => self.complete(completion),
                Either::Left((None, _)) => break,
                Either::Right(_) if cluster.now() >= cutoff => self.time_out(),
                Either::Right(_) => {
                    let renewals = self.coordinator.renew();
                    self.execute(renewals);
                    timer.set(next_timer());
                }
            }
        }

        assert!(self.coordinator.is_done(), "nothing is outstanding for an unfinished transaction");
    }

    /// Waits until the node's earlier transactions on the same keys have their locks. Returns `false`
    /// if too little time remains.
    async fn acquire_latch(&mut self) -> bool {
        let cluster = &**self.cluster;
        let is_wide = self.coordinator.has_several_participants()
            || self.coordinator.keys().count() > UNLATCHED_OPERATIONS_MAX;
        if !is_wide {
            return true;
        }
        let keys = self.coordinator.keys_to_lock().map(lock_hash).collect();
        let (latch, granted) = cluster.with_state(|state| state.latches.acquire(keys));
        self.latch = Some(latch);
        let Some(granted) = granted else { return true };
        timeout_at(cluster, self.admit_until, granted).await.is_some()
    }

    fn stop_preparing(&mut self) {
        if let Some(latch) = self.latch.take() {
            self.cluster.with_state(|state| state.latches.release(latch));
        }
        if let Some(id) = self.preparing.take() {
            self.cluster.with_state(|state| state.preparing.remove(&id));
        }
    }

    fn listen_for_wound(&mut self, id: TransactionId) {
        let (sender, wounded) = oneshot::channel();
        let earlier = self.preparing.replace(id);
        self.cluster.with_state(|state| {
            earlier.and_then(|earlier| state.preparing.remove(&earlier));
            state.preparing.insert(id, sender);
        });
        self.pending.push(Box::pin(wounded.map(move |notice| match notice {
            Ok(()) => Completion::Wounded(id),
            Err(oneshot::Canceled) => Completion::Released,
        })));
    }

    fn begin(&mut self) {
        // Nobody waits for the outcome if the client has disconnected.
        if self.client.as_ref().is_none_or(oneshot::Sender::is_canceled) {
            return self.time_out();
        }
        self.is_queued = false;
        let now_ms = self.cluster.clock_ms();
        let random = self.cluster.random();
        let (id, sequence) = self.cluster.with_state(|state| {
            state.sequence += 1;
            (state.ids.next(now_ms, random), state.sequence)
        });

        let coordinator = self.cluster.node();
        self.coordinator.prioritize(Priority { timestamp_ms: now_ms, coordinator, sequence });
        if self.coordinator.has_several_participants() {
            self.listen_for_wound(id);
        }

        self.coordinator.limit_reads(self.budget.bytes);
        let actions = self.coordinator.begin(id);
        self.execute(actions);
    }

    fn time_out(&mut self) {
        self.is_queued = false;
        let actions = self.coordinator.time_out();
        self.execute(actions);
    }

    /// Ends a transaction that is between two attempts.
    fn fail(&mut self, partition: PartitionId, error: C::Error) {
        self.errors = BTreeMap::from([(partition, error)]);
        self.time_out();
    }

    fn complete(&mut self, completion: Completion<C>) {
        match completion {
            Completion::Response(step, response) => {
                let response = response.map_err(|error| {
                    let kind = error.kind();
                    self.errors.insert(step.partition, error);
                    kind
                });
                let actions = self.coordinator.on_response(step, response);
                self.execute(actions);
            }
            Completion::Paused(_, Ok(())) => self.begin(),
            Completion::Paused(partition, Err(error)) => self.fail(partition, error),
            Completion::Wounded(id) => {
                let actions = self.coordinator.on_wounded(id);
                self.execute(actions);
            }
            Completion::ReadsAdmitted(budget) => {
                self.budget = budget;
                self.begin();
            }
            Completion::Released => {}
        }
    }

    fn execute(&mut self, actions: Vec<Action>) {
        let cluster = &**self.cluster;
        for action in actions {
            match action {
                Action::Send { step, command } => self.send(step, command),
                Action::Release { partition, command } => {
                    self.pending.push(pin_in_place(move || {
                        cleanup::release(cluster, partition, command).map(|()| Completion::Released)
                    }));
                }
                Action::Retry { partition, setback } => self.retry(partition, setback),
                Action::Respond(outcome) => self.respond(outcome),
                Action::Forget { home, id } => cleanup::forget_later(cluster, home, id),
            }
        }
    }

    fn send(&mut self, step: Step, command: Command) {
        let cluster = &**self.cluster;
        let began = self.cluster.now();
        let step_deadline = self.deadline.min(began + self.step_timeout);
        let (deadline, may_wait) = match &command {
            // A call that times out would mark a healthy partition as failing. The coordinator
            // abandons this prepare at the request's deadline instead.
            Command::Transaction(TransactionCommand::Prepare(_)) => {
                (began + self.step_timeout.max(cluster.scaled(ATTEMPT_TIMEOUT)), true)
            }
            Command::Transaction(TransactionCommand::Commit(_)) => {
                let may_time_out = self.coordinator.survives_lost_commit();
                (if may_time_out { step_deadline } else { self.deadline }, true)
            }
            _ => (cleanup::deadline(cluster), false),
        };

        // Only the commit makes the transaction take effect. Its resolves must apply however late they are.
        let is_commit = matches!(command, Command::Transaction(TransactionCommand::Commit(_)));
        let stamped = (command, self.stamp.filter(|_| is_commit));

        let request_deadline = self.deadline;
        self.pending.push(pin_in_place(move || async move {
            let response =
                send_until_admitted(cluster, step.partition, stamped, deadline, request_deadline)
                    .await;

            // The coordinator sends the step again immediately.
            let is_resent = match response.as_ref().map_err(CallError::kind) {
                Err(StepError::Locked { is_overdue }) => may_wait && !is_overdue,
                Err(StepError::Unavailable | StepError::Unknown) => true,
                Ok(_) | Err(StepError::Rejected) => false,
            };
            if is_resent {
                cluster.sleep_until(began + RESEND_INTERVAL_MIN).await;
            }
            Completion::Response(step, response)
        }));
    }

    fn retry(&mut self, partition: PartitionId, setback: Setback) {
        let cluster = &**self.cluster;
        let bytes = self.bytes;
        let deadline = self.deadline;
        cluster.observe(Observation::Retry(setback));

        match setback {
            Setback::Conflict | Setback::Aborted => self.begin(),
            Setback::BelowFloor { floor_ms } => {
                let now_ms = cluster.clock_ms();
                cluster.with_state(|state| state.ids.note_floor(floor_ms, now_ms));
                self.begin();
            }
            Setback::OverdueLock => {
                match self.lock_wait.next_attempt(cluster, (partition, true), bytes, deadline) {
                    Ok(at) => {
                        let paused = move |()| Completion::Paused(partition, Ok(()));
                        self.pending.push(Box::pin(cluster.sleep_until(at).map(paused)));
                    }
                    Err(error) => self.fail(partition, error),
                }
            }
            Setback::NeedsMemory => {
                self.is_queued = true;
                let grown = self.budget.grow(cluster, 16 * self.budget.bytes);
                self.pending.push(Box::pin(grown.map(move |grown| match grown {
                    Ok(budget) => Completion::ReadsAdmitted(budget),
                    Err(error) => Completion::Paused(partition, Err(error)),
                })));
            }
            Setback::Unavailable => {
                let remaining = deadline.saturating_duration_since(cluster.now());
                self.step_timeout = (2 * self.step_timeout).min(remaining);
                self.wait_for_leader(partition);
            }
        }
    }

    /// Waits, without any locks, until a partition has a leader.
    fn wait_for_leader(&mut self, partition: PartitionId) {
        let error = C::Error::new(partition, StepError::Unavailable);
        self.errors = BTreeMap::from([(partition, error)]);
        let found = self.cluster.wait_for_leader(partition, self.bytes, self.deadline);
        self.pending.push(Box::pin(found.map(move |it| Completion::Paused(partition, it))));
    }

    fn respond(&mut self, outcome: Outcome) {
        // On an overloaded cluster, a wide transaction outlasts its locks' TTL although it is not stuck.
        let is_contention = |error: &C::Error| {
            error.kind() == StepError::Locked { is_overdue: true } && !self.lock_wait.is_stuck()
        };

        let response = if let Outcome::NotApplied(partition) = outcome {
            Err(match self.errors.remove_entry(&partition).or_else(|| self.errors.pop_last()) {
                // The step may have been applied, but the transaction is aborted.
                Some((partition, error)) if error.kind() == StepError::Unknown => {
                    C::Error::new(partition, StepError::Unavailable)
                }
                Some((_, error)) if is_contention(&error) => C::Error::CONTENDED,
                Some((_, error)) => error,
                None => C::Error::TIMED_OUT,
            })
        } else {
            let guard =
                |it| ReservationGuard { cluster: Arc::clone(self.cluster), reservation: Some(it) };
            Ok((outcome, self.coordinator.take_reservation().map(guard)))
        };
        // The client may have disconnected.
        let _ = self.client.take().map(|client| client.send(response));
    }
}

/// Sends a step, and repeats it while its leader is overloaded and the request has time. If any
/// rejection ended a transaction, a busy cluster would commit no wide transactions.
async fn send_until_admitted<C: Cluster>(
    cluster: &C,
    partition: PartitionId,
    (command, stamp): (Command, Option<Stamp>),
    mut step_deadline: Instant,
    request_deadline: Instant,
) -> Result<WriteOutcome, C::Error> {
    let repeat_until = admission_deadline(cluster, request_deadline);
    let mut backoff = BACKOFF_MIN;

    loop {
        let sent_at = cluster.now();
        let response = cluster.send_stamped(partition, command.clone(), stamp, step_deadline).await;

        let retry_at = cluster.now() + backoff;
        if retry_at >= repeat_until || !response.as_ref().is_err_and(CallError::is_overloaded) {
            return response;
        }

        cluster.sleep_until(retry_at).await;
        backoff = (2 * backoff).min(BACKOFF_MAX);

        // A leader that responds is not hung, so the step's timeout starts again.
        let restarted = step_deadline + (retry_at - sent_at);
        step_deadline = step_deadline.max(restarted.min(request_deadline));
    }
}
