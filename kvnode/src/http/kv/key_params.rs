//! Describes and parses the parameters and headers of key requests.

use http::header::{CONTENT_ENCODING, CONTENT_RANGE, CONTENT_TYPE, HeaderMap, HeaderName};
use http::request::Parts;
use kvapi::headers::{CONTENT_TYPE_DEFAULT, KV_RING_EPOCH, KV_ROUTE};
use kvapi::schemas::TimeToLive;
use kvapi::{Consistency, ProblemCode, RouteMode};
use kvcore::partition::Limits;
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};

use crate::frontend::rejection::{ApiError, malformed, reject};
use crate::http::server::app::App;
use crate::http::server::extract::Deadline;
use crate::router::RequestOptions;

/// Parameters of a read.
#[derive(Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ReadParams {
    /// `linearizable` (default) or `stale`.
    #[param(inline)]
    pub consistency: Option<Consistency>,
}

/// Headers of all key requests. Used only for the OpenAPI description.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
#[expect(dead_code, reason = "the handlers read the header map")]
pub struct KeyHeaders {
    /// `direct`: return 421 instead of forwarding the request.
    #[param(rename = "KV-Route", pattern = "^direct$")]
    route: Option<String>,
}

/// The timeout header of all data requests. Used only for the OpenAPI description.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
#[expect(dead_code, reason = "the handlers read the header map")]
pub struct TimeoutHeader {
    /// Client timeout in milliseconds. The node returns 503 or 504 before it expires.
    #[param(rename = "KV-Timeout-Ms", minimum = 1)]
    timeout: Option<u64>,
}

/// The TTL header of single-key writes. Used only for the OpenAPI description.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
#[expect(dead_code, reason = "the handlers read the header map")]
pub struct TtlHeader {
    /// The `ttl` parameter as a header. Reads and deletes ignore it.
    #[param(rename = "KV-TTL", value_type = Option<TimeToLive>, inline)]
    ttl: Option<String>,
}

/// Arbitrary bytes.
#[derive(ToSchema)]
#[schema(value_type = String, format = Binary)]
#[expect(dead_code, reason = "used only for the OpenAPI description")]
pub struct Binary(Vec<u8>);

/// Parameters of a write.
#[derive(Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct WriteParams {
    /// Time to live in seconds, an expiry time as `@` followed by Unix milliseconds, or `keep` to
    /// keep the current expiry.
    #[param(value_type = Option<TimeToLive>, inline)]
    pub ttl: Option<String>,
}

/// The operation of a `POST` request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum ChangeOp {
    Incr,
    Append,
    Touch,
}

/// Parameters of a `POST` to a key.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ChangeParams {
    /// `incr`, `append` or `touch`.
    #[param(inline)]
    pub op: ChangeOp,
    /// For `incr`: the amount to add (default: 1).
    pub by: Option<i64>,
    /// For `incr`: return 412 and change nothing if the result would be lower.
    pub min: Option<i64>,
    /// For `incr`: return 412 and change nothing if the result would be higher.
    pub max: Option<i64>,
    /// For `incr` and `touch`: time to live in seconds, or an expiry time as `@` followed by Unix
    /// milliseconds. For `touch`, `none` removes the expiry.
    #[param(value_type = Option<TimeToLive>, inline)]
    pub ttl: Option<String>,
}

/// Headers of all writes. Used only for the OpenAPI description.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
#[expect(dead_code, reason = "the handlers read the header map")]
pub struct WriteHeaders {
    /// Makes the write idempotent: a retry with the same key is not applied again and returns the
    /// original response.
    #[param(rename = "Idempotency-Key", pattern = r#"^([!-~]{1,64}|"[!-~]{1,64}")$"#)]
    idempotency_key: Option<String>,
    /// How long the idempotency key is retained, in seconds (default: 600).
    #[param(rename = "KV-Idempotency-Window", minimum = 1, maximum = 86400)]
    window: Option<u64>,
    /// `TIMELINE.TIME_MS.LIFETIME_MS`: the time of the write's first attempt, computed from the
    /// `KV-Timeline` header of an earlier response, and for how long the write may take effect. A later
    /// attempt returns 409 with an `Idempotency-Key`, and 503 without. `unknown` returns 428, with
    /// `KV-Timeline`.
    #[param(rename = "KV-Stamp", pattern = r"^(unknown|[0-9a-fA-F]{8}\.[0-9]{1,19}\.[0-9]{1,9})$")]
    stamp: Option<String>,
}

pub fn request_options(app: &App, head: &Parts) -> Result<RequestOptions, ApiError> {
    let direct = parse_route(app, &head.headers)? == RouteMode::Direct;
    let Deadline(deadline) = Deadline::of(&head.headers, &head.extensions, app.limits())?;
    Ok(RequestOptions { direct, deadline })
}

/// Parses the routing headers. The client's ring epoch is only a hint, but a malformed epoch is
/// still rejected.
fn parse_route(app: &App, headers: &HeaderMap) -> Result<RouteMode, ApiError> {
    if let Some(epoch) = headers.get(KV_RING_EPOCH) {
        let epoch = epoch.to_str().ok().and_then(|text| text.parse::<u64>().ok());
        if epoch.ok_or_else(|| bad_header(&KV_RING_EPOCH))? < app.service().epoch().get() {
            app.metrics().http.note_outdated_ring();
        }
    }
    RouteMode::from_headers(headers)
        .map_err(|_| malformed(format!("`{KV_ROUTE}` must be `direct`")))
}

/// Rejects `Content-Encoding` and `Content-Range`. These headers are not stored, so a later read
/// would misrepresent the value.
pub fn reject_encoded_values(headers: &HeaderMap) -> Result<(), ApiError> {
    for name in [CONTENT_ENCODING, CONTENT_RANGE] {
        if headers.contains_key(&name) {
            let detail = format!(
                "`{name}` is not supported, because values are stored exactly as sent: omit the header"
            );
            return Err(reject(ProblemCode::UnsupportedMediaType, detail));
        }
    }
    Ok(())
}

/// Returns the content type to store. The default type is `None`, so it takes no space on disk.
pub fn parse_content_type(headers: &HeaderMap) -> Result<Option<String>, ApiError> {
    let Some(text) = single_header(headers, &CONTENT_TYPE)? else { return Ok(None) };
    if text.len() > Limits::CONTENT_TYPE_BYTES_MAX {
        let max = Limits::CONTENT_TYPE_BYTES_MAX;
        let detail = format!("`{CONTENT_TYPE}` exceeds the limit of {max} bytes");
        return Err(malformed(detail));
    }
    let is_default = text.is_empty() || text == CONTENT_TYPE_DEFAULT;
    Ok((!is_default).then(|| text.to_owned()))
}

/// Returns the text of a header that must not be repeated.
pub fn single_header<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> Result<Option<&'a str>, ApiError> {
    let mut values = headers.get_all(name).iter();
    let Some(value) = values.next() else { return Ok(None) };
    let text = value.to_str().ok().filter(|_| values.next().is_none());
    text.map(Some).ok_or_else(|| bad_header(name))
}

fn bad_header(name: &HeaderName) -> ApiError {
    malformed(format!("invalid `{name}` header"))
}
