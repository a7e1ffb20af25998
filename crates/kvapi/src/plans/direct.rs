//! Membership changes that bypass the draft, for tools that converge a cluster.

use std::collections::BTreeMap;

use placement::{Epoch, NodeName};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{ChangeRequest, PlanPreview};

/// Path of [`StartPlanRequest`].
pub const PLAN_START_PATH: &str = "/v1/admin/plan/start";
/// Path that forgets a spare that is down. Its body is a [`RemoveNodeRequest`](super::RemoveNodeRequest).
pub const FORGET_NODE_PATH: &str = "/v1/admin/node/forget";

/// The body of `POST /v1/admin/plan/start`, which starts a plan in one step. Other staged changes stay
/// staged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct StartPlanRequest {
    /// The expected current epoch.
    #[schema(value_type = u64)]
    pub base_epoch: Epoch,
    /// The changes. A `replace` evicts the old node if it is down.
    #[serde(deserialize_with = "crate::bounded::flat_list")]
    pub changes: Vec<ChangeRequest>,
    /// The weights of the nodes that enter the ring, by name. The default is a node's own setting.
    #[serde(default)]
    #[schema(value_type = BTreeMap<String, u32>)]
    pub weights: BTreeMap<NodeName, u32>,
    /// A higher replication factor.
    #[serde(default)]
    #[schema(minimum = 1, maximum = 7)]
    pub replication_factor: Option<u8>,
    /// Only compute and check the plan.
    #[serde(default)]
    pub dry_run: bool,
}

impl StartPlanRequest {
    /// Creates a request with the default options.
    #[must_use]
    pub fn new(base_epoch: Epoch, changes: Vec<ChangeRequest>) -> Self {
        let weights = BTreeMap::new();
        Self { base_epoch, changes, weights, replication_factor: None, dry_run: false }
    }
}

/// The response to `POST /v1/admin/plan/start`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct StartPlanResponse {
    /// The plan ID; absent in a dry run.
    pub plan: Option<u64>,
    /// What the plan does.
    pub preview: PlanPreview,
}

impl StartPlanResponse {
    /// Creates a response.
    #[must_use]
    pub fn new(plan: Option<u64>, preview: PlanPreview) -> Self {
        Self { plan, preview }
    }
}
