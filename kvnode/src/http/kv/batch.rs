//! `POST /v1/batch`: runs operations either independently, in order for each key, or atomically.

mod calls;
mod independent;
mod read_permits;

use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use http::{Extensions, HeaderMap};
use kvapi::batch::{BATCH_PATH, BatchAnswer, BatchRequest, OpResult, is_for_now};
use kvapi::txn::TXN_PATH;
use kvapi::{Outcome, Problem, ProblemCode, Retry};
use kvcore::partition::{Action, IdempotencyKey, Write};
use kvcore::routing::writes::{Mode, WriteRequest};
use kvcore::stamp::Stamp;
use placement::share_tag;

use self::calls::Calls;
use super::atomic::{Atomic, Kind};
use super::key_params::{TimeoutHeader, WriteHeaders};
use super::operations::{Operations, check_ttl_header_is_unused, parse_all};
use crate::admission::Ticket;
use crate::frontend::auth::Caller;
use crate::frontend::rejection::{ApiError, reject};
use crate::frontend::response_memory::ResponseMemory;
use crate::http::server::app::App;
use crate::http::server::extract::{NoParams, Params};
use crate::http::server::raw_values::Format;
use crate::http::server::responses;
use crate::router::RequestOptions;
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
    let Operations { request, idempotency_key, stamp, has_ttl_header, mut body, ticket, deadline } =
        operations;
    let writer = super::claims::require(&app, &caller, &headers, deadline).await?;
    let options = RequestOptions { direct: false, deadline };
    let writes = parse_all(&app, &caller, request.ops, idempotency_key.as_ref(), request.atomic)?;
    if has_ttl_header {
        check_ttl_header_is_unused(&writes)?;
    }
    let response_quota = &app.quotas_of(&extensions).responses;
    body.shrink_to(writes.iter().map(Write::size).sum());
    let format = Format::of_response(&headers);
    if request.atomic {
        let executed = execute_atomically(
            &app,
            (writes, stamp),
            options,
            &ticket,
            (format, response_quota.empty_permit()),
        );
        return ticket.run(executed).await;
    }
    let reads = writes.iter().filter(|write| write.action == Action::Read).count();
    let memory = ResponseMemory::new(response_quota, app.limits(), reads, deadline);
    let calls = Calls::new(&app, options, body, &memory, reads).for_writer(writer, stamp);
    let is_write: Vec<_> = writes.iter().map(|write| write.action != Action::Read).collect();
    let mut results = independent::execute(calls, writes, &ticket).await;

    let write_results = results.iter().zip(is_write).filter(|(_, is_write)| *is_write);
    if let Some(problem) = stamp_rejection(write_results.map(|(result, _)| result)) {
        return Err(problem.clone().into());
    }

    let share = memory.into_share().unwrap_or_else(|| response_quota.empty_permit());
    let epoch = app.service().epoch();
    for problem in results.iter_mut().filter_map(|result| result.problem.as_mut()) {
        problem.epoch = problem.epoch.max(epoch);
    }
    Ok(responses::document(&app, BatchAnswer { results }, format, share).await)
}

/// Returns the rejection of a batch's stamp, if none of its writes has a result that the client needs.
/// The client can then treat the batch like a single write.
fn stamp_rejection<'a>(writes: impl Iterator<Item = &'a OpResult>) -> Option<&'a Problem> {
    let mut rejection: Option<&Problem> = None;
    for result in writes {
        let problem = result.problem.as_ref()?;
        if problem.is_stamp_rejected() {
            rejection = rejection.filter(|it| it.retry == Retry::ReadFirst).or(Some(problem));
        } else if problem.outcome != Outcome::NotApplied || !is_for_now(problem.status) {
            return None;
        }
    }
    rejection
}

/// Executes an atomic batch: either all operations are applied or none.
async fn execute_atomically(
    app: &App,
    (mut writes, stamp): (Vec<Write>, Option<Stamp>),
    options: RequestOptions,
    ticket: &Ticket,
    (format, share): (Format, Permit),
) -> Result<Response, ApiError> {
    let Some(first) = writes.first_mut() else {
        return Ok(responses::document(app, BatchAnswer::default(), format, share).await);
    };
    first.idempotency_key = first.idempotency_key.take().map(IdempotencyKey::for_batch);
    let first = &writes[0];
    if let Some(index) = writes.iter().position(|write| !share_tag(&first.key, &write.key)) {
        let detail = format!(
            "the keys of operations 0 and {index} do not share a tag: use the same `{{tag}}` in \
             all keys, or send the operations to `{TXN_PATH}`"
        );
        return Err(reject(ProblemCode::KeysApart, detail));
    }
    let atomic = Atomic::new(Kind::Batch, &writes, first.idempotency_key.is_some())?;
    let request = WriteRequest { stamp, ..WriteRequest::new(Mode::Atomic, writes) };
    let served = app.service().write(request, options, ticket).await;
    atomic.respond(app, served, format, share).await
}
