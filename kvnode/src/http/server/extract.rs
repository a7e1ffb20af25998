//! Extractors for request parameters, JSON bodies and deadlines.
//!
//! They reject invalid input in the same way for all endpoints.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::HttpBody;
use axum::extract::{FromRequest, FromRequestParts, Query, Request};
use axum::response::{IntoResponse, Response};
use http::Uri;
use http::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use http::request::Parts;
use kvapi::ProblemCode;
use kvapi::headers::KV_TIMEOUT_MS;
use kvapi::paths::is_encoded_text;
use kvapi::plans::ClearRequest;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize};

use super::app::App;
use super::body::read;
use crate::frontend::limits::{ClientLimits, JSON_BYTES_MAX};
use crate::frontend::quotas::Share;
use crate::frontend::rejection::{ApiError, of_body, refuse};
use crate::runtime::clock::parse_duration;

/// Time for an answer to reach its client.
const ON_THE_WAY: Duration = Duration::from_millis(20);

/// The parameters of a call. One that the call does not have is refused, never ignored.
#[derive(Debug)]
pub struct Params<T>(pub T);

/// The parameters of a call that has none.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NoParams {}

impl<T: DeserializeOwned, S: Sync> FromRequestParts<S> for Params<T> {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        parameters(&parts.uri).map(Self)
    }
}

/// Reads the query of a request.
pub fn parameters<T: DeserializeOwned>(uri: &Uri) -> Result<T, ApiError> {
    if !uri.query().is_none_or(is_encoded_text) {
        let detail = "query parameters must be percent-encoded UTF-8; use the `_b64` parameters \
            for binary data";
        return Err(refuse(ProblemCode::MalformedRequest, detail));
    }
    match Query::try_from_uri(uri) {
        Ok(Query(parameters)) => Ok(parameters),
        Err(rejection) => {
            let text = rejection.body_text();
            let reason = text.strip_prefix("Failed to deserialize query string: ").unwrap_or(&text);
            let detail = format!("invalid query parameters: {reason}");
            Err(refuse(ProblemCode::MalformedRequest, detail))
        }
    }
}

/// A parameter such as `30s`.
pub fn duration<'de, D: Deserializer<'de>>(text: D) -> Result<Option<Duration>, D::Error> {
    let text = String::deserialize(text)?;
    let parsed = parse_duration(&text);
    parsed.map(Some).ok_or_else(|| {
        D::Error::custom(format!("invalid duration {text:?}: expected a value such as `30s`"))
    })
}

/// When a request that is complete now must be answered: within the time that its sender waits, and the time
/// that this node takes at the most.
#[derive(Clone, Copy, Debug)]
pub struct Deadline(pub Instant);

impl Deadline {
    /// The deadline of a request with these headers.
    pub fn of(headers: &HeaderMap, limits: &ClientLimits) -> Result<Self, ApiError> {
        let patience = kvapi::headers::timeout(headers).map_err(|_| {
            let detail = format!("`{KV_TIMEOUT_MS}` must be a positive number of milliseconds");
            refuse(ProblemCode::MalformedRequest, detail)
        })?;
        // The answer has to reach its client before that gives up.
        let in_time = |patience: Duration| patience - (patience / 10).min(ON_THE_WAY);
        let longest = limits.request_timeout;
        Ok(Self(Instant::now() + patience.map_or(longest, |it| in_time(it).min(longest))))
    }
}

impl FromRequestParts<Arc<App>> for Deadline {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App>) -> Result<Self, ApiError> {
        Self::of(&parts.headers, app.limits())
    }
}

/// A document in a request or an answer.
#[derive(Debug)]
pub struct Json<T>(pub T);

impl<T: DeserializeOwned + Send + 'static> FromRequest<Arc<App>> for Json<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, app: &Arc<App>) -> Result<Self, ApiError> {
        json(request, app, JSON_BYTES_MAX).await.map(Self)
    }
}

/// The body of an order that has nothing to say: an empty document, or none under the same content type.
#[derive(Debug)]
pub struct EmptyJson;

impl FromRequest<Arc<App>> for EmptyJson {
    type Rejection = ApiError;

    async fn from_request(request: Request, app: &Arc<App>) -> Result<Self, ApiError> {
        if is_json(request.headers()) && request.body().size_hint().exact() == Some(0) {
            return Ok(Self);
        }
        json(request, app, JSON_BYTES_MAX).await.map(|ClearRequest {}| Self)
    }
}

/// Reads a document of a bounded length.
pub async fn json<T: DeserializeOwned + Send + 'static>(
    request: Request,
    app: &App,
    bytes_max: usize,
) -> Result<T, ApiError> {
    Ok(json_with_share(request, app, bytes_max).await?.0)
}

/// As [`json`], with the document's share of the request buffer.
pub async fn json_with_share<T: DeserializeOwned + Send + 'static>(
    request: Request,
    app: &App,
    bytes_max: usize,
) -> Result<(T, Share), ApiError> {
    // Pages of other sites can send any other type without being asked who they are. So every `POST` of an operator takes
    // a document, if only an empty one.
    if !is_json(request.headers()) {
        let detail = "the body must be JSON, with `Content-Type: application/json`";
        return Err(refuse(ProblemCode::UnsupportedMediaType, detail));
    }
    let (head, mut body) = request.into_parts();
    let quota = &app.quotas_of(&head.extensions).bodies;
    let whole =
        read(&mut body, head.version, bytes_max, quota, app.limits()).await.map_err(of_body)?;
    let bytes = whole.bytes;
    let document = app.offload.run(bytes.len(), move || parse_json(&bytes)).await?;
    Ok((document, whole.share))
}

fn parse_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ApiError> {
    // serde takes an array as well, for the fields in their order.
    let is_object = bytes.trim_ascii_start().starts_with(b"{");
    if !is_object {
        return Err(refuse(ProblemCode::MalformedRequest, "the body must be a JSON object"));
    }
    serde_json::from_slice::<T>(bytes).map_err(|error| {
        let place = if error.is_data() { place_of_error::<T>(bytes) } else { String::new() };
        let detail = format!("invalid request body: {place}{error}");
        refuse(ProblemCode::MalformedRequest, detail)
    })
}

/// Where in a document the first thing is that the call does not take, such as `ops[3].by`. Looked for only where there
/// is one, since it takes longer than to read the document.
fn place_of_error<T: DeserializeOwned>(document: &[u8]) -> String {
    let mut reader = serde_json::Deserializer::from_slice(document);
    match serde_path_to_error::deserialize::<_, T>(&mut reader) {
        Err(error) if error.path().iter().next().is_some() => format!("`{}`: ", error.path()),
        Ok(_) | Err(_) => String::new(),
    }
}

impl<T: Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        let body = serde_json::to_vec(&self.0).expect("documents have only strings and numbers");
        ([(CONTENT_TYPE, HeaderValue::from_static("application/json"))], body).into_response()
    }
}

/// Whether a request says that its body is JSON.
fn is_json(headers: &HeaderMap) -> bool {
    let Some(text) = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()) else {
        return false;
    };
    let essence = text.split(';').next().unwrap_or_default().trim();
    essence.eq_ignore_ascii_case("application/json")
}
