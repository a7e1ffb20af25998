//! Compactions on demand: the bodies of `/v1/admin/compaction`.

use std::fmt;

use placement::NodeName;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::schemas::Name;

/// Path of [`CompactionRequest`] and [`CompactionStatus`].
pub const COMPACTION_PATH: &str = "/v1/admin/compaction";

/// The body of `POST /v1/admin/compaction`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CompactionRequest {
    /// The nodes to compact; all nodes if empty.
    #[serde(default)]
    #[serde(deserialize_with = "crate::bounded::node_set")]
    #[schema(value_type = Vec<Name>)]
    pub nodes: Vec<NodeName>,
}

/// The response to `GET` and `POST /v1/admin/compaction`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CompactionStatus {
    /// The nodes, sorted by name. A `POST` lists only those that it selected.
    pub nodes: Vec<NodeCompaction>,
}

/// The last compaction that was requested on a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeCompaction {
    /// The node.
    #[schema(value_type = Name)]
    pub node: NodeName,
    /// The state of the compaction.
    pub state: CompactionState,
    /// Bytes of files that have been processed.
    pub bytes_done: u64,
    /// Bytes of files to process; 0 while the compaction waits to start.
    pub bytes_total: u64,
    /// Size of the store when the compaction started.
    pub disk_bytes_before: Option<u64>,
    /// Size of the store when the compaction ended.
    pub disk_bytes_after: Option<u64>,
    /// Why the compaction failed, or the node is unreachable.
    pub error: Option<String>,
}

impl NodeCompaction {
    /// Creates an entry for a node in this state, without sizes or an error.
    #[must_use]
    pub fn new(node: NodeName, state: CompactionState) -> Self {
        Self {
            node,
            state,
            bytes_done: 0,
            bytes_total: 0,
            disk_bytes_before: None,
            disk_bytes_after: None,
            error: None,
        }
    }
}

/// The state of a requested compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum CompactionState {
    /// No compaction was requested since the node started.
    Idle,
    /// The compaction is waiting to start, or in progress.
    Running,
    /// The compaction is complete.
    Finished,
    /// The compaction ended early.
    Failed,
    /// The node did not respond, so its state is unknown.
    Unreachable,
}

impl fmt::Display for CompactionState {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Idle => "idle",
            Self::Running => "running",
            Self::Finished => "finished",
            Self::Failed => "failed",
            Self::Unreachable => "unreachable",
        })
    }
}
