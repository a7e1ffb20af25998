//! Rejects HTTP/1 requests that hyper would deliver with another key or value than the client meant.

use http::header::{CONTENT_LENGTH, TRANSFER_ENCODING};
use http::{Method, Request, Version};
use hyper::body::{Body as _, Incoming};
use kvapi::ProblemCode;
use kvapi::watch::WATCH_PATH;

use super::first_line::FirstLine;
use crate::frontend::rejection::{ApiError, reject};
use crate::observability::metrics::Operation;

/// Checks a request as soon as hyper has parsed it. After an error, the connection must be closed.
pub fn check(request: &Request<Incoming>, first_line: &FirstLine) -> Result<(), ApiError> {
    if first_line.was_truncated(request) {
        return Err(reject(ProblemCode::MalformedKey, "encode `#` as `%23` in a path"));
    }

    if lacks_length(request) {
        let detail = "an HTTP/1.0 request with a body requires `Content-Length`";
        return Err(reject(ProblemCode::MalformedRequest, detail));
    }

    // hyper removes only the last coding, so `gzip, chunked` would store the compressed bytes.
    let codings = || request.headers().get_all(TRANSFER_ENCODING).iter();
    if request.body().size_hint().exact().is_none()
        && codings().any(|coding| !coding.as_bytes().eq_ignore_ascii_case(b"chunked"))
    {
        let detail = "`Transfer-Encoding` supports only `chunked`";
        return Err(reject(ProblemCode::NotImplemented, detail));
    }

    Ok(())
}

/// Returns whether an HTTP/1.0 request needs a body but has no `Content-Length`. hyper assumes an
/// empty body, so the value would be lost. Proxies send bodiless requests in this form, so
/// operations that usually have no body are exempt.
fn lacks_length(request: &Request<Incoming>) -> bool {
    let needs_body = || {
        let operation = Operation::on_key(request.method(), request.uri().query());
        request.uri().path() != WATCH_PATH
            && !matches!(operation, Operation::Increment | Operation::Touch)
    };
    request.version() == Version::HTTP_10
        && matches!(*request.method(), Method::PUT | Method::POST)
        && !request.headers().contains_key(CONTENT_LENGTH)
        && needs_body()
}
