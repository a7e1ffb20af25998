//! Runs Redis transactions on a partition's leader, in [rounds](kvredis::transaction).
//!
//! Each tag with waiting transactions has one task, which repeats these steps:
//! 1. Run the waiting transactions on a blocking thread.
//! 2. Propose their batch, followed by the plain writes to the tag that arrived in the meantime.
//! 3. Wait until all of that is applied. Then reply, or rerun the transactions if a condition
//!    failed.
//!
//! A round that only reads proposes nothing. It [validates](read_only) its reads in a snapshot.
//!
//! Plain writes are held back only so that they cannot starve transactions. Safety depends on the
//! batch's conditions. Transactions on several tags cannot be held back, so a round that keeps losing
//! to them [reserves](locked) its keys.

mod evaluation;
mod locked;
mod queues;
mod read_only;

use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvapi::Consistency;
use kvcore::partition::transaction::{Failure, TransactionId, TransactionOutcome};
use kvcore::partition::{Command, Record, StoredResult, Write, WriteOutcome, WriteResult};
use kvcore::read_gate::ReadTicket;
use kvcore::transaction::serve::{self, Store};
use kvcore::{Rejection, Reply};
use kvredis::Context;
use kvredis::multi::tag_of;
use kvredis::transaction::{NotRun, Round, RunResult, Transaction, Unreadable, Verdict};
use placement::PartitionId;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::timeout_at;

use super::scripts::PooledInterpreter;
use super::store::{LocalStore, written};
use crate::core_handle::ReplyTo;
use crate::observability::rejections;
use crate::runtime::{clock, stall};
pub(crate) use evaluation::{Evaluation, RemoteSource, SourceRequest};
use queues::QueuedTransaction;
pub(crate) use queues::TransactionQueues;

/// A round starts no further transaction after this time, so that a slow script delays few other
/// transactions.
const ROUND_TIME_MAX: Duration = Duration::from_millis(20);

/// A group of pipelined commands starts no further script or transaction after this time.
const GROUP_TIME_MAX: Duration = Duration::from_millis(100);

/// The longest that a round's thread waits for a majority to confirm a read. Scaled with the
/// election timeout.
const CONFIRM_TIME_MAX: Duration = Duration::from_secs(2);

/// A round that has run, but is not committed yet.
#[derive(Default)]
struct Prepared {
    ran: Vec<(QueuedTransaction, RunResult)>,
    batch: Vec<Write>,
    /// The transactions that need a locked key, each with that key.
    locked: Vec<(Bytes, QueuedTransaction)>,
    /// The transactions left for the next round.
    rest: VecDeque<QueuedTransaction>,
}

impl LocalStore {
    /// Runs a transaction, if this node leads the partition. All its reads share one ticket, which it gets
    /// before it is queued, so that no round waits for a majority twice.
    pub async fn transact(
        &self,
        (partition, ticket): (PartitionId, Option<ReadTicket>),
        transaction: Transaction,
        deadline: Instant,
    ) -> Result<Verdict, Rejection> {
        let anchor = transaction.anchor.as_ref().ok_or(Rejection::Malformed)?;
        let key_partition = self.view.with(|view| view.map(|view| view.ring.partition_of(anchor)));
        if key_partition.ok_or(Rejection::NotInitialised)? != partition {
            return Err(Rejection::Malformed);
        }
        let ticket = match ticket {
            Some(ticket) => ticket,
            None => serve::begin_read(self, partition, deadline).await?,
        };
        let tag = tag_of(anchor);
        let (reply, verdict) = oneshot::channel();
        let memory = self.transactions.admit(partition, transaction.size(), deadline).await?;
        let waiting = QueuedTransaction {
            transaction,
            ticket,
            deadline,
            arrival: stall::of_request(),
            cutoff: clock::cutoff(deadline),
            is_large: false,
            conflicts: Vec::new(),
            reply,
            _memory: memory,
        };
        if self.transactions.push(&tag, waiting) {
            tokio::spawn(self.clone().drive(partition, tag));
        }
        let verdict = timeout_at(deadline.into(), verdict).await;
        verdict.ok().and_then(Result::ok).unwrap_or(Err(Rejection::OutcomeUnknown))
    }

    /// Submits an admitted write to the core. If its tag has a transaction round in progress, the
    /// write is held until after that round.
    pub(super) fn submit(&self, partition: PartitionId, command: Command, reply: ReplyTo) {
        self.lock_queues.note_attempt(&command);
        let released_lock = self.lock_queues.released_by(&command);

        if let Some((command, reply)) = self.transactions.hold(command, reply) {
            self.core.write(partition, command, reply);
        }

        // This need not wait for the commit, because the waiter's write follows the command in the log.
        if let Some(key) = released_lock {
            self.lock_queues.wake_next(&key);
        }
    }

    async fn drive(self, partition: PartitionId, tag: Bytes) {
        let mut retries = VecDeque::new();
        loop {
            match self.transactions.next_round(&tag, retries) {
                Ok(waiting) => retries = self.round(partition, &tag, waiting).await,
                Err(held) => return self.release(partition, held),
            }
        }
    }

    /// Runs and commits one round. Returns the transactions that must run in the next round.
    async fn round(
        &self,
        partition: PartitionId,
        tag: &Bytes,
        mut waiting: VecDeque<QueuedTransaction>,
    ) -> VecDeque<QueuedTransaction> {
        let deadline = waiting.iter().map(|it| it.deadline).max().unwrap_or_else(Instant::now);
        let reservation = self.reserve_contended(partition, &waiting, deadline).await;

        let is_large = waiting.iter().any(|it| it.is_large);
        let has_script = waiting.iter().any(|it| it.transaction.has_script());
        let script_permit =
            if has_script { self.scripts.partition_permit(Some(partition)).await } else { None };
        let allowance = self.transactions.allowance(is_large).await;
        let mut interpreter = self.scripts.interpreter(has_script).await;
        interpreter.limit_memory(allowance.script_bytes);
        let permit = self.transactions.thread().await;

        waiting.retain(QueuedTransaction::is_awaited);
        let ticket = waiting.iter().map(|it| it.ticket).max_by_key(ReadTicket::index);
        let read_bytes_max = allowance.read_bytes;
        let store = self.clone();
        let runtime = Handle::current();
        let prepare = move || {
            let read =
                |key: &Bytes| store.read_blocking(&runtime, (partition, ticket), key, deadline);
            store.prepare(partition, waiting, interpreter, read_bytes_max, read)
        };
        let Prepared { ran, batch, locked, mut rest } =
            tokio::task::spawn_blocking(prepare).await.unwrap_or_default();
        for (key, waiting) in locked {
            self.requeue_after_release(partition, tag.clone(), key, waiting);
        }

        let reply_bytes: usize = ran.iter().map(|(_, ran)| ran.verdict.size()).sum();
        let batch_bytes: usize = batch.iter().map(Write::size).sum();
        // The round holds this memory until it is committed.
        let _memory = self.transactions.pool().charge(reply_bytes + batch_bytes);
        drop((permit, allowance, script_permit));

        let keys: Arc<[Bytes]> = batch.iter().map(|write| write.key.clone()).collect();
        // After a stall, the core rejects the whole batch, and the routers retry what is still wanted.
        let arrival = ran.iter().map(|(it, _)| it.arrival).min().unwrap_or_else(stall::current);
        let commit = self.commit((partition, ticket), tag, batch, reservation, deadline);
        let committed = stall::scope(arrival, commit).await;
        if let Some(id) = reservation.filter(|_| batch_bytes == 0 || committed.is_err()) {
            self.release_reservation(partition, id);
        }

        let has_writer = ran.iter().any(|(_, ran)| ran.has_written);
        let mut retries = VecDeque::new();
        for (mut waiting, RunResult { verdict, has_written }) in ran {
            if committed == Ok(false) {
                waiting.conflicts.push(Arc::clone(&keys));
            }
            match &committed {
                Ok(false) if waiting.is_contended() => {
                    waiting.respond(Ok(Verdict::Contended));
                }
                Ok(true) => waiting.respond(Ok(verdict)),
                Err(rejection) if has_written => waiting.respond(Err(rejection.clone())),
                // This transaction wrote nothing, so it is safe to retry whatever the batch's
                // outcome.
                Err(Rejection::OutcomeUnknown) => waiting.respond(Err(Rejection::NotNow)),
                Err(rejection) if !has_writer => waiting.respond(Err(rejection.clone())),
                Ok(false) | Err(_) => retries.push_back(waiting),
            }
        }

        retries.append(&mut rest);
        retries
    }

    fn prepare(
        &self,
        partition: PartitionId,
        mut rest: VecDeque<QueuedTransaction>,
        mut interpreter: PooledInterpreter,
        read_bytes_max: usize,
        read: impl Fn(&Bytes) -> Result<Option<Record>, Rejection>,
    ) -> Prepared {
        let failure = Cell::new(None);
        let read_bytes = Cell::new(0_usize);
        let mut source = |key: &Bytes| -> Result<Option<Record>, Unreadable> {
            let record = match read(key) {
                Ok(record) => record,
                Err(rejection) => {
                    failure.set(Some((key.clone(), rejection)));
                    return Err(Unreadable);
                }
            };
            read_bytes.set(read_bytes.get() + record.as_ref().map_or(0, |it| it.value.len()));
            if read_bytes.get() > read_bytes_max { Err(Unreadable) } else { Ok(record) }
        };

        let began = Instant::now();
        let is_overdue = || began.elapsed() >= GROUP_TIME_MAX;
        let mut round = Round::new(self.context(), &mut source)
            .with_quotas(self.quotas.for_round())
            .with_time_limit(&is_overdue);
        let mut ran = Vec::with_capacity(rest.len());
        let mut locked = Vec::new();
        // The earliest cutoff among the transactions that have run. Later transactions must leave
        // them time to commit.
        let mut commit_by: Option<Instant> = None;

        while let Some(mut waiting) = rest.pop_front() {
            if let Some(key) = self.locked_key(partition, &waiting.transaction) {
                locked.push((key, waiting));
                continue;
            }

            let until = commit_by.map_or(waiting.cutoff, |it| it.min(waiting.cutoff));
            let is_large = Cell::new(false);
            let guard = |extra_bytes: usize| {
                is_large.set(read_bytes.get() + extra_bytes > read_bytes_max);
                !is_large.get() && Instant::now() < until && waiting.is_awaited()
            };
            interpreter.limit_time(until);
            let result = round.run(&waiting.transaction, &mut interpreter, &guard);

            // A group keeps its earlier segments in the round, whatever has stopped the next one.
            let is_kept = result.as_ref().is_ok_and(RunResult::is_committed);
            let lacks_memory = is_large.get()
                || read_bytes.get() > read_bytes_max
                || interpreter.needs_more_memory;
            if lacks_memory && !is_kept {
                // The transaction was stopped and left no writes in the round. Rerun it in a large
                // round.
                waiting.is_large = true;
                rest.push_front(waiting);
                break;
            }

            let has_timed_out = interpreter.has_timed_out && !is_kept;
            let result = if has_timed_out { Err(NotRun::Interrupted) } else { result };
            match result {
                Ok(result) => {
                    commit_by = Some(until);
                    ran.push((waiting, result));
                }
                Err(NotRun::Interrupted) if Instant::now() >= waiting.cutoff => {
                    waiting.respond(Ok(timed_out()));
                }
                Err(NotRun::Unreadable) => match failure.take() {
                    Some((key, Rejection::Locked { .. })) => locked.push((key, waiting)),
                    failure => {
                        waiting.respond(Err(failure.map_or(Rejection::NotNow, |(_, it)| it)))
                    }
                },
                Err(NotRun::Full | NotRun::Interrupted) => {
                    rest.push_front(waiting);
                    break;
                }
            }

            if lacks_memory || began.elapsed() >= ROUND_TIME_MAX {
                break;
            }
        }

        rejections::note_in_scripts(round.rejected());
        Prepared { ran, batch: round.into_batch(), locked, rest }
    }

    fn context(&self) -> Context {
        Context { now_ms: self.clock.unix_ms(clock::now()), value_bytes_max: self.value_bytes_max }
    }

    /// Performs a linearizable read from a blocking thread.
    fn read_blocking(
        &self,
        runtime: &Handle,
        (partition, ticket): (PartitionId, Option<ReadTicket>),
        key: &Bytes,
        deadline: Instant,
    ) -> Result<Option<Record>, Rejection> {
        let consistency = Consistency::Linearizable;
        let cached = self.read_fast((partition, ticket), key, consistency);
        let stored = cached.transpose().unwrap_or_else(|| {
            let deadline = deadline.min(Instant::now() + self.view.scaled(CONFIRM_TIME_MAX));
            // Unlike `block_on`, a task does not panic if the runtime stops.
            let store = self.clone();
            let key = key.clone();
            let (sender, receiver) = mpsc::channel();
            runtime.spawn(async move {
                sender.send(store.read_unless_locked((partition, ticket), &key, deadline).await)
            });
            receiver.recv().unwrap_or(Err(Rejection::ShuttingDown))
        });
        let record = match stored {
            // The unknown outcome is that of the read's clock tick. The transaction itself has
            // changed nothing.
            Err(Rejection::OutcomeUnknown) => return Err(Rejection::NotNow),
            stored => stored?.record.map(Record::decode).transpose(),
        };
        record.map_err(|error| Rejection::Storage { reason: error.to_string() })
    }

    /// Commits a round's batch, then the plain writes that were held. Returns `false` if a
    /// condition failed.
    async fn commit(
        &self,
        (partition, ticket): (PartitionId, Option<ReadTicket>),
        tag: &Bytes,
        batch: Vec<Write>,
        reservation: Option<TransactionId>,
        deadline: Instant,
    ) -> Result<bool, Rejection> {
        let validated = match reservation {
            _ if batch.is_empty() => Some(Ok(true)),
            None => self.validate_reads((partition, ticket), &batch, deadline).await.transpose(),
            Some(_) => None,
        };
        let proposed = match validated {
            Some(_) => None,
            None => {
                let command = locked::command_for(batch, reservation);
                Some(self.admit(partition, &command, deadline).await.map(|reservation| {
                    let (reply, receiver) = ReplyTo::task(reservation);
                    self.core.write(partition, command, reply.with_deadline(deadline));
                    receiver
                }))
            }
        };

        let held = self.transactions.take_held(tag);
        if !held.is_empty() {
            self.release(partition, held);
            // The next round must see these writes. If the tick fails, that round's conditions may
            // fail too.
            let _ = self.commit_tick(partition, deadline).await;
        }

        let Some(receiver) = proposed.transpose()? else { return validated.unwrap_or(Ok(true)) };
        let outcome = match self.wait_for_reply(receiver, deadline).await? {
            (Reply::Written(outcome), spent) => written(outcome, spent)?,
            (reply, _) => return Err(reply.into_rejection()),
        };
        match outcome {
            WriteOutcome::Completed { stored_result: StoredResult::Batch(_), .. }
            | WriteOutcome::Transaction(TransactionOutcome::Committed(..)) => Ok(true),
            WriteOutcome::Completed {
                stored_result:
                    StoredResult::BatchAborted { result: WriteResult::ConditionFailed(_), .. },
                ..
            }
            | WriteOutcome::Transaction(TransactionOutcome::Failed(Failure {
                result: WriteResult::ConditionFailed(_),
                ..
            })) => Ok(false),
            _ => Err(Rejection::OutcomeUnknown),
        }
    }

    fn release(&self, partition: PartitionId, held: Vec<(Command, ReplyTo)>) {
        for (command, reply) in held {
            self.core.write(partition, command, reply);
        }
    }
}

/// Returns the verdict for a transaction that was stopped at its [`cutoff`]. Clients do not retry
/// this error automatically.
fn timed_out() -> Verdict {
    Verdict::Rejected(kvredis::Reply::error(
        "not executed: the transaction or script did not finish within the request timeout; nothing was changed",
    ))
}
