//! A cluster's tokens, rate limits and quotas as one document: the bodies of `/v1/admin/access`.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use uuid::Uuid;

use crate::quotas::QuotaRequest;
use crate::rate_limits::RateLimit;
use crate::schemas::{ClusterId, Fingerprint, Name, TokenId};
use crate::token::Scopes;

/// Path of [`CurrentAccess`] and [`DeclareAccessRequest`].
pub const ACCESS_PATH: &str = "/v1/admin/access";
/// Path of [`CopyAccessRequest`].
pub const COPY_ACCESS_PATH: &str = "/v1/admin/access/copy";

/// The maximum number of tokens, of rate limits, and of quotas.
pub const ENTRIES_MAX: usize = 1000;
/// The maximum number of revoked IDs on record.
pub const REVOKED_MAX: usize = 10_000;
/// The maximum length of the prefix of a scope, a rate limit or a quota.
pub const PREFIX_BYTES_MAX: usize = 256;

/// The response to `GET /v1/admin/access`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct CurrentAccess {
    /// The tokens, rate limits and quotas.
    pub list: AccessList,
    /// The revision of the cluster state that the list is from.
    pub revision: u64,
    /// Whether the membership service has confirmed that the list is current.
    pub confirmed: bool,
    /// The cluster's time, in Unix milliseconds.
    pub now_ms: u64,
}

/// Everything that decides what a cluster's clients may do. It contains no secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct AccessList {
    /// The cluster that the list is from.
    #[schema(value_type = ClusterId)]
    pub cluster_id: String,
    /// The clusters from which restores and mirrors have copied the list, oldest first.
    #[schema(value_type = Vec<ClusterId>)]
    pub origins: Vec<String>,
    /// The tokens, sorted by name.
    pub tokens: Vec<StoreTokenRequest>,
    /// The IDs of the most recently revoked tokens, oldest first.
    #[schema(value_type = Vec<TokenId>)]
    pub revoked: Vec<String>,
    /// The rate limits, sorted by prefix.
    pub rate_limits: Vec<RateLimit>,
    /// The quotas, sorted by prefix.
    pub quotas: Vec<QuotaRequest>,
}

/// A token as the cluster stores it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct StoreTokenRequest {
    /// The token's name.
    #[schema(value_type = Name)]
    pub name: String,
    /// The token's ID and the SHA-256 of its secret.
    #[schema(value_type = Fingerprint)]
    pub fingerprint: String,
    /// The token's permissions.
    pub scopes: Scopes,
    /// When the token expires, in Unix milliseconds. If a declaration omits it, the token keeps its expiry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at_ms: Option<u64>,
}

impl StoreTokenRequest {
    /// Describes a token.
    pub fn new(
        name: String,
        fingerprint: String,
        scopes: Scopes,
        expires_at_ms: Option<u64>,
    ) -> Self {
        Self { name, fingerprint, scopes, expires_at_ms }
    }

    /// Returns the token's ID, in hexadecimal.
    pub fn id(&self) -> &str {
        self.fingerprint.split(' ').next().unwrap_or_default()
    }
}

/// The body of `POST /v1/admin/access`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct DeclareAccessRequest {
    /// The tokens to create or change. Other tokens stay.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tokens: Option<Vec<StoreTokenRequest>>,
    /// The IDs of the tokens to revoke. The caller's token is spared.
    #[schema(value_type = Vec<TokenId>)]
    pub revoke: Vec<String>,
    /// All rate limits. If omitted, the rate limits stay as they are.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate_limits: Option<Vec<RateLimit>>,
    /// All quotas. If omitted, the quotas stay as they are.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quotas: Option<Vec<QuotaRequest>>,
    /// Check the request and report its changes, but make none.
    pub dry_run: bool,
}

/// The body of `POST /v1/admin/access/copy`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct CopyAccessRequest {
    /// The other cluster's list.
    pub list: AccessList,
    /// Also copy the tokens with the `admin` scope.
    #[serde(default)]
    pub admin_tokens: bool,
    /// Check the request and report its changes, but make none.
    #[serde(default)]
    pub dry_run: bool,
}

/// The response to [`DeclareAccessRequest`] and [`CopyAccessRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct AccessReport {
    /// What was done with each token, rate limit and quota.
    pub entries: Vec<AccessEntry>,
    /// Whether the node has credentials. Otherwise it checks no tokens.
    pub checks_tokens: bool,
}

/// What was done with one token, rate limit or quota.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct AccessEntry {
    /// What the entry is.
    pub kind: AccessKind,
    /// The token's name, or the prefix in double quotes.
    pub name: String,
    /// What was done.
    pub action: AccessAction,
    /// The scopes, the rates or the size. For a skipped entry, the reason.
    pub detail: String,
}

/// The kinds of entries in an [`AccessList`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum AccessKind {
    /// An access token.
    Token,
    /// The rate limit of a prefix.
    RateLimit,
    /// The storage quota of a prefix.
    Quota,
    /// A kind that this version does not know; a server never sends it.
    #[serde(other)]
    Unrecognised,
}

/// What a request does with an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum AccessAction {
    /// The entry is new.
    Add,
    /// The entry gets other values.
    Change,
    /// The entry is removed or revoked.
    Remove,
    /// The entry already has these values.
    Keep,
    /// The entry differs from the request, and is left as it is.
    Skip,
    /// An action that this version does not know; a server never sends it.
    #[serde(other)]
    Unrecognised,
}

impl CurrentAccess {
    /// Creates the response for a list.
    pub fn new(list: AccessList, revision: u64, confirmed: bool, now_ms: u64) -> Self {
        Self { list, revision, confirmed, now_ms }
    }
}

impl CopyAccessRequest {
    /// Creates the request to copy a list.
    pub fn new(list: AccessList, admin_tokens: bool, dry_run: bool) -> Self {
        Self { list, admin_tokens, dry_run }
    }
}

impl AccessReport {
    /// Creates a report.
    pub fn new(entries: Vec<AccessEntry>, checks_tokens: bool) -> Self {
        Self { entries, checks_tokens }
    }
}

impl AccessEntry {
    /// Creates an entry.
    pub fn new(kind: AccessKind, name: String, action: AccessAction, detail: String) -> Self {
        Self { kind, name, action, detail }
    }

    /// Returns whether the request changes the entry.
    pub fn is_change(&self) -> bool {
        !matches!(self.action, AccessAction::Keep | AccessAction::Skip)
    }
}

impl fmt::Display for AccessKind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Token => "token",
            Self::RateLimit => "rate limit",
            Self::Quota => "quota",
            Self::Unrecognised => "entry",
        })
    }
}

/// Formats an entry as a step, such as `add the quota "a/": 1.00 GiB`.
impl fmt::Display for AccessEntry {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, name, action, detail } = self;
        let verb = match action {
            AccessAction::Add => "add",
            AccessAction::Change | AccessAction::Unrecognised => "change",
            AccessAction::Remove if *kind == AccessKind::Token => "revoke",
            AccessAction::Remove => "remove",
            AccessAction::Keep => "keep",
            AccessAction::Skip => "skip",
        };
        write!(formatter, "{verb} the {kind} {name}: {detail}")
    }
}

/// Parses a cluster's ID.
pub fn parse_cluster_id(text: &str) -> Option<u128> {
    Uuid::try_parse(text).ok().map(|id| id.as_u128())
}
