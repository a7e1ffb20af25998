//! The age of a cluster's last backup: `/v1/admin/last-backup`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Path for reading the time of the last backup, and for reporting a new backup.
pub const LAST_BACKUP_PATH: &str = "/v1/admin/last-backup";

/// Reports a complete backup to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct BackupReport {
    /// When the backup began, in Unix milliseconds.
    pub began_ms: u64,
    /// Whether it is a recovery point of `kvctl backup follow`.
    #[serde(default)]
    pub is_point: bool,
}

/// The newest complete backup that was reported. Both fields are `null` if there is none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct LastBackup {
    /// When the backup began, in Unix milliseconds. It has every write that was acknowledged by then.
    pub began_ms: Option<u64>,
    /// The milliseconds since then, by the cluster's clock.
    pub age_ms: Option<u64>,
}

impl BackupReport {
    /// Describes a backup that began at this time.
    #[must_use]
    pub fn new(began_ms: u64) -> Self {
        Self { began_ms, is_point: false }
    }
}

impl LastBackup {
    /// Describes the last backup as of `now_ms`.
    #[must_use]
    pub fn new(began_ms: Option<u64>, now_ms: u64) -> Self {
        Self { began_ms, age_ms: began_ms.map(|it| now_ms.saturating_sub(it)) }
    }
}
