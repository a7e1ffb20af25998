//! Response bodies that count against the response buffer until the client has read them.

use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::Extensions;
use http::header::{CONTENT_TYPE, HeaderValue};

use super::app::App;
use super::raw_values::{Document, Format};
use crate::frontend::limits::LARGE_RESPONSE_BYTES;
use crate::frontend::quotas::Quotas;
use crate::frontend::rejection::{ApiError, response_buffer_full};
use crate::frontend::response_memory::ResponseMemory;
use crate::runtime::memory::Permit;

/// Charges a value to the response buffer until the client has read it. Small values are exempt if
/// the request has no client quotas, because its connection then has one response at a time.
pub fn charge(app: &App, extensions: &Extensions, value: Bytes) -> Result<Bytes, ApiError> {
    if value.len() < LARGE_RESPONSE_BYTES && extensions.get::<std::sync::Arc<Quotas>>().is_none() {
        return Ok(value);
    }
    let share = app
        .quotas_of(extensions)
        .responses
        .try_admit(value.len())
        .ok_or_else(response_buffer_full)?;
    Ok(with_share(value, share))
}

/// Like [`charge`], for a value that was read through `memory`.
pub fn charge_read(
    app: &App,
    extensions: &Extensions,
    value: Bytes,
    memory: ResponseMemory<'_>,
) -> Result<Bytes, ApiError> {
    match memory.into_share() {
        Some(share) => Ok(with_share(value, share)),
        None => charge(app, extensions, value),
    }
}

/// Encodes a response whose values are already charged to `share`.
pub async fn document(
    app: &App,
    document: impl Document + Send + 'static,
    format: Format,
    mut share: Permit,
) -> Response {
    let body = app.offload.run(share.bytes(), move || encode(document, format)).await;
    // The operations have taken effect, so the document is sent even if its encoding does not fit.
    share.overdraw_to(body.len());
    response(with_share(body, share), format)
}

/// Encodes the response that `build` creates from values read through `memory`. The response
/// is rejected if its encoding does not fit, so the request must have had no effect.
pub async fn read_only_document<T: Document>(
    app: &App,
    extensions: &Extensions,
    build: impl FnOnce() -> T + Send + 'static,
    format: Format,
    memory: ResponseMemory<'_>,
) -> Result<Response, ApiError> {
    let body = app.offload.run(memory.bytes(), move || encode(build(), format)).await;
    let Some(mut share) = memory.into_share() else {
        return charge(app, extensions, body).map(|body| response(body, format));
    };
    if !share.overdraw_to(body.len()) {
        return Err(response_buffer_full());
    }
    Ok(response(with_share(body, share), format))
}

fn encode(document: impl Document, format: Format) -> Bytes {
    let mut body = format.encode(document);
    // The buffer can be twice as large as the document, and only the document is counted.
    if body.len() >= LARGE_RESPONSE_BYTES {
        body.shrink_to_fit();
    }
    body.into()
}

fn response(body: Bytes, format: Format) -> Response {
    ([(CONTENT_TYPE, HeaderValue::from_static(format.media_type()))], body).into_response()
}

/// Attaches a share to bytes, so that dropping the bytes releases the share.
pub fn with_share(bytes: Bytes, share: Permit) -> Bytes {
    struct WithShare {
        bytes: Bytes,
        _share: Permit,
    }
    impl AsRef<[u8]> for WithShare {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }
    Bytes::from_owner(WithShare { bytes, _share: share })
}
