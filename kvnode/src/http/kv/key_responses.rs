//! Builds the responses to single-key requests.

use std::ops::Range;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::header::{
    CONTENT_LENGTH, CONTENT_RANGE, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, HeaderValue,
    X_CONTENT_TYPE_OPTIONS,
};
use http::request::Parts;
use http::{Method, StatusCode};
use kvapi::Problem;
use kvapi::headers::{
    CONTENT_TYPE_DEFAULT, KV_EXPIRES_AT, KV_PARTITION, KV_RING_EPOCH, KV_SERVED_BY,
};
use kvcore::partition::Record;

use super::range::Selection;
use crate::frontend::limits::LARGE_RESPONSE_BYTES;
use crate::frontend::rejection::{ApiError, invalid_request};
use crate::frontend::response_memory::ResponseMemory;
use crate::http::server::app::App;
use crate::http::server::responses::{charge, charge_read};
use crate::http::server::values::{decimal, etag};
use crate::router::Served;
use crate::rpc::excerpt::Excerpt;

/// The most headers of the response to a read, and to a write. Reserved up front, so that the header map is
/// allocated once.
const READ_HEADERS_MAX: usize = 12;
const WRITE_HEADERS_MAX: usize = 6;

pub fn problem_response(problem: Problem, origin: &Served<()>) -> Response {
    ApiError::from(problem.with_partition(origin.partition).with_epoch(origin.epoch))
        .into_response()
}

/// Builds the response to a read that found a value.
pub fn value_response(
    app: &App,
    head: &Parts,
    Excerpt { record, length }: Excerpt,
    origin: &Served<()>,
    memory: ResponseMemory<'_>,
) -> Result<Response, ApiError> {
    let mut response = metadata_response(StatusCode::OK, &record);

    let body = match Selection::of(head, record.version, length) {
        Selection::Whole if head.method == Method::HEAD => {
            response.headers_mut().insert(CONTENT_LENGTH, decimal(length as u64));
            Bytes::new()
        }
        Selection::Whole => charge_read(app, &head.extensions, record.value, memory)?,
        Selection::Part(part) => {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
            set_content_range(&mut response, &format!("{}-{}", part.start, part.end - 1), length);

            let is_whole = record.value.len() == length;
            let part = if is_whole { part } else { 0..record.value.len() };
            charge_part(app, head, record.value, part, memory)?
        }
        Selection::Unsatisfiable => return Ok(unsatisfiable_response(&record, length, origin)),
    };
    *response.body_mut() = Body::from(body);

    let content_type = match record.content_type.map(HeaderValue::try_from) {
        Some(Ok(content_type)) => content_type,
        // A stored type was a valid header value when it was written, so the `Err` case is only a
        // fallback.
        None | Some(Err(_)) => const { HeaderValue::from_static(CONTENT_TYPE_DEFAULT) },
    };
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, content_type);
    headers.insert(X_CONTENT_TYPE_OPTIONS, const { HeaderValue::from_static("nosniff") });
    // A stored HTML page must not run with the privileges of the user who views it.
    headers.insert(CONTENT_SECURITY_POLICY, const { HeaderValue::from_static("sandbox") });
    Ok(response)
}

/// Returns a response with a record's version and expiry. A 304 needs the expiry too, because a
/// touch changes it without changing the version.
pub fn metadata_response(status: StatusCode, record: &Record) -> Response {
    let mut response = empty_response(status, READ_HEADERS_MAX);

    let headers = response.headers_mut();
    headers.insert(ETAG, etag(record.version.get()));
    if let Some(at_ms) = record.expires_at_ms {
        headers.insert(KV_EXPIRES_AT, decimal(at_ms));
    }
    response
}

/// A slice keeps the whole value in memory, so a small part is copied instead.
fn charge_part(
    app: &App,
    head: &Parts,
    value: Bytes,
    part: Range<usize>,
    memory: ResponseMemory<'_>,
) -> Result<Bytes, ApiError> {
    if part.len() < LARGE_RESPONSE_BYTES {
        return charge(app, &head.extensions, Bytes::copy_from_slice(&value[part]));
    }

    let value = charge_read(app, &head.extensions, value, memory)?;
    Ok(value.slice(part))
}

fn unsatisfiable_response(record: &Record, length: usize, origin: &Served<()>) -> Response {
    let detail = format!("`Range` selects no byte of the value, which has {length} bytes");
    let problem = invalid_request(StatusCode::RANGE_NOT_SATISFIABLE, detail);

    let mut response = problem_response(problem.with_version(record.version.get()), origin);
    set_content_range(&mut response, "*", length);
    response
}

fn set_content_range(response: &mut Response, part: &str, length: usize) {
    let value = HeaderValue::try_from(format!("bytes {part}/{length}"));
    response.headers_mut().insert(CONTENT_RANGE, value.expect("a range is visible ASCII"));
}

/// Returns a 204 for a write.
pub fn no_content_response() -> Response {
    empty_response(StatusCode::NO_CONTENT, WRITE_HEADERS_MAX)
}

fn empty_response(status: StatusCode, headers_max: usize) -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response.headers_mut().reserve(headers_max);
    response
}

/// Converts a rejection to a response, and adds the key's partition if it is known.
pub fn rejection_response(app: &App, rejection: ApiError, key: Option<&Bytes>) -> Response {
    let mut problem = rejection.into_problem();
    if problem.partition.is_none()
        && let Some(key) = key
        && let Some(view) = app.service().view()
    {
        problem.partition = Some(view.ring.partition_of(key));
    }
    let partition = problem.partition;
    let mut response = ApiError::from(problem).into_response();
    let headers = response.headers_mut();
    headers.insert(KV_SERVED_BY, app.node_name_header().clone());
    if let Some(partition) = partition {
        headers.insert(KV_PARTITION, decimal(u64::from(partition.get())));
    }
    response
}

/// Splits a result into its value and its origin: the partition, node and epoch that served it.
pub fn split_origin<T>(served: Served<T>) -> (T, Served<()>) {
    let Served { value, partition, served_by, epoch, staleness_ms } = served;
    (value, Served { value: (), partition, served_by, epoch, staleness_ms })
}

pub fn add_origin_headers(app: &App, response: &mut Response, origin: &Served<()>) {
    let headers = response.headers_mut();
    let served_by = if origin.served_by == *app.service().node_name() {
        app.node_name_header().clone()
    } else {
        HeaderValue::from_str(origin.served_by.as_str())
            .expect("node names are valid header values")
    };
    headers.insert(KV_RING_EPOCH, decimal(origin.epoch.get()));
    headers.insert(KV_PARTITION, decimal(u64::from(origin.partition.get())));
    headers.insert(KV_SERVED_BY, served_by);
}
