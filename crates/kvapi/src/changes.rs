//! The records that have changed, for continuous backups: `/v1/admin/changes`.
//!
//! For each partition, the response has one line of JSON ([`ChangesHead`]), followed by records, tombstones and a trailer
//! in the encoding of [contents](crate::contents). A key may be repeated. A request also makes its partitions record their
//! changes for about another day.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Path of the changes endpoint.
pub const CHANGES_PATH: &str = "/v1/admin/changes";
/// Path of [`Recording`].
pub const RECORDING_PATH: &str = "/v1/admin/recording";
/// Path for stopping the recording.
pub const STOP_RECORDING_PATH: &str = "/v1/admin/recording/stop";
/// The most partitions in one request.
pub const PARTITIONS_MAX: usize = 256;

/// The partitions that record their changes for a continuous backup, among those that can be reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Recording {
    /// The number of these partitions.
    pub partitions: u32,
    /// When the first of them stops, unless its changes are read before that. In Unix milliseconds.
    pub until_ms: Option<u64>,
}

/// The body of a request to stop the recording.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct StopRecordingRequest {}

/// A request for changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ChangesRequest {
    /// The ID of the cut to read. By default, the current state is read.
    #[schema(pattern = "^[0-9a-f]{16}$")]
    pub cut: Option<String>,
    /// The partitions to read.
    #[schema(max_items = 256)]
    pub partitions: Vec<PartitionCursor>,
    /// Return no records.
    #[serde(default)]
    pub status_only: bool,
}

/// Where the changes of a partition start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct PartitionCursor {
    /// The partition.
    pub partition: u32,
    /// The cursor of an earlier response.
    #[schema(pattern = "^[0-9a-f]{1,16}(\\.[0-9a-f]{1,16}){4}$")]
    pub cursor: Option<String>,
}

/// Describes the records that follow.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ChangesHead {
    /// The partition.
    pub partition: u32,
    /// Only `complete` is followed by records.
    pub status: ChangesStatus,
    /// The cursor for the next request. `None` if the partition was not read.
    pub cursor: Option<String>,
    /// The last version that the partition had assigned.
    pub version: u64,
    /// After about this many further versions, the cursor is lost.
    pub versions_max: u64,
    /// Whether transactions that span partitions have written to the partition.
    pub needs_cut: bool,
    /// Why the partition was not read.
    pub reason: Option<String>,
}

/// The result of reading a partition's changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum ChangesStatus {
    /// All keys that have changed follow.
    Complete,
    /// The changes are unknown, or the request has no cursor. Read the whole partition.
    Lost,
    /// The partition has lost writes that the cursor includes, as after a restore from disk snapshots.
    Diverged,
    /// The node has no replica of the partition.
    NoReplica,
    /// The node's replica cannot be read now.
    #[default]
    Unavailable,
}

impl ChangesRequest {
    /// Creates a request for partitions, each with its cursor.
    pub fn new(
        cut: Option<&str>,
        cursors: impl IntoIterator<Item = (u32, Option<String>)>,
    ) -> Self {
        let partitions =
            cursors.into_iter().map(|(partition, cursor)| PartitionCursor { partition, cursor });
        Self { cut: cut.map(str::to_owned), partitions: partitions.collect(), status_only: false }
    }
}
