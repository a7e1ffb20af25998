//! Saves and installs a cluster's access: its tokens, rate limits and quotas.
//!
//! A target has [files](backup_format::access) with the lists of each cluster, apart from its backups. The
//! destination decides what it takes from a list, and can be sent the same list any number of times.

mod files;
mod install;
mod save;

use kvapi::access::{
    ACCESS_PATH, AccessAction, AccessKind, AccessList, AccessReport, COPY_ACCESS_PATH,
    CopyAccessRequest, CurrentAccess,
};
use kvapi::{Client, ClientError, ErrorKind, ProblemCode, words};
use serde::{Deserialize, Serialize};

use crate::Error;

pub(crate) use files::verify;
pub(crate) use install::Installer;
pub use install::RestoredAccess;
pub(crate) use save::Saver;

/// How often a list is sent while the outcome is unknown.
const ATTEMPTS_MAX: usize = 3;

/// How much of the access a restore or a mirror copies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AccessChoice {
    Nothing,
    #[default]
    WithoutAdminTokens,
    Everything,
}

impl AccessChoice {
    /// Returns this choice if the operator has made it, and otherwise the choice of an earlier attempt.
    pub(crate) fn or(self, earlier: Self) -> Self {
        if self == Self::default() { earlier } else { self }
    }

    pub(crate) fn request(self, list: AccessList, dry_run: bool) -> CopyAccessRequest {
        CopyAccessRequest::new(list, self == Self::Everything, dry_run)
    }
}

/// Reads a cluster's access. Returns `None` if the node is too old to report it.
pub(crate) async fn fetch(client: &Client) -> Result<Option<CurrentAccess>, Error> {
    match client.ask(ACCESS_PATH).await {
        // An old node rejects a backup's token before it looks for the route.
        Err(error) if has_code(&error, &[ProblemCode::NoSuchRoute, ProblemCode::Forbidden]) => {
            Ok(None)
        }
        current => Ok(Some(current?)),
    }
}

/// Sends a list to a destination. A destination below feature level 19 fails only if there is something to
/// install.
pub(crate) async fn send(
    client: &Client,
    request: &CopyAccessRequest,
) -> Result<AccessReport, Error> {
    let mut attempts = 1;
    let error = loop {
        match client.order(COPY_ACCESS_PATH, request).await {
            Ok(report) => return Ok(report),
            Err(error) if error.kind() == ErrorKind::OutcomeUnknown && attempts < ATTEMPTS_MAX => {
                attempts += 1;
            }
            Err(error) => break error,
        }
    };

    if has_code(&error, &[ProblemCode::NoSuchRoute]) && is_empty(request) {
        return Ok(AccessReport::default());
    }
    if has_code(&error, &[ProblemCode::NoSuchRoute, ProblemCode::NotImplemented]) {
        let message = "the destination is below feature level 19, so it cannot take over the tokens, \
            rate limits and quotas";
        return Err(Error::conflict(message).with_hint(
            "upgrade its nodes and run `kvctl upgrade finish`, or pass --no-access and create them again",
        ));
    }

    let error = Error::from(error);
    let message = format!("cannot install the tokens, rate limits and quotas: {error}");
    Err(Error { message, ..error })
}

/// Counts what a destination has of a list, as in `2 tokens, 1 rate limit and 0 quotas`.
pub(crate) fn summary(report: &AccessReport) -> String {
    let [tokens, rate_limits, quotas] =
        [AccessKind::Token, AccessKind::RateLimit, AccessKind::Quota].map(|kind| {
            let installed = report.entries.iter().filter(|entry| {
                entry.kind == kind
                    && !matches!(entry.action, AccessAction::Skip | AccessAction::Remove)
            });
            words::count(installed.count() as u64, &kind.to_string())
        });
    format!("{tokens}, {rate_limits} and {quotas}")
}

/// Returns a warning if a list has tokens, but its destination serves everybody.
pub(crate) fn open_destination_warning(
    request: &CopyAccessRequest,
    report: &AccessReport,
) -> Option<&'static str> {
    let warning = "warning: the source has tokens, but the destination has no credentials: it checks \
        none, and every client has full access";
    (!report.checks_tokens && !request.list.tokens.is_empty()).then_some(warning)
}

fn is_empty(CopyAccessRequest { list, admin_tokens, .. }: &CopyAccessRequest) -> bool {
    let has_tokens = list.tokens.iter().any(|token| *admin_tokens || !token.scopes.admin);
    !has_tokens && list.rate_limits.is_empty() && list.quotas.is_empty()
}

fn has_code(error: &ClientError, codes: &[ProblemCode]) -> bool {
    error.problem().is_some_and(|problem| codes.contains(&problem.code))
}
