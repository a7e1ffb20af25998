//! How evenly bytes and requests are spread, and the changes that apply to the whole ring: a rebalance, and a new
//! replication factor. Both are staged like the changes in [`plans`](crate::plans).

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Path of [`BalanceReport`].
pub const BALANCE_PATH: &str = "/v1/admin/balance";
/// Path of [`RebalanceRequest`].
pub const PLAN_REBALANCE_PATH: &str = "/v1/admin/plan/rebalance";
/// Path of [`ReplicationFactorRequest`].
pub const PLAN_REPLICATION_FACTOR_PATH: &str = "/v1/admin/plan/replication-factor";
/// The query that permits a lower replication factor, for [`PLAN_REPLICATION_FACTOR_PATH`] and for a rollback.
pub const REDUCE_REDUNDANCY_QUERY: &str = "reduce_redundancy=true";

/// The response to `GET /v1/admin/balance`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct BalanceReport {
    /// The fullest node's bytes per unit of weight, divided by the mean. Absent if there is too little data to tell.
    pub bytes_max_over_mean: Option<f64>,
    /// The same for the requests that leaders serve. Absent if there are too few requests to tell.
    pub requests_max_over_mean: Option<f64>,
    /// The measures that plans keep even. Empty until the first rebalance.
    pub balanced_by: Vec<Measure>,
    /// Whether a rebalance would help now.
    pub would_rebalance_help: bool,
    /// The figures, their causes and the advice, in words.
    pub detail: String,
    /// The key that alone overloads the busiest node, with non-ASCII bytes escaped, if the caller may read it.
    pub hot_key: Option<String>,
}

/// A measure of a partition's load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Measure {
    /// The size on disk. Evening it out moves replicas.
    Bytes,
    /// Reads and writes per second. Evening them out changes primaries.
    Requests,
}

/// The body of `POST /v1/admin/plan/rebalance`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RebalanceRequest {
    /// The only measure to even out. The default is both.
    pub by: Option<Measure>,
    /// The most data to move, in bytes on disk.
    pub max_data_bytes: Option<u64>,
}

/// The body of `POST /v1/admin/plan/replication-factor`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ReplicationFactorRequest {
    /// The number of replicas of each partition.
    #[schema(minimum = 1, maximum = 7)]
    pub replication_factor: u8,
}

impl ReplicationFactorRequest {
    /// Creates a request.
    #[must_use]
    pub fn new(replication_factor: u8) -> Self {
        Self { replication_factor }
    }
}
