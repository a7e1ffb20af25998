//! `GET /v1/watch`: changes to keys, as server-sent events.

use http::HeaderName;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Path of the watch endpoint.
pub const WATCH_PATH: &str = "/v1/watch";
/// Media type of the response.
pub const CONTENT_TYPE_EVENTS: &str = "text/event-stream";
/// `true` in a request if the client can resume while a partition is unavailable. Such a client
/// skips repeated events even after a `progress` event, and reads [`KV_TOKEN_UNCHECKED`] if it
/// checks for lost writes.
pub const KV_PARTIAL_RESUME: HeaderName = HeaderName::from_static("kv-partial-resume");
/// `true` in the response if an unavailable partition may have lost writes from before the resume
/// token. If it has, the stream ends when the partition recovers.
pub const KV_TOKEN_UNCHECKED: HeaderName = HeaderName::from_static("kv-token-unchecked");

/// In a request: the longest time between two `progress` events, from 250 to 10,000 ms. A response
/// with this header promises a `progress` event or a comment at that interval.
pub const KV_PROGRESS_INTERVAL_MS: HeaderName = HeaderName::from_static("kv-progress-interval-ms");

/// The type of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum EventKind {
    /// The key was written.
    Put,
    /// The key was deleted.
    Delete,
    /// The value expired.
    Expire,
    /// The key's expiry changed. Only with `all=true`.
    Touch,
    /// The partition became read-only, and all its earlier writes have been reported. Only with
    /// `all=true`.
    ReadOnly,
    /// All events up to a resume token have been reported.
    Progress,
}

impl EventKind {
    /// The name in the `event` field.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Delete => "delete",
            Self::Expire => "expire",
            Self::Touch => "touch",
            Self::ReadOnly => "read-only",
            Self::Progress => "progress",
        }
    }

    /// Parses the name; `None` if this version does not know it.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        let all =
            [Self::Put, Self::Delete, Self::Expire, Self::Touch, Self::ReadOnly, Self::Progress];
        all.into_iter().find(|kind| kind.as_str() == name)
    }
}

/// The data of an event about a key. The key and value are text, or base64 if they are not valid
/// UTF-8.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct KeyChange {
    /// The key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The key in base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_b64: Option<String>,
    /// The key's partition.
    pub partition: u32,
    /// The key's new version.
    pub version: u64,
    /// With `values=true`: the value, unless the key has been written again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The value in base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value_b64: Option<String>,
    /// When you resume from an earlier token and skip events that you have already seen, send
    /// `TOKEN.ANCHOR` with the last anchor that you received. The watch then starts over if the
    /// cluster has lost those events.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub anchor: Option<String>,
}

/// Combines a resume token with the [anchor](KeyChange::anchor) of a later event into the value to
/// resume from.
#[must_use]
pub fn with_anchor(token: &str, anchor: Option<&str>) -> String {
    match anchor {
        Some(anchor) => format!("{}.{anchor}", token.split('.').next().unwrap_or(token)),
        None => token.to_owned(),
    }
}

/// The data of a `progress` event.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Progress {
    /// A resume token. Pass it to continue after the last event you received.
    pub token: String,
}

/// The other fields of a `progress` event: how fresh the stream is, according to the partitions'
/// leaders.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Freshness {
    /// The stream has reported every write that was acknowledged more than this many milliseconds
    /// before the node sent the event. Null if no such bound is known yet.
    pub age_ms: Option<u64>,
    /// Milliseconds from the start of the stream until the node sent the event. It shows how long
    /// the event has waited in buffers.
    pub elapsed_ms: u64,
    /// The partitions whose recent events may be missing.
    pub behind: Vec<u32>,
    /// The partitions in `behind` for which the node finds no leader.
    pub unavailable: Vec<u32>,
}
