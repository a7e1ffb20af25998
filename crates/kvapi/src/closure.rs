//! Closed clusters, which reject clients' reads and writes: `/v1/admin/closure`.

use http::HeaderName;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::problem::{Problem, ProblemCode};

/// Path of [`ClosureRequest`] and [`ClosureStatus`].
pub const CLOSURE_PATH: &str = "/v1/admin/closure";
/// Request header with which an admin reads a closed cluster, or writes to a filling one: `true`.
pub const KV_BYPASS_CLOSURE: HeaderName = HeaderName::from_static("kv-bypass-closure");
/// The `type` of [`Problem::cluster_filling`].
pub const FILLING_TYPE: &str = "urn:ringkv:problem:cluster-filling";
/// The `type` of [`Problem::cluster_retired`].
pub const RETIRED_TYPE: &str = "urn:ringkv:problem:cluster-retired";

/// Whether a cluster serves clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum ClosureState {
    /// The cluster serves clients.
    Open,
    /// The cluster rejects clients until a restore or a mirror has filled it.
    Filling,
    /// The cluster rejects clients, because a mirror's destination has replaced it.
    Retired,
    /// A state that this version does not know; a server never sends it.
    #[serde(other)]
    Unrecognised,
}

/// The body of `POST /v1/admin/closure`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ClosureRequest {
    /// The new state of all partitions.
    pub state: ClosureState,
}

impl ClosureRequest {
    /// Creates the request.
    #[must_use]
    pub fn new(state: ClosureState) -> Self {
        Self { state }
    }
}

/// The response to `GET` and `POST /v1/admin/closure`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct ClosureStatus {
    /// The cluster's state.
    pub state: ClosureState,
}

impl ClosureStatus {
    /// Creates the response.
    #[must_use]
    pub fn new(state: ClosureState) -> Self {
        Self { state }
    }
}

/// [`ProblemCode`] cannot grow, so only the `type` of these problems is new. Released clients retry
/// after both codes, and know [`ProblemCode::ReadOnly`] from the source of a cutover.
impl Problem {
    /// Creates the problem for a client's request to a cluster that is being filled.
    pub fn cluster_filling(detail: impl Into<String>) -> Self {
        Self {
            type_uri: FILLING_TYPE.to_owned(),
            title: "The cluster is being filled".to_owned(),
            ..Self::new(ProblemCode::NoLeader, detail)
        }
    }

    /// Creates the problem for a client's request to a retired cluster.
    pub fn cluster_retired(detail: impl Into<String>) -> Self {
        Self {
            type_uri: RETIRED_TYPE.to_owned(),
            title: "The cluster is retired".to_owned(),
            ..Self::new(ProblemCode::ReadOnly, detail)
        }
    }

    /// Returns whether the request was rejected because the cluster is being filled or is retired.
    #[must_use]
    pub fn is_cluster_closed(&self) -> bool {
        [FILLING_TYPE, RETIRED_TYPE].contains(&self.type_uri.as_str())
    }
}
