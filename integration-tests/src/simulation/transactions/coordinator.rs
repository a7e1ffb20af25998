//! Drives the coordinators of transactions and cuts, and the two passes of read-only transactions.

use kvcore::partition::transaction::{CutId, TransactionCommand, TransactionId};
use kvcore::partition::{Command, Limits, Write, WriteOutcome};
use kvcore::transaction::cut::{CutAction, CutCoordinator, HOLD_TIMEOUT};
use kvcore::transaction::reads::{
    OPTIMISTIC_ATTEMPTS, Part, ReadOnlyTransaction, SnapshotRead, SnapshotRequest, SnapshotResponse,
};
use kvcore::transaction::recovery::LOCK_TTL;
use kvcore::transaction::{Action, Coordinator, Outcome, Setback, Step, StepError, Transaction};
use placement::PartitionId;

use super::router::{ATTEMPT_TIMEOUT, BACKOFF_MAX, BACKOFF_MIN, CLEANUP_TIMEOUT, Call, Served};
use super::tasks::{Oneshot, Pending, Task, join_all, next};
use crate::simulation::fixtures::partition_of;
use crate::simulation::profile::MILLIS;
use crate::simulation::world::{SimEvent, World};

/// The least time between two attempts of a step that has failed.
const RESEND_INTERVAL_MIN: u64 = 20 * MILLIS;
/// The commits per thousand around which the coordinator's power fails, in profiles with power
/// failures. The nemesis alone seldom hits those few milliseconds.
const POWER_FAILURES_PER_MILLE: u64 = 30;

/// One transaction in progress.
struct Run<'a> {
    task: &'a Task,
    request: usize,
    coordinator: Coordinator,
    client: Oneshot<Outcome>,
    deadline: u64,
    step_timeout: u64,
    backoff: u64,
    pending: Vec<Pending<'a, Completion>>,
}

/// The end of something that a transaction has waited for.
enum Completion {
    Response(Step, Result<WriteOutcome, StepError>),
    /// The next attempt may begin with this ID.
    Paused(TransactionId),
    TimedOut,
    Released,
}

/// The end of a step of a cut.
enum CutCompletion {
    Response(PartitionId, Result<WriteOutcome, StepError>),
    Drained(PartitionId, bool),
    Released,
}

impl Task {
    /// Runs two-phase commit in a task of its own, which may outlast the response.
    pub(super) async fn coordinate(
        &self,
        request: usize,
        transaction: Transaction,
        deadline: u64,
    ) -> Outcome {
        let (node, outcome) = (self.id.node, self.oneshot());
        let client = outcome.clone();
        self.update(move |world| {
            let (state, ttl_ms) = (&world.initial_state, LOCK_TTL.as_millis() as u64);
            let partition_of = |key: &[u8]| partition_of(state, key);
            let coordinator =
                Coordinator::new(transaction, partition_of, ttl_ms, world.setup.faults);
            world.spawn(node, async move |task| {
                let run = Run {
                    task: &task,
                    request,
                    coordinator,
                    client,
                    deadline,
                    step_timeout: ATTEMPT_TIMEOUT,
                    backoff: BACKOFF_MIN,
                    pending: Vec::new(),
                };
                run.drive().await;
            });
        });
        self.receive(outcome, deadline + CLEANUP_TIMEOUT).await.unwrap_or(Outcome::Unknown)
    }

    /// Executes a transaction that only reads and checks keys.
    pub(super) async fn read_transaction(
        &self,
        request: usize,
        writes: Vec<Write>,
        deadline: u64,
    ) -> Outcome {
        let (state, faults) =
            self.with(|world| (world.initial_state.clone(), world.setup.faults)).await;
        let transaction = ReadOnlyTransaction::new(writes.clone(), |it| partition_of(&state, it));
        let parts = transaction.parts();
        let share = Limits::BATCH_READ_BYTES_MAX / parts.len();
        for _ in 0..OPTIMISTIC_ATTEMPTS {
            let first = match self.pass(parts, |part| part.first_pass(share), deadline).await {
                Ok(Some(first)) => first,
                Ok(None) => break,
                Err(partition) => return Outcome::NotApplied(partition),
            };
            let outcome = transaction.evaluate(&first);
            if parts.len() == 1 || matches!(outcome, Outcome::Failed(_)) || faults.reads_unvalidated
            {
                return outcome;
            }
            let second = match self.pass(parts, Part::second_pass, deadline).await {
                Ok(Some(second)) => second,
                Ok(None) => break,
                Err(partition) => return Outcome::NotApplied(partition),
            };
            if first.iter().zip(&second).all(|(first, second)| first.is_unchanged_in(second)) {
                self.update(|world| world.counters.two_pass_reads += 1);
                return outcome;
            }
            self.update(|world| world.counters.two_pass_reads_repeated += 1);
        }
        self.update(|world| world.counters.reads_with_locks += 1);
        self.coordinate(request, Transaction { writes, idempotency_key: None }, deadline).await
    }

    /// Reads all parts concurrently. Returns `None` if their keys are contended.
    async fn pass(
        &self,
        parts: &[Part],
        request: impl Fn(&Part) -> SnapshotRequest,
        deadline: u64,
    ) -> Result<Option<Vec<SnapshotRead>>, PartitionId> {
        let calls = parts.iter().map(|part| (part.partition, Call::Snapshot(request(part))));
        let reads = calls.map(|(partition, call)| async move {
            match self.route(partition, call, deadline).await {
                Ok(Served::Snapshot(SnapshotResponse::Read(read))) => Ok(Some(read)),
                Ok(_) => Ok(None),
                Err(_) => Err(partition),
            }
        });
        join_all(reads).await.into_iter().collect()
    }

    /// Makes one attempt to take a cut. Returns whether it has succeeded.
    pub(super) async fn take_cut(&self, id: CutId, is_instant: bool) -> bool {
        let (state, faults) =
            self.with(|world| (world.initial_state.clone(), world.setup.faults)).await;
        let (partitions, hold_ms) =
            (|| state.ring.partition_bits().partitions(), HOLD_TIMEOUT.as_millis() as u64);
        // Hold nothing until every partition has a leader.
        let deadline = self.now() + CLEANUP_TIMEOUT;
        let leaders = partitions().map(|it| self.route(it, Call::ReadIndex, deadline));
        if join_all(leaders).await.iter().any(Result::is_err) {
            return false;
        }
        let deadline = self.now() + hold_ms * MILLIS;
        let (mut coordinator, mut actions) =
            CutCoordinator::start(id, partitions(), (hold_ms, is_instant), faults);
        let (mut pending, mut is_taken) = (Vec::<Pending<'_, _>>::new(), false);
        loop {
            for action in actions {
                match action {
                    CutAction::Send { partition, command } => pending.push(Box::pin(async move {
                        let response = self.send(partition, command, deadline).await;
                        CutCompletion::Response(partition, response)
                    })),
                    CutAction::Drain { partition } => pending.push(Box::pin(async move {
                        self.update(|world| world.counters.backup_drains += 1);
                        let is_drained = self.drain(partition, deadline).await.is_some();
                        CutCompletion::Drained(partition, is_drained)
                    })),
                    CutAction::Release { partition, command } => {
                        pending.push(Box::pin(async move {
                            // If this fails, the hold lapses.
                            let _ =
                                self.send(partition, command, self.now() + CLEANUP_TIMEOUT).await;
                            CutCompletion::Released
                        }))
                    }
                    CutAction::Finish(result) => is_taken = result.is_ok(),
                }
            }
            actions = match next(&mut pending).await {
                Some(CutCompletion::Response(partition, response)) => {
                    coordinator.on_response(partition, response)
                }
                Some(CutCompletion::Drained(partition, is_drained)) => {
                    coordinator.on_drained(partition, is_drained)
                }
                Some(CutCompletion::Released) => Vec::new(),
                None => return is_taken,
            };
        }
    }
}

impl Run<'_> {
    async fn drive(mut self) {
        let (task, deadline) = (self.task, self.deadline);
        self.begin_after(async {});
        self.pending.push(Box::pin(async move {
            task.sleep(deadline.saturating_sub(task.now())).await;
            Completion::TimedOut
        }));
        let mut timers = 1;
        while self.pending.len() > timers
            && let Some(completion) = next(&mut self.pending).await
        {
            let actions = match completion {
                Completion::Response(step, response) => {
                    self.coordinator.on_response(step, response)
                }
                Completion::Paused(id) => self.coordinator.begin(id),
                Completion::TimedOut => {
                    timers = 0;
                    self.coordinator.time_out()
                }
                Completion::Released => Vec::new(),
            };
            actions.into_iter().for_each(|action| self.execute(action));
        }
        assert!(self.coordinator.is_done(), "nothing is outstanding for {:?}", self.coordinator);
    }

    fn execute(&mut self, action: Action) {
        let (task, node) = (self.task, self.task.id.node);
        match action {
            Action::Send { step, command } => self.send(step, command),
            Action::Release { partition, command } => self.pending.push(Box::pin(async move {
                // If this fails, the partition's leader recovers the locks.
                let _ = task.send(partition, command, task.now() + CLEANUP_TIMEOUT).await;
                Completion::Released
            })),
            Action::Retry { partition, setback } => self.retry(partition, setback),
            Action::Respond(outcome) => {
                let client = self.client.clone();
                task.update(move |world| client.send(world, outcome));
            }
            Action::Forget { home, id } => {
                task.update(move |world| world.queue_forget(node, home, id));
            }
        }
    }

    fn send(&mut self, step: Step, command: Command) {
        let (task, node, began) = (self.task, self.task.id.node, self.task.now());
        let step_deadline = self.deadline.min(began + self.step_timeout);
        let (deadline, may_wait) = match &command {
            Command::Transaction(TransactionCommand::Prepare(it)) => (step_deadline, it.may_wait),
            Command::Transaction(TransactionCommand::Commit(_)) => {
                task.update(move |world| world.disrupt_commit(node));
                let may_time_out = self.coordinator.survives_lost_commit();
                (if may_time_out { step_deadline } else { self.deadline }, true)
            }
            Command::Transaction(TransactionCommand::Abort { .. }) => {
                task.update(|world| world.counters.commits_lost += 1);
                (began + CLEANUP_TIMEOUT, false)
            }
            _ => (began + CLEANUP_TIMEOUT, false),
        };
        self.pending.push(Box::pin(async move {
            let response = task.send(step.partition, command, deadline).await;
            let is_resent = match response {
                Err(StepError::Locked { is_overdue }) => may_wait && !is_overdue,
                Err(StepError::Unavailable | StepError::Unknown) => true,
                Ok(_) | Err(StepError::Rejected) => false,
            };
            if is_resent {
                task.sleep((began + RESEND_INTERVAL_MIN).saturating_sub(task.now())).await;
            }
            Completion::Response(step, response)
        }));
    }

    fn retry(&mut self, partition: PartitionId, setback: Setback) {
        let (task, node, deadline) = (self.task, self.task.id.node, self.deadline);
        match setback {
            Setback::Conflict => {
                task.update(|world| world.counters.transaction_conflicts += 1);
                self.begin_after(async {});
            }
            Setback::Aborted => self.begin_after(async {}),
            Setback::BelowFloor { floor_ms } => {
                task.update(move |world| {
                    world.counters.transactions_below_floor += 1;
                    let now_ms = world.cluster_ms(node);
                    world.local(node).ids.note_floor(floor_ms, now_ms);
                });
                self.begin_after(async {});
            }
            Setback::OverdueLock => {
                self.backoff = (2 * self.backoff).min(BACKOFF_MAX);
                self.begin_after(task.sleep(self.backoff));
            }
            Setback::Unavailable => {
                self.step_timeout = self.step_timeout.saturating_mul(2).min(deadline);
                self.begin_after(async move {
                    // The next attempt finds out whether there is a leader.
                    let _ = task.route(partition, Call::ReadIndex, deadline).await;
                });
            }
        }
    }
}

impl<'a> Run<'a> {
    /// Begins an attempt after a pause.
    fn begin_after(&mut self, pause: impl Future<Output = ()> + 'a) {
        let (task, node, request) = (self.task, self.task.id.node, self.request);
        self.pending.push(Box::pin(async move {
            pause.await;
            Completion::Paused(task.with(move |world| world.next_attempt(node, request)).await)
        }));
    }
}

impl World {
    /// Returns the cluster's time as a node sees it, in Unix milliseconds.
    pub(super) fn cluster_ms(&self, node: usize) -> u64 {
        let node = &self.nodes[node];
        node.process.as_ref().map_or(0, |it| it.clock.unix_ms(node.clock.local(self.now)))
    }

    fn next_attempt(&mut self, node: usize, request: usize) -> TransactionId {
        let (now_ms, random) = (self.cluster_ms(node), self.transactions.rng.draw());
        let id = self.local(node).ids.next(now_ms, random);
        self.oracle.transactions.note_attempt(request, id);
        id
    }

    fn disrupt_commit(&mut self, node: usize) {
        let (profile, rng) = (&self.setup.profile, &mut self.transactions.rng);
        if profile.fault_weights.power > 0
            && !self.is_healing
            && rng.chance(POWER_FAILURES_PER_MILLE)
        {
            let (delay, downtime) = (rng.within(&(0..10 * MILLIS)), rng.within(&profile.downtime));
            self.after(delay, SimEvent::PowerFails { node, downtime: downtime.min(500 * MILLIS) });
        }
    }
}
