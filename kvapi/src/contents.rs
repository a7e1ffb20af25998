//! Whole partitions, for backups: the call of `/v1/admin/contents`.
//!
//! `GET` answers with a line of JSON ([`PartitionHead`]) and then the partition's records in the encoding of the crate
//! `backup`, which ends with their number and digest. Without that end the answer was cut off. `PUT` stores records in the
//! same encoding.

use placement::PartitionId;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// Path of the calls.
pub const CONTENTS_PATH: &str = "/v1/admin/contents";

/// The most bytes of records that are stored with one call: one of the largest, or many small ones.
pub const RESTORE_BYTES_MAX: usize = 20 << 20;

/// Which partition is read, and how.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ContentsParams {
    /// The partition.
    #[param(value_type = u32)]
    pub partition: PartitionId,
    /// Take what the node has, without asking the leader whether that is everything.
    #[serde(default)]
    pub stale: bool,
    /// Leave out the records: only their number and digest are wanted.
    #[serde(default)]
    pub digest: bool,
    /// Leave out what expires before this time, in unix milliseconds. What has expired already is always left out.
    #[serde(default)]
    pub alive_at_ms: u64,
    /// Read no more than this; less than 1 MiB counts as 1 MiB.
    pub bytes_per_second: Option<u64>,
}

/// The first line of an answer: the moment at which the partition was read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PartitionHead {
    /// Id of the cluster.
    pub cluster: String,
    /// The node that answers.
    pub node: String,
    /// The last entry of the partition's log that had been applied.
    pub index: u64,
    /// The last version that had been given out.
    pub version: u64,
    /// What time it was for the partition, in unix milliseconds.
    pub clock_ms: u64,
}

/// Parameters of `PUT`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct RestoreParams {
    /// All keys get versions above this one, from now on.
    #[param(maximum = 2_305_843_009_213_693_952_u64)]
    pub above: u64,
}
