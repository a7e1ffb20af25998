//! Plans the changes that give a cluster the tokens, rate limits and quotas of a file or of another cluster.
//!
//! Group 0 checks each edit again when it applies the edit.

mod copy;
mod declare;
mod list;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use kvapi::access::{AccessAction, AccessEntry, AccessKind};
use kvapi::moment::utc;
use kvapi::words::{bytes, printable};
use kvapi::{Problem, ProblemCode};
use kvcore::cluster::{
    AccessEdit, AccessToken, ClusterCommand, ClusterOutcome, ClusterRejection, ClusterState,
    RateLimit,
};
use kvcore::codec;
use thiserror::Error;

pub use copy::copy;
pub use declare::declare;
pub use list::{describe_scopes, list_of, parse_scopes};

/// The name under which a cluster stores its initial admin token.
pub const FIRST_TOKEN_NAME: &str = "admin";

/// Bounds the size of a log entry of group 0, and the time to apply it.
const COMMAND_BYTES_MAX: usize = 256 << 10;
const COMMAND_EDITS_MAX: usize = 1000;

/// The edits that a request needs, and their description.
#[derive(Debug, Default)]
pub struct AccessPlan {
    edits: Vec<AccessEdit>,
    pub entries: Vec<AccessEntry>,
}

/// Why a request changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum AccessRejection {
    #[error("{0}")]
    Malformed(String),
    #[error(
        "the token {name} is the one that this request uses, so it must keep the `admin` scope and its expiry"
    )]
    OwnToken { name: String },
    #[error(transparent)]
    Cluster(#[from] ClusterRejection),
}

/// A rate limit or a quota.
trait Limit: Copy + PartialEq {
    const KIND: AccessKind;

    /// Returns the edit that sets the limit of a prefix, or removes it.
    fn edit(prefix: Bytes, limit: Option<Self>, is_copy: bool) -> AccessEdit;

    fn describe(self) -> String;
}

/// The size of a quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct QuotaBytes(u64);

impl AccessPlan {
    /// Returns whether clients would notice the edits. Other edits only record revocations and origins.
    #[must_use]
    pub fn has_changes(&self) -> bool {
        self.entries.iter().any(AccessEntry::is_change)
    }

    /// Returns the commands to submit, in order. Only a plan with hundreds of edits needs several.
    #[must_use]
    pub fn commands(&self) -> Vec<ClusterCommand> {
        let mut batches: Vec<Vec<AccessEdit>> = Vec::new();
        let mut batch_bytes = 0;

        for edit in &self.edits {
            let edit_bytes = codec::encode(edit).len();
            match batches.last_mut() {
                Some(batch)
                    if batch.len() < COMMAND_EDITS_MAX
                        && batch_bytes + edit_bytes <= COMMAND_BYTES_MAX =>
                {
                    batch.push(edit.clone());
                    batch_bytes += edit_bytes;
                }
                Some(_) | None => {
                    batches.push(vec![edit.clone()]);
                    batch_bytes = edit_bytes;
                }
            }
        }
        batches.into_iter().map(ClusterCommand::ChangeAccess).collect()
    }

    /// Returns the plan if group 0 would accept all of its commands in this state.
    fn checked(self, state: &ClusterState) -> Result<Self, AccessRejection> {
        let mut trial = state.clone();
        for command in self.commands() {
            let outcome = kvcore::cluster::apply(&mut trial, state.revision, command);
            if let ClusterOutcome::Rejected(rejection) = outcome {
                return Err(rejection.into());
            }
        }
        Ok(self)
    }

    fn report_token(&mut self, token: &AccessToken, action: AccessAction) {
        let expiry = token.expires_at_ms.map(|at_ms| format!(", until {}", utc(at_ms)));
        let detail = describe_scopes(&token.scopes).to_string() + &expiry.unwrap_or_default();
        let name = token.name.clone();
        self.entries.push(AccessEntry::new(AccessKind::Token, name, action, detail));
    }

    fn skip_token(&mut self, token: &AccessToken, reason: &str) {
        let name = token.name.clone();
        self.entries.push(AccessEntry::new(
            AccessKind::Token,
            name,
            AccessAction::Skip,
            reason.to_owned(),
        ));
    }

    fn report_limit<L: Limit>(&mut self, prefix: &Bytes, action: AccessAction, detail: String) {
        let name = format!("\"{}\"", printable(prefix));
        self.entries.push(AccessEntry::new(L::KIND, name, action, detail));
    }

    fn remove_limit<L: Limit>(&mut self, prefix: &Bytes, current: L) {
        self.edits.push(L::edit(prefix.clone(), None, false));
        self.report_limit::<L>(prefix, AccessAction::Remove, current.describe());
    }
}

/// Returns what it takes to get from the current value to the wanted value.
fn action_between<T: PartialEq>(current: Option<&T>, wanted: &T) -> AccessAction {
    match current {
        None => AccessAction::Add,
        Some(current) if current == wanted => AccessAction::Keep,
        Some(_) => AccessAction::Change,
    }
}

impl Limit for RateLimit {
    const KIND: AccessKind = AccessKind::RateLimit;

    fn edit(prefix: Bytes, limit: Option<Self>, is_copy: bool) -> AccessEdit {
        AccessEdit::SetRateLimit { prefix, limit: limit.unwrap_or_default(), is_copy }
    }

    fn describe(self) -> String {
        let rate = |rate: Option<u64>| rate.map_or("unlimited".to_owned(), |it| it.to_string());
        format!("{} reads and {} writes per second", rate(self.reads), rate(self.writes))
    }
}

impl Limit for QuotaBytes {
    const KIND: AccessKind = AccessKind::Quota;

    fn edit(prefix: Bytes, limit: Option<Self>, is_copy: bool) -> AccessEdit {
        AccessEdit::SetQuota { prefix, bytes_max: limit.map(|size| size.0), is_copy }
    }

    fn describe(self) -> String {
        bytes(self.0)
    }
}

impl AccessRejection {
    /// Returns the response for this rejection.
    #[must_use]
    pub fn problem(&self) -> Problem {
        let conflict = || Problem::new(ProblemCode::Conflict, self.to_string());

        match self {
            Self::Malformed(reason) => Problem::new(ProblemCode::MalformedRequest, reason.clone()),
            Self::OwnToken { .. } => conflict().with_hint("use another admin token"),
            Self::Cluster(ClusterRejection::TokenRevoked { .. }) => conflict().with_hint(
                "remove the token from the file, or declare a new one from `kvctl token generate`",
            ),
            Self::Cluster(ClusterRejection::TokenNameTaken { name }) => {
                conflict().with_hint(format!(
                    "choose another name, or revoke the other token with `kvctl token revoke {name}`"
                ))
            }
            Self::Cluster(_) => conflict(),
        }
    }
}
