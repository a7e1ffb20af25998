//! `POST /v1/txn`: runs operations on any keys atomically.

use std::sync::Arc;

use axum::extract::State;
use axum::response::Response;
use http::{Extensions, HeaderMap};
use kvapi::batch::BatchAnswer;
use kvapi::txn::{TXN_PATH, TxnRequest};
use kvcore::partition::{IdempotencyKey, Write};
use kvcore::routing::writes::{Mode, WriteRequest};

use super::atomic::{Atomic, Kind};
use super::key_params::{TimeoutHeader, WriteHeaders};
use super::operations::{Operations, check_ttl_header_is_unused, in_operation, parse_all};
use crate::frontend::auth::Caller;
use crate::frontend::rejection::{ApiError, request_rejection};
use crate::http::server::app::App;
use crate::http::server::extract::{NoParams, Params};
use crate::http::server::raw_values::Format;
use crate::http::server::responses;
use crate::replica::sizes::check_write;
use crate::router::RequestOptions;
use crate::runtime::response_reservation::ResponseReservation;

/// Execute a transaction.
///
/// The operations may name any keys. They run in order, and either all take effect or none. Transactions are strictly
/// serializable with each other and with all other linearizable requests.
///
/// If an operation fails, the response is that operation's error, and `operation` has its index.
#[utoipa::path(
    post,
    path = TXN_PATH,
    params(WriteHeaders, TimeoutHeader),
    request_body = TxnRequest,
    responses((status = 200, description = "The transaction is committed: one result for each operation", body = BatchAnswer))
)]
pub async fn txn(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    caller: Caller,
    headers: HeaderMap,
    extensions: Extensions,
    operations: Operations<TxnRequest>,
) -> Result<Response, ApiError> {
    let Operations { request, idempotency_key, stamp, has_ttl_header, mut body, ticket, deadline } =
        operations;
    super::claims::require(&app, &caller, &headers, deadline).await?;

    let mut writes = parse_all(&app, &caller, request.ops, None, true)?;
    if has_ttl_header {
        check_ttl_header_is_unused(&writes)?;
    }
    for (index, write) in (0..).zip(&writes) {
        check_write(write, app.limits().value_bytes_max)
            .map_err(|error| in_operation(index, request_rejection(error, None)))?;
    }

    let reserved = ResponseReservation::new(&app.quotas_of(&extensions).responses);
    let format = Format::of_response(&headers);
    if writes.is_empty() {
        return Ok(responses::document(&app, BatchAnswer::default(), format, reserved.take()).await);
    }

    body.shrink_to(writes.iter().map(Write::size).sum());
    let atomic = Atomic::new(Kind::Transaction, &writes, idempotency_key.is_some())?;
    writes[0].idempotency_key = idempotency_key.map(IdempotencyKey::for_batch);

    let request = WriteRequest {
        stamp,
        response: Some(reserved.clone()),
        ..WriteRequest::new(Mode::Transaction, writes)
    };
    let served = app.service().write(request, RequestOptions { direct: false, deadline }, &ticket);
    atomic.respond(&app, ticket.run(served).await, format, reserved.take()).await
}
