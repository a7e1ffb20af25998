//! Everything that `kvctl status` shows, from one survey of the nodes: `/v1/admin/overview`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::ClusterStatus;
use crate::admin::Usage;
use crate::alarms::ActiveAlarm;
use crate::balance::BalanceReport;
use crate::changes::Recording;
use crate::last_backup::LastBackup;
use crate::warnings::Warning;

/// Path of [`Overview`].
pub const OVERVIEW_PATH: &str = "/v1/admin/overview";

/// The response to `GET /v1/admin/overview`. A part is absent if the cluster is too old for it.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Overview {
    /// As in `/v1/admin/status`.
    pub cluster: ClusterStatus,
    /// The alarms in `cluster`, with their severities and actions.
    pub alarms: Vec<ActiveAlarm>,
    /// Likely mistakes and approaching deadlines.
    pub warnings: Option<Vec<Warning>>,
    /// The keys and bytes before replication.
    pub usage: Option<Usage>,
    /// How evenly the nodes are loaded.
    pub balance: Option<BalanceReport>,
    /// The last complete backup.
    pub last_backup: Option<LastBackup>,
    /// Absent unless partitions record their changes for a continuous backup.
    pub recording: Option<Recording>,
}

impl Overview {
    /// Creates an overview without the optional parts.
    #[must_use]
    pub fn new(cluster: ClusterStatus, alarms: Vec<ActiveAlarm>) -> Self {
        Self {
            cluster,
            alarms,
            warnings: None,
            usage: None,
            balance: None,
            last_backup: None,
            recording: None,
        }
    }
}
