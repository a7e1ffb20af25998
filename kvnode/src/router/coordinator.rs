//! Drives the [`Coordinator`] of each transaction that a client sends to this node.
//!
//! A transaction runs in a task of its own, so that it releases its locks even if its client
//! disconnects.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use kvcore::GroupId;
use kvcore::partition::transaction::{Failure, TransactionCommand};
use kvcore::partition::{self, Command, StoredResult, WriteOutcome, WriteResult};
use kvcore::transaction::recovery::LOCK_TTL;
use kvcore::transaction::{
    Action, Coordinator, IdSource, Outcome, Setback, Step, StepError, Transaction,
};
use metrics::{Counter, counter};
use placement::PartitionId;
use tokio::sync::oneshot;
use tokio::time::{sleep, sleep_until};

use super::lock_recovery::ForgetQueue;
use super::lock_wait::LockWait;
use super::request::Write;
use super::reservation::ReservationGuard;
use super::route::{ATTEMPT_TIMEOUT, no_leader};
use super::{RequestOptions, Router, Served};
use crate::replica::sizes::check_write;
use crate::rpc::error::RequestError;
use crate::runtime::clock;

/// Timeout for a step that releases locks or learns a decision. It outlasts an election, and may
/// outlast the request. Scaled with the election timeout.
pub(super) const CLEANUP_TIMEOUT: Duration = Duration::from_secs(3);
/// The least time between two attempts of a step that a leader has not queued behind a lock.
const RESEND_INTERVAL_MIN: Duration = Duration::from_millis(20);

/// A coordinator's outcome, with the reservation that it has acquired.
type Response = Result<(Outcome, Option<ReservationGuard>), RequestError>;

/// What the transactions of a node share.
#[derive(Debug)]
pub(super) struct Coordination {
    ids: IdSource,
    pub to_forget: ForgetQueue,
    committed: Counter,
}

impl Default for Coordination {
    fn default() -> Self {
        let (ids, to_forget) = Default::default();
        Self { ids, to_forget, committed: transactions_total("committed") }
    }
}

fn transactions_total(outcome: &'static str) -> Counter {
    counter!("ringkv_transactions_total", "outcome" => outcome)
}

impl Router {
    /// Executes a transaction of at least one operation. Its outcome has the form of an atomic
    /// batch's.
    ///
    /// # Errors
    /// [`RequestError::outcome`] shows whether the transaction may have been applied.
    pub async fn execute_transaction(
        self: &Arc<Self>,
        transaction: Transaction,
        deadline: Instant,
    ) -> Result<Served<WriteOutcome>, RequestError> {
        let is_short = deadline < Instant::now() + self.node.view().scaled(ATTEMPT_TIMEOUT);
        let served = match self.execute_checked(transaction, deadline).await {
            Err(RequestError::NoLeader { partition })
                if is_short && self.first_unavailable(&[partition]).is_none() =>
            {
                Err(RequestError::TimedOut)
            }
            served => served,
        };
        let outcome = match served.as_ref().map(|served| &served.value) {
            Ok(WriteOutcome::Completed { is_replay: true, .. }) => "replayed",
            Ok(WriteOutcome::Completed { stored_result: StoredResult::Batch(_), .. }) => {
                self.coordination.committed.increment(1);
                return served;
            }
            Ok(WriteOutcome::Completed { .. }) => "failed",
            Err(RequestError::OutcomeUnknown) => "unknown",
            Ok(_) | Err(_) => "rejected",
        };
        transactions_total(outcome).increment(1);
        served
    }

    /// Executes a transaction without an idempotency key, in place of a reservation if there is one.
    pub(super) async fn execute_reserved(
        self: &Arc<Self>,
        transaction: Transaction,
        reservation: Option<ReservationGuard>,
        deadline: Instant,
    ) -> Result<Outcome, RequestError> {
        let is_read_only = transaction.is_read_only();
        let outcome = match reservation {
            None if is_read_only => self.read_transaction(transaction.writes, deadline).await,
            reservation => self.coordinate(transaction, reservation, deadline).await,
        };
        match outcome {
            Ok(Outcome::Committed(_)) => self.coordination.committed.increment(1),
            Ok(Outcome::Failed(_)) => {}
            Ok(Outcome::Unknown) if is_read_only => return Err(RequestError::Overloaded),
            Ok(Outcome::Unknown) => transactions_total("unknown").increment(1),
            Ok(_) | Err(_) => transactions_total("rejected").increment(1),
        }
        outcome
    }

    async fn execute_checked(
        self: &Arc<Self>,
        transaction: Transaction,
        deadline: Instant,
    ) -> Result<Served<WriteOutcome>, RequestError> {
        let writes = transaction.writes.clone();
        writes.iter().try_for_each(|write| check_write(write, self.store.value_bytes_max))?;
        let outcome = match transaction.is_read_only() {
            true => self.read_transaction(transaction.writes, deadline).await?,
            false => self.coordinate(transaction, None, deadline).await?,
        };
        let completed =
            |stored_result, is_replay| WriteOutcome::Completed { stored_result, is_replay };
        let outcome = match outcome {
            Outcome::Committed(results) => completed(StoredResult::Batch(results), false),
            Outcome::Failed(Failure { position, result }) => {
                completed(StoredResult::BatchAborted { position, result }, false)
            }
            Outcome::Replayed(StoredResult::Batch(results)) => completed(
                StoredResult::Batch(self.read_again(&writes, results, deadline).await),
                true,
            ),
            Outcome::Replayed(stored_result) => completed(stored_result, true),
            Outcome::Rejected(error) => WriteOutcome::Rejected(error),
            Outcome::ReadLimit => return Err(RequestError::ReadTooLarge),
            Outcome::NotApplied(_) => return Err(RequestError::Overloaded),
            Outcome::Unknown => return Err(RequestError::OutcomeUnknown),
        };
        // An error names the partition of the operation that has failed.
        let position = match &outcome {
            WriteOutcome::Completed {
                stored_result: StoredResult::BatchAborted { position, .. },
                ..
            } => *position as usize,
            _ => 0,
        };
        let partition = self.partition_of(&writes.get(position).unwrap_or(&writes[0]).key)?;
        Ok(self.served(outcome, partition, self.node.id(), None))
    }

    /// Puts the current values into the results of a replay, whose record has none.
    async fn read_again(
        self: &Arc<Self>,
        writes: &[partition::Write],
        mut results: Vec<WriteResult>,
        deadline: Instant,
    ) -> Vec<WriteResult> {
        let is_read = |write: &&partition::Write| write.action == partition::Action::Read;
        let reads: Vec<_> = writes.iter().filter(is_read).cloned().collect();
        if reads.is_empty() {
            return results;
        }
        let mut values = match self.read_transaction(reads, deadline).await {
            Ok(Outcome::Committed(values)) => values.into_iter(),
            Ok(_) | Err(_) => Vec::new().into_iter(),
        };
        for (result, _) in results.iter_mut().zip(writes).filter(|(_, write)| is_read(write)) {
            *result = values.next().unwrap_or(WriteResult::ReadSkipped);
        }
        results
    }

    /// Runs two-phase commit. A partition that does not serve the transaction yields its error.
    pub(super) async fn coordinate(
        self: &Arc<Self>,
        transaction: Transaction,
        reservation: Option<ReservationGuard>,
        deadline: Instant,
    ) -> Result<Outcome, RequestError> {
        let view = self.view().ok_or(RequestError::NotInitialised)?;
        let bytes = transaction.writes.iter().map(partition::Write::size).sum();
        let partition_of = |key: &[u8]| view.ring.partition_of(key);
        let mut coordinator =
            Coordinator::new(transaction, partition_of, self.lock_ttl_ms(), self.store.faults);
        if let Some(reservation) = reservation {
            coordinator = reservation.pass_to(coordinator);
        }
        Ok(self.drive(coordinator, bytes, deadline).await?.0)
    }

    /// Drives a coordinator whose operations have `bytes` bytes, and waits for its response.
    pub(super) async fn drive(
        self: &Arc<Self>,
        coordinator: Coordinator,
        bytes: usize,
        deadline: Instant,
    ) -> Response {
        let (router, (client, response)) = (Arc::clone(self), oneshot::channel());
        tokio::spawn(async move {
            let run = Run {
                router: &router,
                coordinator,
                client: Some(client),
                deadline,
                bytes,
                step_timeout: router.node.view().scaled(ATTEMPT_TIMEOUT),
                pending: FuturesUnordered::new(),
                errors: BTreeMap::new(),
                lock_wait: LockWait::default(),
            };
            run.drive().await;
        });
        response.await.unwrap_or(Err(RequestError::OutcomeUnknown))
    }

    pub(super) fn lock_ttl_ms(&self) -> u64 {
        u64::try_from(self.node.view().scaled(LOCK_TTL).as_millis()).unwrap_or(u64::MAX)
    }

    /// Executes a command on a partition's leader.
    pub(super) async fn send(
        &self,
        partition: PartitionId,
        command: Command,
        deadline: Instant,
    ) -> Result<WriteOutcome, RequestError> {
        let (group, options) =
            (GroupId::of_partition(partition), RequestOptions { direct: false, deadline });
        Ok(self.route(group, Write { partition, command }, options).await?.0.outcome)
    }

    pub(super) fn cleanup_deadline(&self) -> Instant {
        Instant::now() + self.node.view().scaled(CLEANUP_TIMEOUT)
    }
}

/// One transaction in progress.
struct Run<'a> {
    router: &'a Arc<Router>,
    coordinator: Coordinator,
    client: Option<oneshot::Sender<Response>>,
    deadline: Instant,
    bytes: usize,
    /// Timeout for a prepare or commit. It is short, because the transaction's other keys stay
    /// locked meanwhile, and doubles whenever a partition misses it.
    step_timeout: Duration,
    pending: FuturesUnordered<BoxFuture<'a, Completion>>,
    /// The last error of each partition.
    errors: BTreeMap<PartitionId, RequestError>,
    lock_wait: LockWait,
}

/// The end of something that a transaction has waited for.
enum Completion {
    Response(Step, Result<WriteOutcome, RequestError>),
    /// The next attempt may begin, unless this partition's error ends the request.
    Paused(PartitionId, Result<(), RequestError>, Option<LockWait>),
    Released,
}

impl Run<'_> {
    async fn drive(mut self) {
        let partitions: Vec<_> = self.coordinator.partitions().collect();
        match self.router.first_failing(&partitions).filter(|_| partitions.len() > 1) {
            Some(partition) => self.wait_for_leader(partition),
            None => self.begin(),
        }
        let mut cutoff = std::pin::pin!(sleep_until(clock::cutoff(self.deadline).into()));
        let mut has_timed_out = false;
        loop {
            tokio::select! {
                biased;
                completion = self.pending.next() => match completion {
                    Some(completion) => self.complete(completion),
                    None => return,
                },
                () = &mut cutoff, if !has_timed_out => {
                    has_timed_out = true;
                    let actions = self.coordinator.time_out();
                    self.execute(actions);
                }
            }
        }
    }

    fn begin(&mut self) {
        // Nobody waits for the outcome if the client has disconnected.
        let actions = match self.client.as_ref().is_none_or(oneshot::Sender::is_closed) {
            true => self.coordinator.time_out(),
            false => {
                let id = self.router.coordination.ids.next(self.router.clock_ms(), rand::random());
                self.coordinator.begin(id)
            }
        };
        self.execute(actions);
    }

    fn complete(&mut self, completion: Completion) {
        match completion {
            Completion::Response(step, response) => {
                let response = response.map_err(|error| {
                    let kind = step_error(&error);
                    self.errors.insert(step.partition, error);
                    kind
                });
                let actions = self.coordinator.on_response(step, response);
                self.execute(actions);
            }
            Completion::Paused(partition, paused, lock_wait) => {
                if let Some(lock_wait) = lock_wait {
                    self.lock_wait = lock_wait;
                }
                let Err(error) = paused else { return self.begin() };
                self.errors = BTreeMap::from([(partition, error)]);
                let actions = self.coordinator.time_out();
                self.execute(actions);
            }
            Completion::Released => {}
        }
    }

    fn execute(&mut self, actions: Vec<Action>) {
        let router = self.router;
        for action in actions {
            match action {
                Action::Send { step, command } => self.send(step, command),
                Action::Release { partition, command } => self.pending.push(Box::pin(async move {
                    // If this fails, the partition's leader recovers the locks.
                    let _ = router.send(partition, command, router.cleanup_deadline()).await;
                    Completion::Released
                })),
                Action::Retry { partition, setback } => self.retry(partition, setback),
                Action::Respond(outcome) => self.respond(outcome),
                Action::Forget { home, id } => router.coordination.to_forget.push(home, id),
            }
        }
    }

    fn send(&mut self, step: Step, command: Command) {
        let (router, began) = (self.router, Instant::now());
        let step_deadline = self.deadline.min(began + self.step_timeout);
        let (deadline, may_wait) = match &command {
            Command::Transaction(TransactionCommand::Prepare(it)) => (step_deadline, it.may_wait),
            Command::Transaction(TransactionCommand::Commit(_)) => {
                let may_time_out = self.coordinator.survives_lost_commit();
                (if may_time_out { step_deadline } else { self.deadline }, true)
            }
            _ => (router.cleanup_deadline(), false),
        };
        self.pending.push(Box::pin(async move {
            let response = router.send(step.partition, command, deadline).await;
            // The coordinator sends the step again immediately.
            let is_resent = match &response {
                Err(RequestError::Locked { is_overdue, .. }) => may_wait && !is_overdue,
                Err(RequestError::NoLeader { .. } | RequestError::OutcomeUnknown) => true,
                Ok(_) | Err(_) => false,
            };
            if is_resent {
                sleep(RESEND_INTERVAL_MIN.saturating_sub(began.elapsed())).await;
            }
            Completion::Response(step, response)
        }));
    }

    fn retry(&mut self, partition: PartitionId, setback: Setback) {
        counter!("ringkv_transaction_retries_total", "cause" => setback.name()).increment(1);
        let (router, bytes, deadline) = (self.router, self.bytes, self.deadline);
        match setback {
            Setback::Conflict | Setback::Aborted => self.begin(),
            Setback::BelowFloor { floor_ms } => {
                router.coordination.ids.note_floor(floor_ms, router.clock_ms());
                self.begin();
            }
            Setback::OverdueLock => {
                let mut wait = std::mem::take(&mut self.lock_wait);
                self.pending.push(Box::pin(async move {
                    let paused =
                        router.wait_for_lock(&mut wait, (partition, true), bytes, deadline).await;
                    Completion::Paused(partition, paused, Some(wait))
                }));
            }
            Setback::Unavailable => {
                self.step_timeout *= 2;
                self.wait_for_leader(partition);
            }
        }
    }

    /// Waits, without any locks, until a partition has a leader.
    fn wait_for_leader(&mut self, partition: PartitionId) {
        let (router, bytes, deadline) = (self.router, self.bytes, self.deadline);
        self.errors = BTreeMap::from([(partition, no_leader(GroupId::of_partition(partition)))]);
        self.pending.push(Box::pin(async move {
            let status = router.transaction_status(partition, false, (bytes, deadline)).await;
            Completion::Paused(partition, status.map(drop), None)
        }));
    }

    fn respond(&mut self, outcome: Outcome) {
        let response = match outcome {
            Outcome::NotApplied(partition) => {
                let error = self.errors.remove_entry(&partition).or_else(|| self.errors.pop_last());
                Err(match error {
                    // The step may have been applied, but the transaction is aborted.
                    Some((partition, RequestError::OutcomeUnknown)) => {
                        no_leader(GroupId::of_partition(partition))
                    }
                    Some((_, error)) => error,
                    None => RequestError::TimedOut,
                })
            }
            outcome => {
                let guard = |it| ReservationGuard::new(Arc::clone(self.router), it);
                Ok((outcome, self.coordinator.take_reservation().map(guard)))
            }
        };
        // The client may have disconnected.
        let _ = self.client.take().map(|client| client.send(response));
    }
}

/// Tells a coordinator what a request's error means for its step.
pub(super) fn step_error(error: &RequestError) -> StepError {
    match error {
        RequestError::OutcomeUnknown => StepError::Unknown,
        RequestError::Locked { is_overdue, .. } => StepError::Locked { is_overdue: *is_overdue },
        RequestError::NoLeader { .. } | RequestError::NotLeader { .. } => StepError::Unavailable,
        RequestError::NotInitialised
        | RequestError::NoClusterLeader
        | RequestError::Overloaded
        | RequestError::Throttled(_)
        | RequestError::KeyLength { .. }
        | RequestError::ValueTooLarge { .. }
        | RequestError::BatchTooLarge
        | RequestError::ReadTooLarge
        | RequestError::TimedOut
        | RequestError::NoCut { .. }
        | RequestError::CutFailed { .. }
        | RequestError::RateLimited(_)
        | RequestError::ContentTypeTooLong { .. }
        | RequestError::DiskFull
        | RequestError::ReadOnly { .. }
        | RequestError::Storage { .. }
        | RequestError::ShuttingDown => StepError::Rejected,
    }
}
