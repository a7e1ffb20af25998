//! Header names, and strict parsing of the headers that affect a request.
//!
//! An entity tag is `"V"`, where V is a decimal version without leading zeros. A condition that is
//! not understood is rejected, because guessing at it would make it unreliable.

use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, header};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The sender's ring epoch; 0 before bootstrap.
pub const KV_RING_EPOCH: HeaderName = HeaderName::from_static("kv-ring-epoch");
/// Partition of the key, decimal.
pub const KV_PARTITION: HeaderName = HeaderName::from_static("kv-partition");
/// Name of the node that executed the request.
pub const KV_SERVED_BY: HeaderName = HeaderName::from_static("kv-served-by");
/// `direct` in a request: return 421 instead of forwarding.
pub const KV_ROUTE: HeaderName = HeaderName::from_static("kv-route");
/// The consistency level of a response, if it is weaker than linearizable.
pub const KV_CONSISTENCY: HeaderName = HeaderName::from_static("kv-consistency");
/// Upper bound on the age of a stale response, in milliseconds.
pub const KV_STALENESS_MS: HeaderName = HeaderName::from_static("kv-staleness-ms");
/// How long the sender waits for the response, in milliseconds. A node that finds no leader
/// responds before this timeout, so that the sender does not consider it unreachable.
pub const KV_TIMEOUT_MS: HeaderName = HeaderName::from_static("kv-timeout-ms");
/// Identifies a write, so that it can be retried without being applied twice.
pub const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// How long the `Idempotency-Key` of a write is kept, in seconds.
pub const KV_IDEMPOTENCY_WINDOW: HeaderName = HeaderName::from_static("kv-idempotency-window");
/// `true` if the response is replayed from an earlier request with the same `Idempotency-Key`.
pub const KV_IDEMPOTENT_REPLAY: HeaderName = HeaderName::from_static("kv-idempotent-replay");
/// The `ttl` parameter of a write, as a header. Reads and deletes ignore it.
pub const KV_TTL: HeaderName = HeaderName::from_static("kv-ttl");
/// When the value expires, in Unix milliseconds.
pub const KV_EXPIRES_AT: HeaderName = HeaderName::from_static("kv-expires-at");
/// In the response to `GET /v1/ring`: the cluster time, in Unix milliseconds.
pub const KV_TIME_MS: HeaderName = HeaderName::from_static("kv-time-ms");

/// Content type of a value stored without one.
pub const CONTENT_TYPE_DEFAULT: &str = "application/octet-stream";
/// Content type of error responses.
pub const CONTENT_TYPE_PROBLEM: &str = "application/problem+json";

/// The condition of a write, evaluated atomically when the write is applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Precondition {
    /// Write unconditionally.
    #[default]
    None,
    /// Only if the key does not exist (`If-None-Match: *`).
    Absent,
    /// Only if the key exists (`If-Match: *`).
    Exists,
    /// Only if the key exists with this version (`If-Match: "V"`).
    Version(u64),
}

/// The condition under which a read omits the value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReadCondition {
    /// Always send the value.
    #[default]
    None,
    /// Return 304 if the key has this version (`If-None-Match: "V"`).
    NotVersion(u64),
    /// Return 304 if the key exists (`If-None-Match: *`).
    NotExists,
}

/// The versions that a reader already has, from `If-None-Match`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KnownVersions {
    any: bool,
    versions: Vec<u64>,
}

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Consistency {
    /// The latest acknowledged state.
    #[default]
    Linearizable,
    /// The state that any one replica has applied, which may be out of date.
    Stale,
}

/// What a node does with a request for a partition that it does not lead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RouteMode {
    /// Forward the request to the leader.
    #[default]
    Forward,
    /// Reject the request and name the leader (`KV-Route: direct`).
    Direct,
}

/// Why a condition header was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConditionError {
    /// A weak tag: versions are compared exactly.
    #[error("`{header}` has a weak tag; use a strong one: `\"V\"`")]
    WeakTag {
        /// The header's name.
        header: HeaderName,
    },
    /// More than one tag, in one header or in several.
    #[error("`{header}` has more than one tag; send exactly one")]
    List {
        /// The header's name.
        header: HeaderName,
    },
    /// Neither `*` nor a quoted decimal version.
    #[error("`{header}` must be `*` or a version in double quotes")]
    Malformed {
        /// The header's name.
        header: HeaderName,
    },
    /// Both `If-Match` and `If-None-Match`.
    #[error("`if-match` and `if-none-match` are mutually exclusive")]
    Both,
    /// `If-None-Match: "V"` on a write; only `*` is meaningful there.
    #[error("writes support only `if-none-match: *`; use `if-match` to require a version")]
    NoneMatchVersion,
    /// A header that this request does not support.
    #[error("`{header}` is not supported for this request")]
    NotApplicable {
        /// The header's name.
        header: HeaderName,
    },
}

/// One parsed `If-Match` or `If-None-Match`.
enum Tag {
    Any,
    Version(u64),
}

impl Precondition {
    /// Parses the conditions of a `PUT`.
    pub fn for_put(headers: &HeaderMap) -> Result<Self, ConditionError> {
        let if_match = tag(headers, header::IF_MATCH)?;
        let if_none_match = tag(headers, header::IF_NONE_MATCH)?;
        match (if_match, if_none_match) {
            (None, None) => Ok(Self::None),
            (Some(Tag::Any), None) => Ok(Self::Exists),
            (Some(Tag::Version(version)), None) => Ok(Self::Version(version)),
            (None, Some(Tag::Any)) => Ok(Self::Absent),
            (None, Some(Tag::Version(_))) => Err(ConditionError::NoneMatchVersion),
            (Some(_), Some(_)) => Err(ConditionError::Both),
        }
    }

    /// Parses the conditions of a `DELETE`, which supports only `If-Match`.
    pub fn for_delete(headers: &HeaderMap) -> Result<Self, ConditionError> {
        if headers.contains_key(header::IF_NONE_MATCH) {
            return Err(ConditionError::NotApplicable { header: header::IF_NONE_MATCH });
        }
        Self::for_put(headers)
    }

    /// The header that states this condition.
    pub fn to_header(self) -> Option<(HeaderName, HeaderValue)> {
        match self {
            Self::None => None,
            Self::Absent => Some((header::IF_NONE_MATCH, HeaderValue::from_static("*"))),
            Self::Exists => Some((header::IF_MATCH, HeaderValue::from_static("*"))),
            Self::Version(version) => Some((header::IF_MATCH, etag_value(version))),
        }
    }
}

impl KnownVersions {
    /// Parses the condition of a `GET` or `HEAD`, which supports only `If-None-Match`. Weak tags,
    /// lists and foreign tags are accepted, because caches and gateways send them.
    pub fn of(headers: &HeaderMap) -> Result<Self, ConditionError> {
        if headers.contains_key(header::IF_MATCH) {
            return Err(ConditionError::NotApplicable { header: header::IF_MATCH });
        }
        Self::listed_in(headers, &header::IF_NONE_MATCH)
    }

    /// Parses the list of tags in `If-Match` or `If-None-Match`. A weak tag counts as its version:
    /// a proxy that compresses a response marks its tag as weak, but the version is still exact.
    pub fn listed_in(headers: &HeaderMap, name: &HeaderName) -> Result<Self, ConditionError> {
        let malformed = || ConditionError::Malformed { header: name.clone() };
        let mut known = Self::default();
        for value in headers.get_all(name) {
            for tag in value.to_str().map_err(|_| malformed())?.split(',') {
                let tag = tag.trim_matches([' ', '\t']);
                let strong = tag.strip_prefix("W/").unwrap_or(tag);
                let is_quoted =
                    strong.len() > 1 && strong.starts_with('"') && strong.ends_with('"');
                match tag {
                    "*" => known.any = true,
                    // A list may have empty elements, but an empty header is a mistake.
                    "" if value.as_bytes().contains(&b'"') => {}
                    _ if is_quoted => known.versions.extend(parse_etag(strong)),
                    _ => return Err(malformed()),
                }
            }
        }
        Ok(known)
    }

    /// The listed versions; `None` if the header is `*`.
    #[must_use]
    pub fn versions(&self) -> Option<&[u64]> {
        (!self.any).then_some(&self.versions)
    }

    /// Whether a read of a key with this `version` returns 304.
    #[must_use]
    pub fn contains(&self, version: u64) -> bool {
        self.any || self.versions.contains(&version)
    }
}

impl Consistency {
    /// The name used in `?consistency=` and `KV-Consistency`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Linearizable => "linearizable",
            Self::Stale => "stale",
        }
    }

    /// Parses the name; `None` for anything else.
    pub fn parse(text: &str) -> Option<Self> {
        [Self::Linearizable, Self::Stale].into_iter().find(|level| level.as_str() == text)
    }
}

impl RouteMode {
    /// Parses `KV-Route`; `Err` holds a value this version does not know.
    pub fn from_headers(headers: &HeaderMap) -> Result<Self, HeaderValue> {
        match headers.get(KV_ROUTE) {
            None => Ok(Self::Forward),
            Some(value) if value == "direct" => Ok(Self::Direct),
            Some(value) => Err(value.clone()),
        }
    }
}

/// Parses `KV-Timeout-Ms`; `Err` if it is present but not a positive number of milliseconds.
pub fn timeout(headers: &HeaderMap) -> Result<Option<Duration>, HeaderValue> {
    let Some(value) = headers.get(KV_TIMEOUT_MS) else {
        return Ok(None);
    };
    let text = value.to_str().ok().filter(|text| text.bytes().all(|byte| byte.is_ascii_digit()));
    let milliseconds = text.and_then(|text| text.parse().ok()).filter(|number| *number > 0);
    milliseconds.map(|number| Some(Duration::from_millis(number))).ok_or_else(|| value.clone())
}

/// The tag of a version: `"V"`.
pub fn etag(version: u64) -> String {
    format!("\"{version}\"")
}

/// The tag of a version as a header value.
pub fn etag_value(version: u64) -> HeaderValue {
    HeaderValue::try_from(etag(version)).expect("digits and quotes are legal in headers")
}

/// Parses exactly `"V"`: a strong tag of decimal digits without leading zeros or sign.
pub fn parse_etag(text: &str) -> Option<u64> {
    let digits = text.strip_prefix('"')?.strip_suffix('"')?;
    let canonical = digits.bytes().all(|byte| byte.is_ascii_digit())
        && (digits.len() == 1 || !digits.starts_with('0'));
    if canonical { digits.parse().ok() } else { None }
}

fn tag(headers: &HeaderMap, name: HeaderName) -> Result<Option<Tag>, ConditionError> {
    let mut values = headers.get_all(&name).into_iter();
    let Some(value) = values.next() else {
        return Ok(None);
    };
    if values.next().is_some() {
        return Err(ConditionError::List { header: name });
    }
    let Ok(text) = value.to_str() else {
        return Err(ConditionError::Malformed { header: name });
    };
    let text = text.trim_matches([' ', '\t']);
    if text == "*" {
        return Ok(Some(Tag::Any));
    }
    if let Some(version) = parse_etag(text) {
        return Ok(Some(Tag::Version(version)));
    }
    Err(if text.contains(',') {
        ConditionError::List { header: name }
    } else if text.starts_with("W/") {
        ConditionError::WeakTag { header: name }
    } else {
        ConditionError::Malformed { header: name }
    })
}

#[cfg(test)]
mod tests;
