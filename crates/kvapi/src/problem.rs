//! Error responses: RFC 9457 problem documents with a stable code and the request's outcome.
//!
//! One exhaustive function maps each code to its status, title, outcome and retry advice. An
//! individual response may override these defaults. Clients tolerate unknown codes.

use bytes::Bytes;
use http::header::{CONTENT_TYPE, ETAG, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use http::{Response, StatusCode};
use placement::{Epoch, PartitionId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::headers::{CONTENT_TYPE_PROBLEM, KV_RING_EPOCH, etag_value};
use crate::kv::{LeaderHint, OwnerHint};

/// Prefix of a problem's `type`; the code follows.
pub const TYPE_PREFIX: &str = "urn:ringkv:problem:";
/// The `type` of [`Problem::quota_exceeded`].
pub const QUOTA_EXCEEDED_TYPE: &str = "urn:ringkv:problem:quota-exceeded";

/// Whether the request was applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The request was applied exactly once.
    Applied,
    /// The request was not applied and never will be.
    NotApplied,
    /// The request may have been applied, or may still be.
    #[default]
    #[serde(other)]
    Unknown,
}

/// Whether and how the request can be retried.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Retry {
    /// The request is safe to retry.
    Safe,
    /// Retry only with the same `Idempotency-Key`.
    SameIdempotencyKey,
    /// Read the key before deciding whether to retry.
    ReadFirst,
    /// Retrying the same request will not help.
    #[default]
    #[serde(other)]
    No,
}

macro_rules! problem_codes {
    ($($(#[$doc:meta])* $name:ident = $text:literal,)+) => {
        /// Stable error codes.
        #[derive(
            Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema,
        )]
        #[serde(rename_all = "kebab-case")]
        pub enum ProblemCode {
            $($(#[$doc])* #[serde(rename = $text)] $name,)+
            /// A code that this version does not know; a server never sends it.
            #[default]
            #[serde(other)]
            Unrecognised,
        }

        impl ProblemCode {
            /// Every code that a server sends.
            pub const ALL: &'static [Self] = &[$(Self::$name),+];

            /// The code as it appears on the wire.
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$name => $text,)+
                    Self::Unrecognised => "unrecognised",
                }
            }
        }
    };
}

problem_codes! {
    /// The request cannot be parsed: query, body or headers.
    MalformedRequest = "malformed-request",
    /// The path does not contain a validly encoded key.
    MalformedKey = "malformed-key",
    /// The key is empty.
    EmptyKey = "empty-key",
    /// The keys of an atomic batch do not share a tag.
    KeysApart = "keys-apart",
    /// `If-Match` or `If-None-Match` is malformed, or lists too many versions.
    MalformedCondition = "malformed-condition",
    /// The token is missing or invalid.
    Unauthenticated = "unauthenticated",
    /// The token does not permit this request.
    Forbidden = "forbidden",
    /// The node accepts only TLS connections.
    TlsRequired = "tls-required",
    /// The request came from a page on another site, or used a host name that the node does not
    /// recognise.
    ForeignSite = "foreign-site",
    /// The node was evicted, and its ID is permanently fenced.
    Barred = "barred",
    /// The key does not exist.
    NotFound = "not-found",
    /// Some events since the watch's resume token are no longer available.
    TokenTooOld = "token-too-old",
    /// No token has this name.
    NoSuchToken = "no-such-token",
    /// The API has no such path.
    NoSuchRoute = "no-such-route",
    /// No member has this name or ID.
    NoSuchNode = "no-such-node",
    /// No partition has this number, or this node holds no replica of it.
    NoSuchPartition = "no-such-partition",
    /// No recorded plan has this ID.
    NoSuchPlan = "no-such-plan",
    /// The ring of this epoch is not available.
    NoSuchEpoch = "no-such-epoch",
    /// The path does not support this method.
    MethodNotAllowed = "method-not-allowed",
    /// The request did not arrive in time.
    RequestTimeout = "request-timeout",
    /// The request conflicts with the current state, or is meant for another cluster.
    Conflict = "conflict",
    /// The cluster is already bootstrapped.
    AlreadyInitialised = "already-initialised",
    /// Another member has this node name.
    NameTaken = "name-taken",
    /// The staged changes violate the rule named in `rule`.
    PlanRefused = "plan-refused",
    /// Another plan is in progress and not serving yet.
    PlanUnderWay = "plan-under-way",
    /// The plan's current phase does not allow this command.
    WrongPhase = "wrong-phase",
    /// A request with this idempotency key is in progress.
    RequestInFlight = "request-in-flight",
    /// The request's condition is not met.
    PreconditionFailed = "precondition-failed",
    /// The plan was made for another epoch, or does not match the staged changes.
    StalePlan = "stale-plan",
    /// The value, the batch or the transaction exceeds its size limit.
    ValueTooLarge = "value-too-large",
    /// The key exceeds the maximum key size.
    KeyTooLong = "key-too-long",
    /// The request requires a JSON body.
    UnsupportedMediaType = "unsupported-media-type",
    /// Another node leads the partition, and the request must not be forwarded.
    NotLeader = "not-leader",
    /// The idempotency key was already used for a different request.
    IdempotencyKeyReused = "idempotency-key-reused",
    /// The value is not an integer and cannot be incremented.
    NotANumber = "not-a-number",
    /// The result would overflow a 64-bit integer.
    Overflow = "overflow",
    /// Too many requests for this key or prefix, or for instant cuts.
    RateLimited = "rate-limited",
    /// The headers exceed this node's size limit.
    HeadersTooLarge = "headers-too-large",
    /// An internal server error.
    Internal = "internal",
    /// The feature needs a newer version, or an upgrade that is not finished.
    NotImplemented = "not-implemented",
    /// The partition or the membership service has no leader with a quorum, the key's replicas differ, or the cluster is being filled.
    NoLeader = "no-leader",
    /// A node needed for the request does not respond.
    NodeUnreachable = "node-unreachable",
    /// The request was not executed because it could not be written to the audit log.
    NotAudited = "not-audited",
    /// A queue or buffer is full, flow control is rejecting writes, or the request timed out waiting
    /// for a transaction or a backup.
    Overloaded = "overloaded",
    /// The cluster is in read-only mode, or is retired.
    ReadOnly = "read-only",
    /// The cluster is not bootstrapped yet.
    ClusterNotInitialised = "cluster-not-initialised",
    /// This node is shutting down.
    ShuttingDown = "shutting-down",
    /// The deadline passed or the leader was lost before the outcome was known.
    OutcomeUnknown = "outcome-unknown",
    /// The disks of a majority of the partition's nodes are full.
    DiskFull = "disk-full",
}

/// The defaults for all problems with one code. An individual response may override them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProblemFacts {
    /// HTTP status of the response.
    pub status: StatusCode,
    /// A short human-readable summary, the same for every problem with this code.
    pub title: &'static str,
    /// Whether the request was applied.
    pub outcome: Outcome,
    /// Whether and how the request can be retried.
    pub retry: Retry,
}

/// An error response.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Problem {
    /// URN of the code.
    #[serde(rename = "type")]
    pub type_uri: String,
    /// A short human-readable summary, the same for every problem with this code.
    pub title: String,
    /// HTTP status of the response.
    pub status: u16,
    /// A human-readable explanation of this occurrence.
    pub detail: String,
    /// Stable, machine-readable error code.
    pub code: ProblemCode,
    /// Whether the request was applied.
    pub outcome: Outcome,
    /// Whether and how the request can be retried.
    pub retry: Retry,
    /// Ring epoch of the responding node; 0 before bootstrap.
    #[schema(value_type = u64)]
    pub epoch: Epoch,
    /// The suggested next step, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    /// The stable code of the rule that the staged changes violate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rule: Option<String>,
    /// Partition of the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u32>)]
    pub partition: Option<PartitionId>,
    /// The leader, if the responding node knows it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leader: Option<LeaderHint>,
    /// The owners according to the responding node's ring, primary first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub owners: Vec<OwnerHint>,
    /// The zero-based index of the batch operation that failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub operation: Option<u32>,
    /// For a watch: a resume token that starts at the current time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// For a watch: the cluster has lost writes from before the resume token that you sent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rolled_back: bool,
    /// The key's current `ETag`, if a condition failed and the key exists.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub etag: Option<String>,
}

impl ProblemCode {
    /// Returns the status, title, outcome and retry advice for this code.
    #[rustfmt::skip]
    pub fn facts(self) -> ProblemFacts {
        use Outcome::{NotApplied, Unknown};
        use Retry::{No, ReadFirst, Safe};
        let (status, title, outcome, retry) = match self {
            Self::MalformedRequest => (400, "Malformed request", NotApplied, No),
            Self::MalformedKey => (400, "Malformed key", NotApplied, No),
            Self::EmptyKey => (400, "The key is empty", NotApplied, No),
            Self::KeysApart => (400, "The keys do not share a tag", NotApplied, No),
            Self::MalformedCondition => (400, "Malformed condition", NotApplied, No),
            Self::Unauthenticated => (401, "A valid token is required", NotApplied, No),
            Self::Forbidden => (403, "Permission denied", NotApplied, No),
            Self::TlsRequired => (400, "TLS is required", NotApplied, No),
            Self::ForeignSite => (403, "Cross-site request rejected", NotApplied, No),
            Self::Barred => (403, "The node was evicted", NotApplied, No),
            Self::NotFound => (404, "Key not found", NotApplied, No),
            Self::TokenTooOld => (410, "The resume token is too old", NotApplied, No),
            Self::NoSuchToken => (404, "No such token", NotApplied, No),
            Self::NoSuchRoute => (404, "No such path", NotApplied, No),
            Self::NoSuchNode => (404, "No such node", NotApplied, No),
            Self::NoSuchPartition => (404, "No such partition", NotApplied, No),
            Self::NoSuchPlan => (404, "No such plan", NotApplied, No),
            Self::NoSuchEpoch => (404, "No such ring", NotApplied, No),
            Self::MethodNotAllowed => (405, "Method not allowed", NotApplied, No),
            Self::RequestTimeout => (408, "Request timeout", NotApplied, Safe),
            Self::Conflict => (409, "Conflict with the current state", NotApplied, No),
            Self::AlreadyInitialised => (409, "The cluster is already initialised", NotApplied, No),
            Self::NameTaken => (409, "The node name is already in use", NotApplied, No),
            Self::PlanRefused => (409, "The changes violate a rule", NotApplied, No),
            Self::PlanUnderWay => (409, "Another plan is in progress", NotApplied, No),
            Self::WrongPhase => (409, "Not allowed in the plan's current phase", NotApplied, No),
            Self::RequestInFlight => (409, "The same request is in progress", Unknown, Retry::SameIdempotencyKey),
            Self::PreconditionFailed => (412, "Precondition failed", NotApplied, ReadFirst),
            Self::StalePlan => (412, "The plan is out of date", NotApplied, ReadFirst),
            Self::ValueTooLarge => (413, "The value is too large", NotApplied, No),
            Self::KeyTooLong => (414, "The key is too long", NotApplied, No),
            Self::UnsupportedMediaType => (415, "Unsupported media type", NotApplied, No),
            Self::NotLeader => (421, "Another node leads this partition", NotApplied, Safe),
            Self::IdempotencyKeyReused => (422, "The idempotency key was used for a different request", NotApplied, No),
            Self::NotANumber => (422, "The value is not a number", NotApplied, No),
            Self::Overflow => (422, "Integer overflow", NotApplied, No),
            Self::RateLimited => (429, "Too many requests", NotApplied, Safe),
            Self::HeadersTooLarge => (431, "The headers are too large", NotApplied, No),
            Self::Internal => (500, "Internal error", Unknown, ReadFirst),
            Self::NotImplemented => (501, "Not implemented in this version", NotApplied, No),
            Self::NoLeader => (503, "No leader with a quorum", NotApplied, Safe),
            Self::NodeUnreachable => (503, "A node is unreachable", NotApplied, Safe),
            Self::NotAudited => (503, "The request cannot be written to the audit log", NotApplied, Safe),
            Self::Overloaded => (503, "Overloaded", NotApplied, Safe),
            Self::ReadOnly => (503, "The cluster is read-only", NotApplied, Safe),
            Self::ClusterNotInitialised => (503, "The cluster is not initialised", NotApplied, Safe),
            Self::ShuttingDown => (503, "The node is shutting down", NotApplied, Safe),
            Self::OutcomeUnknown => (504, "The outcome is unknown", Unknown, ReadFirst),
            Self::DiskFull => (507, "The disk is full", NotApplied, Safe),
            Self::Unrecognised => (500, "Unrecognised problem", Unknown, No),
        };
        let status = StatusCode::from_u16(status).expect("the table holds valid statuses");
        ProblemFacts { status, title, outcome, retry }
    }
}

impl Problem {
    /// Creates a problem with the code's defaults and this detail.
    pub fn new(code: ProblemCode, detail: impl Into<String>) -> Self {
        let facts = code.facts();
        Self {
            type_uri: format!("{TYPE_PREFIX}{}", code.as_str()),
            title: facts.title.to_owned(),
            status: facts.status.as_u16(),
            detail: detail.into(),
            code,
            outcome: facts.outcome,
            retry: facts.retry,
            ..Self::default()
        }
    }

    /// Creates the problem for a write beyond a storage quota.
    ///
    /// [`ProblemCode`] cannot grow, so only the `type` is new. After [`ProblemCode::DiskFull`], released
    /// clients do not retry, keep their node, and remember an earlier unknown outcome. The status is 429,
    /// because proxies and alerts take 507 for a fault of the node.
    pub fn quota_exceeded(detail: impl Into<String>) -> Self {
        Self {
            type_uri: QUOTA_EXCEEDED_TYPE.to_owned(),
            title: "The storage quota is exceeded".to_owned(),
            status: StatusCode::TOO_MANY_REQUESTS.as_u16(),
            ..Self::new(ProblemCode::DiskFull, detail)
        }
    }

    /// Returns whether a storage quota has rejected the write.
    #[must_use]
    pub fn is_quota_exceeded(&self) -> bool {
        self.type_uri == QUOTA_EXCEEDED_TYPE
    }

    /// Sets the ring epoch.
    #[must_use]
    pub fn with_epoch(mut self, epoch: Epoch) -> Self {
        self.epoch = epoch;
        self
    }

    /// Sets the suggested next step.
    #[must_use]
    pub fn with_hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Sets the rule that the staged changes violate.
    #[must_use]
    pub fn with_rule(mut self, rule: impl Into<String>) -> Self {
        self.rule = Some(rule.into());
        self
    }

    /// Overrides the code's default outcome and retry advice.
    #[must_use]
    pub fn with_outcome(mut self, outcome: Outcome, retry: Retry) -> Self {
        self.outcome = outcome;
        self.retry = retry;
        self
    }

    /// Sets the key's partition.
    #[must_use]
    pub fn with_partition(mut self, partition: PartitionId) -> Self {
        self.partition = Some(partition);
        self
    }

    /// Sets the leader, if known, and the owners, primary first.
    #[must_use]
    pub fn with_leader(mut self, leader: Option<LeaderHint>, owners: Vec<OwnerHint>) -> Self {
        self.leader = leader;
        self.owners = owners;
        self
    }

    /// Sets the key's current version.
    #[must_use]
    pub fn with_version(mut self, version: u64) -> Self {
        self.etag = Some(crate::headers::etag(version));
        self
    }

    /// Builds the HTTP response: body, content type, ring epoch, the current `ETag` if any, and
    /// `Retry-After` in whole seconds for 429 and 503.
    pub fn to_response(&self, retry_after_seconds: u32) -> Response<Bytes> {
        let body = serde_json::to_vec(self).expect("a problem has only strings and numbers");
        let mut response = Response::new(Bytes::from(body));
        *response.status_mut() =
            StatusCode::from_u16(self.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let waits = matches!(
            response.status(),
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE
        );
        let lacks_token = response.status() == StatusCode::UNAUTHORIZED;
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(CONTENT_TYPE_PROBLEM));
        headers.insert(KV_RING_EPOCH, HeaderValue::from(self.epoch.get()));
        if let Some(version) = self.etag.as_deref().and_then(crate::headers::parse_etag) {
            headers.insert(ETAG, etag_value(version));
        }
        if lacks_token {
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer realm=\"ringkv\""));
        }
        if waits {
            headers.insert(RETRY_AFTER, HeaderValue::from(retry_after_seconds));
        }
        response
    }
}

#[cfg(test)]
mod tests;
