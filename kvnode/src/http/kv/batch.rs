//! `POST /v1/batch`: runs operations either independently, in order for each key, or atomically.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use axum::extract::State;
use axum::response::Response;
use bytes::Bytes;
use futures_util::future::join_all;
use http::{Extensions, HeaderMap};
use kvapi::batch::{BATCH_BYTES_MAX, BATCH_PATH, BatchAnswer, BatchRequest, OpResult, is_for_now};
use kvapi::txn::TXN_PATH;
use kvapi::{Consistency, Problem, ProblemCode};
use kvcore::Level;
use kvcore::partition::{
    Action, Command, Lifetime, Limits, Record, StoredResult, Write, WriteOutcome, WriteResult,
};
use placement::share_tag;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

use super::atomic::{Atomic, Kind, batch_key};
use super::key_params::{TimeoutHeader, WriteHeaders};
use super::operations::{
    Operations, check_ttl_header_is_unused, failure, op_result, parse_all, read_result,
    request_problem, unexpected_outcome,
};
use super::read_permits::ReadPermits;
use super::writes::{idempotency_problem, require_extended_writes};
use crate::frontend::auth::Caller;
use crate::frontend::rejection::{ApiError, reject, response_buffer_full};
use crate::frontend::response_memory::ResponseMemory;
use crate::http::server::app::App;
use crate::http::server::extract::{NoParams, Params};
use crate::http::server::responses;
use crate::router::{RequestOptions, Served};
use crate::rpc::error::RequestError;
use crate::runtime::memory::Permit;

/// Execute a batch of operations.
///
/// Operations on the same key run in order. Each operation has its own result.
///
/// Without `atomic`, a batch promises nothing across keys, even within a tag: operations run in any order, some can fail
/// while others are applied, other clients can see a part of the writes, and the reads are not a snapshot. If `atomic` is
/// set, all keys must share a tag, and the batch is one step: either all operations are applied or none. For any keys,
/// use `POST /v1/txn`.
///
/// With an `Idempotency-Key`, each operation is identified by its index in the batch.
#[utoipa::path(
    post,
    path = BATCH_PATH,
    params(WriteHeaders, TimeoutHeader),
    request_body = BatchRequest,
    responses((status = 200, description = "One result for each operation", body = BatchAnswer))
)]
pub async fn batch(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    caller: Caller,
    headers: HeaderMap,
    extensions: Extensions,
    operations: Operations<BatchRequest>,
) -> Result<Response, ApiError> {
    let Operations { request, idempotency_key, has_ttl_header, mut body, ticket, deadline } =
        operations;
    super::claims::require(&app, &headers, deadline).await?;
    let options = RequestOptions { direct: false, deadline };
    let writes = parse_all(&app, &caller, request.ops, idempotency_key.as_ref(), request.atomic)?;
    if has_ttl_header {
        check_ttl_header_is_unused(&writes)?;
    }
    let response_quota = &app.quotas_of(&extensions).responses;
    body.shrink_to(writes.iter().map(Write::size).sum());
    if request.atomic {
        let executed = execute_atomically(&app, writes, options, response_quota.empty_permit());
        return ticket.run(executed).await;
    }
    let reads = writes.iter().filter(|write| write.action == Action::Read).count();
    let memory = ResponseMemory::new(response_quota, app.limits(), reads, deadline);
    let mut results = ticket.run(execute_independently(&app, writes, options, body, &memory)).await;
    let share = memory.into_share().unwrap_or_else(|| response_quota.empty_permit());
    let epoch = app.service().epoch();
    for problem in results.iter_mut().filter_map(|result| result.problem.as_mut()) {
        problem.epoch = problem.epoch.max(epoch);
    }
    Ok(responses::document(&app, BatchAnswer { results }, share).await)
}

/// Executes an atomic batch: either all operations are applied or none.
async fn execute_atomically(
    app: &App,
    mut writes: Vec<Write>,
    options: RequestOptions,
    share: Permit,
) -> Result<Response, ApiError> {
    require_extended_writes(app, "an atomic batch")?;
    let Some(first) = writes.first_mut() else {
        return Ok(responses::document(app, BatchAnswer::default(), share).await);
    };
    first.idempotency_key = first.idempotency_key.take().map(|it| batch_key(app, it));
    let first = &writes[0];
    if let Some(index) = writes.iter().position(|write| !share_tag(&first.key, &write.key)) {
        let detail = format!(
            "the keys of operations 0 and {index} do not share a tag: use the same `{{tag}}` in \
             all keys, or send the operations to `{TXN_PATH}`"
        );
        return Err(reject(ProblemCode::KeysApart, detail));
    }
    let atomic = Atomic::new(Kind::Batch, &writes, first.idempotency_key.is_some())?;
    let command = Command::Batch(writes);
    app.require_level(command.since(), "one of the operations")?;
    atomic.respond(app, app.service().write(command, options).await, share).await
}

/// Executes the operations of a non-atomic batch. Different keys run concurrently, so that writes
/// to the same partition share a log entry.
async fn execute_independently(
    app: &App,
    writes: Vec<Write>,
    options: RequestOptions,
    body: Permit,
    memory: &ResponseMemory<'_>,
) -> Vec<OpResult> {
    let mut by_key: BTreeMap<Bytes, Vec<(usize, Write)>> = BTreeMap::new();
    let count = writes.len();
    for (index, write) in writes.into_iter().enumerate() {
        by_key.entry(write.key.clone()).or_default().push((index, write));
    }
    let budget = BatchBudget::new(body, memory, by_key.len());
    let keys = by_key.into_values().map(|ops| execute_for_key(app, ops, options, &budget));
    let mut results = vec![OpResult::default(); count];
    for (index, result) in join_all(keys).await.into_iter().flatten() {
        results[index] = result;
    }
    results
}

/// Executes the operations on one key in order.
async fn execute_for_key(
    app: &App,
    ops: Vec<(usize, Write)>,
    options: RequestOptions,
    budget: &BatchBudget<'_>,
) -> Vec<(usize, OpResult)> {
    let mut results = Vec::with_capacity(ops.len());
    let bytes: usize = ops.iter().map(|(_, op)| op.size()).sum();
    let mut ops = VecDeque::from(ops);
    let mut unresolved = None;
    loop {
        if unresolved.is_none() && !budget.take(0) {
            // The response is full, so all remaining reads fail the same way and need not separate
            // the writes.
            let (reads, writes): (VecDeque<_>, VecDeque<_>) =
                ops.into_iter().partition(|(_, op)| op.action == Action::Read);
            let unread = |(index, _)| (index, op_result(WriteResult::ReadSkipped, false));
            results.extend(reads.into_iter().map(unread));
            ops = writes;
        }
        let (indexes, writes) = next_run(&mut ops, supports_write_series(app));
        let op_result = match (unresolved, &writes[..]) {
            (_, []) => {
                budget.release(bytes);
                return results;
            }
            (Some(code), _) => vec![skipped(code); indexes.len()],
            (None, [read]) if read.action == Action::Read => {
                let partition = app.service().view().map(|view| view.ring.partition_of(&read.key));
                let read = self::read(app, read.key.clone(), options, budget);
                vec![budget.reads.run(partition, read).await]
            }
            (None, _) => {
                let op_result = write(app, writes, options, budget).await;
                let problems = op_result.iter().filter_map(|result| result.problem.as_ref());
                unresolved = problems.filter(|it| is_for_now(it.status)).map(|it| it.code).next();
                op_result
            }
        };
        results.extend(indexes.into_iter().zip(op_result));
    }
}

/// Pops the operations to execute next: a single read, or consecutive writes. Several writes share
/// one command only if `may_combine` is set, and only up to `WRITE_BYTES_MAX`.
fn next_run(ops: &mut VecDeque<(usize, Write)>, may_combine: bool) -> (Vec<usize>, Vec<Write>) {
    let is_read = |write: &Write| write.action == Action::Read;
    let mut bytes = 0;
    let mut run = (Vec::new(), Vec::new());
    while let Some((_, next)) = ops.front() {
        bytes += next.size();
        let fits = may_combine && bytes <= WRITE_BYTES_MAX && !is_read(next);
        if !fits && !run.1.is_empty() || run.1.first().is_some_and(is_read) {
            break;
        }
        run.extend(ops.pop_front());
    }
    run
}

/// Whether every node can apply a [`Command::Series`], and keeps a separate idempotency record for
/// an atomic batch.
fn supports_write_series(app: &App) -> bool {
    app.service().view().is_some_and(|view| view.state.level >= Level::WRITE_SERIES)
}

/// Maximum bytes of writes that one batch has in flight. Every node admits this much if there are
/// no other writes, however slow its disk is.
const WRITE_BYTES_MAX: usize = 2 << 20;

/// The limits of one non-atomic batch: the size of its response, and its concurrent reads and
/// writes.
struct BatchBudget<'a> {
    response_bytes_left: AtomicUsize,
    reads: ReadPermits,
    write_permits: Semaphore,
    /// The request buffer's share for the operations that have not finished.
    body: Mutex<Permit>,
    response: &'a ResponseMemory<'a>,
}

impl<'a> BatchBudget<'a> {
    fn new(body: Permit, response: &'a ResponseMemory<'a>, keys: usize) -> Self {
        Self {
            response_bytes_left: AtomicUsize::new(BATCH_BYTES_MAX),
            reads: ReadPermits::new(keys),
            write_permits: Semaphore::new(WRITE_BYTES_MAX),
            body: Mutex::new(body),
            response,
        }
    }

    /// Releases the request memory of finished operations, so that one slow key does not hold the
    /// memory of the whole batch.
    fn release(&self, bytes: usize) {
        let mut body = self.body.lock().unwrap_or_else(PoisonError::into_inner);
        let rest = body.bytes().saturating_sub(bytes);
        body.shrink_to(rest);
    }

    /// Takes `bytes` of the response budget. Once a value does not fit, the budget is zero and all
    /// later calls fail.
    fn take(&self, bytes: usize) -> bool {
        let taken =
            self.response_bytes_left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| {
                Some(left.saturating_sub(bytes))
            });
        taken.is_ok_and(|left| left >= bytes && left > 0)
    }
}

async fn read(
    app: &App,
    key: Bytes,
    options: RequestOptions,
    budget: &BatchBudget<'_>,
) -> OpResult {
    if !budget.take(0) {
        return op_result(WriteResult::ReadSkipped, false);
    }
    let size = |served: &Result<Served<Option<Record>>, RequestError>| match served {
        // A value that is too large for the batch is dropped below.
        Ok(Served { value: Some(record), .. })
            if record.value.len() <= budget.response_bytes_left.load(Ordering::Relaxed) =>
        {
            Some(record.value.len())
        }
        Err(RequestError::Overloaded(_)) => None,
        Ok(_) | Err(_) => Some(0),
    };
    let get = || app.service().read(key.clone(), Consistency::Linearizable, options);
    let Some(served) = budget.response.read(get, size).await else {
        return failure(response_buffer_full().into_problem());
    };
    match served {
        Ok(served) if served.value.as_ref().is_some_and(|it| !budget.take(it.value.len())) => {
            op_result(WriteResult::ReadSkipped, false)
        }
        Ok(served) => read_result(served.value),
        Err(error) => failure(request_problem(app, error, false)),
    }
}

/// Executes a run of writes to one key in order. Each write succeeds or fails independently.
async fn write(
    app: &App,
    writes: Vec<Write>,
    options: RequestOptions,
    budget: &BatchBudget<'_>,
) -> Vec<OpResult> {
    let bytes: usize = writes.iter().map(Write::size).sum();
    let bytes =
        u32::try_from(bytes.min(WRITE_BYTES_MAX)).expect("the size is capped at WRITE_BYTES_MAX");
    let permit =
        budget.write_permits.acquire_many(bytes).await.expect("the semaphore is never closed");
    let (count, is_idempotent) =
        (writes.len(), writes.iter().any(|write| write.idempotency_key.is_some()));
    let command = command_of(writes);
    if let Err(rejection) = app.require_level(command.since(), "this operation") {
        return vec![failure(rejection.into_problem()); count];
    }
    // Only the leader knows the size of a value that an append or touch rewrites. If the command is
    // rejected as overloaded, it is retried while no other write of the batch is in flight.
    let retry_command = (!command.rewritten_keys().is_empty()).then(|| command.clone());
    let mut served = write_with_permit(permit, app, command, options).await;
    if let (Err(RequestError::Overloaded(_)), Some(command)) = (&served, retry_command) {
        let all = budget.write_permits.acquire_many(WRITE_BYTES_MAX as u32).await;
        served =
            write_with_permit(all.expect("the semaphore is never closed"), app, command, options)
                .await;
    }
    match served.map(|served| served.value) {
        Ok(WriteOutcome::Series(outcomes)) if outcomes.len() == count => {
            outcomes.into_iter().map(result_of).collect()
        }
        Ok(outcome) => vec![result_of(outcome); count],
        Err(error) => vec![failure(request_problem(app, error, is_idempotent)); count],
    }
}

/// Executes a write. A large write holds its permit for at most half of the remaining time, so that
/// a partition without a leader does not fail the batch's other writes.
async fn write_with_permit(
    permit: SemaphorePermit<'_>,
    app: &App,
    command: Command,
    options: RequestOptions,
) -> Result<Served<WriteOutcome>, RequestError> {
    let mut write = app.service().write(command, options);
    if permit.num_permits() >= WRITE_BYTES_MAX / Limits::BATCH_MAX {
        let half = options.deadline.saturating_duration_since(Instant::now()) / 2;
        if let Ok(served) = timeout(half, &mut write).await {
            return served;
        }
        drop(permit);
    }
    write.await
}

/// Builds the command for a run of writes. Plain puts and deletes use the oldest commands, which
/// every feature level supports.
fn command_of(mut writes: Vec<Write>) -> Command {
    if writes.len() != 1 {
        return Command::Series(writes);
    }
    let Write { key, action, condition, idempotency_key } = writes.remove(0);
    match (action, idempotency_key) {
        (Action::Put { value, content_type, lifetime: Lifetime::Unlimited }, None) => {
            Command::Put { key, value, content_type, condition }
        }
        (Action::Delete, None) => Command::Delete { key, condition },
        (action, idempotency_key) => {
            Command::Write(Write { key, action, condition, idempotency_key })
        }
    }
}

fn result_of(outcome: WriteOutcome) -> OpResult {
    match outcome {
        WriteOutcome::Put(version) => op_result(WriteResult::Put(version), false),
        WriteOutcome::Deleted(version) => op_result(WriteResult::Deleted(version), false),
        WriteOutcome::ConditionFailed(version) => {
            op_result(WriteResult::ConditionFailed(version), false)
        }
        WriteOutcome::Completed { stored_result: StoredResult::Single(result), is_replay } => {
            op_result(result, is_replay)
        }
        WriteOutcome::Rejected(rejection) => failure(idempotency_problem(rejection)),
        other => failure(unexpected_outcome(&other)),
    }
}

/// Returns the result for an operation that is skipped because an earlier operation on its key may
/// still take effect, now or when the batch is retried. Executing the later operation could reorder
/// the two.
fn skipped(earlier: ProblemCode) -> OpResult {
    let code = match earlier {
        ProblemCode::OutcomeUnknown => ProblemCode::NoLeader,
        code => code,
    };
    let detail =
        "not executed, because an earlier operation on this key failed or has an unknown outcome";
    failure(Problem::new(code, detail))
}
