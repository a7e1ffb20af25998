//! Likely mistakes in a cluster's configuration, and approaching deadlines: `/v1/admin/warnings`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::alarms::WarningKind;

/// Path of [`Warnings`].
pub const WARNINGS_PATH: &str = "/v1/admin/warnings";

/// The response to `GET /v1/admin/warnings`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Warnings {
    /// The findings.
    pub warnings: Vec<Warning>,
}

/// Something that deserves an operator's look. Unlike an alarm, it never fails `kvctl check`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Warning {
    /// A stable code, such as `token-expiring`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
    /// The line of `kvctl check` that reports it, such as `zones`. Later releases may add lines.
    pub check: String,
    /// What was found, and what to do.
    pub detail: String,
}

impl Warning {
    /// Creates a warning.
    #[must_use]
    pub fn new(check: &str, detail: String) -> Self {
        Self { code: None, check: check.to_owned(), detail }
    }

    /// Creates a warning from the table.
    #[must_use]
    pub fn of(kind: WarningKind, detail: String) -> Self {
        Self { code: Some(kind.code().to_owned()), ..Self::new(kind.facts().check, detail) }
    }

    /// Returns `None` if this release does not know the code.
    #[must_use]
    pub fn kind(&self) -> Option<WarningKind> {
        WarningKind::of(self.code.as_deref()?)
    }
}

impl From<Vec<Warning>> for Warnings {
    fn from(warnings: Vec<Warning>) -> Self {
        Self { warnings }
    }
}
