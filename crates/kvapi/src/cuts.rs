//! Cuts for backups: `/v1/admin/cuts`.
//!
//! A cut is a state of every partition in which each transaction is whole or absent. Every replica
//! keeps that state until the cut is released, its node restarts or runs low on disk space, or the
//! cut is not used for [`CUT_IDLE_TIMEOUT`]. Read it with the header [`KV_CUT`] on
//! [`CONTENTS_PATH`](crate::contents::CONTENTS_PATH).

use std::time::Duration;

use http::HeaderName;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Path for taking a cut.
pub const CUTS_PATH: &str = "/v1/admin/cuts";
/// Path for keeping a cut for another [`CUT_IDLE_TIMEOUT`].
pub const RENEW_CUT_PATH: &str = "/v1/admin/cuts/renew";
/// Path for releasing a cut.
pub const RELEASE_CUT_PATH: &str = "/v1/admin/cuts/release";

/// A node drops a cut that is neither read nor renewed for this long.
pub const CUT_IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// In a request for a partition's contents: the ID of the cut to read, or [`NO_CUT`]. A replica
/// that does not have the cut returns 404 `not-found`.
///
/// In the response: the ID of the cut that was read, or [`CUT_NEEDED`].
pub const KV_CUT: HeaderName = HeaderName::from_static("kv-cut");
/// Reads the current state, and accepts that it may have a part of a transaction. A request without
/// the header reads the same state, but raises an alarm if a cut is needed.
pub const NO_CUT: &str = "none";
/// The partition was read without a cut, although transactions have written to it.
pub const CUT_NEEDED: &str = "needed";
/// The hint of a replica that has dropped a cut for lack of disk space.
pub const CUT_SPACE_HINT: &str = "free disk space on this node";

/// A request to take a cut.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct CutRequest {
    /// Hold all writes for a moment, so that the cut is the cluster's state at one instant. Otherwise
    /// only the writes of transactions wait. Tokens without the `admin` scope need feature level 19,
    /// and share a budget of 1% of the time.
    #[serde(default)]
    pub instant: bool,
    /// With `instant`: take an atomic cut if an instant cut is not allowed, or fails.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub or_atomic: bool,
    /// Take no cut if no transaction has ever written to several partitions.
    #[serde(default)]
    pub if_needed: bool,
}

/// The response to a [`CutRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Cut {
    /// The cut's ID, or `null` if no cut was needed.
    pub id: Option<String>,
    /// How long writes were held, in milliseconds.
    pub hold_ms: u64,
    /// Why the cut is only atomic, although an instant cut was requested with `or_atomic`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fallback: Option<String>,
}

/// A request to renew or release a cut.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct CutRef {
    /// The cut's ID.
    #[schema(pattern = "^[0-9a-f]{16}$")]
    pub id: String,
}

impl CutRequest {
    /// Creates a request.
    #[must_use]
    pub fn new(instant: bool, if_needed: bool) -> Self {
        Self { instant, if_needed, or_atomic: false }
    }

    /// Requests an instant cut, or else an atomic cut. Nodes before 0.7.0 reject this as malformed.
    #[must_use]
    pub fn instant_or_atomic() -> Self {
        Self { instant: true, if_needed: false, or_atomic: true }
    }
}

impl Cut {
    /// Describes a cut that was taken.
    #[must_use]
    pub fn new(id: String, hold_ms: u64) -> Self {
        Self { id: Some(id), hold_ms, fallback: None }
    }
}

impl CutRef {
    /// Refers to the cut with this ID.
    #[must_use]
    pub fn new(id: String) -> Self {
        Self { id }
    }
}
