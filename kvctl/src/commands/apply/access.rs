//! Compares the tokens, rate limits and quotas of a file with its cluster, and applies them.

mod sections;

use kvapi::access::{
    ACCESS_PATH, AccessAction, AccessEntry, AccessReport, CurrentAccess, DeclareAccessRequest,
};
use kvapi::token::Token;
use kvapi::{Client, ClientError, ProblemCode};

pub(super) use self::sections::{DeclaredAccess, RawLimit, RawQuota, RawToken};
use super::difference::rejected;
use crate::exit::Failure;
use crate::globals::Globals;
use crate::output::{key_of, note, printable};

/// The name under which a new cluster stores its initial admin token.
const FIRST_TOKEN_NAME: &str = "admin";

impl DeclaredAccess {
    /// Returns the access of a running cluster, or no sections if it cannot be read.
    pub async fn of_cluster(client: &Client) -> Result<Self, Failure> {
        let reason = match client.ask::<CurrentAccess>(ACCESS_PATH).await {
            Ok(CurrentAccess { list, .. }) => {
                // An empty section would remove whatever is added later.
                return Ok(Self {
                    tokens: Some(list.tokens).filter(|it| !it.is_empty()),
                    limits: Some(list.rate_limits).filter(|it| !it.is_empty()),
                    quotas: Some(list.quotas).filter(|it| !it.is_empty()),
                });
            }
            Err(error) if has_code(&error, ProblemCode::NoSuchRoute) => {
                "a node's release is too old"
            }
            Err(error) if has_code(&error, ProblemCode::Forbidden) => {
                "the token may not read all keys"
            }
            Err(error) => return Err(error.into()),
        };
        note(&format!("note: the file has no tokens, rate limits and quotas, because {reason}"));
        Ok(Self::default())
    }

    /// Returns the IDs of the cluster's tokens that the file lacks, if the file declares tokens.
    pub async fn undeclared_tokens(&self, client: &Client) -> Result<Vec<String>, Failure> {
        let Some(declared) = &self.tokens else { return Ok(Vec::new()) };
        let CurrentAccess { list, .. } = client.ask(ACCESS_PATH).await.map_err(explain)?;

        let ids = list.tokens.iter().map(|token| token.id().to_owned());
        Ok(ids.filter(|id| declared.iter().all(|token| token.id() != id)).collect())
    }

    /// Returns what would change, and which tokens would be left. Fails if the cluster would reject the file.
    pub async fn preview(
        &self,
        client: &Client,
        revoke: &[String],
    ) -> Result<Vec<AccessEntry>, Failure> {
        self.send(client, revoke, true).await
    }

    /// Applies the sections, and revokes the tokens with these IDs.
    pub async fn apply(&self, client: &Client, revoke: &[String]) -> Result<(), Failure> {
        self.send(client, revoke, false).await.map(drop)
    }

    async fn send(
        &self,
        client: &Client,
        revoke: &[String],
        dry_run: bool,
    ) -> Result<Vec<AccessEntry>, Failure> {
        if *self == Self::default() {
            return Ok(Vec::new());
        }

        let Self { tokens, limits, quotas } = self.clone();
        let mut request = DeclareAccessRequest::default();
        request.tokens = tokens;
        request.revoke = revoke.to_vec();
        request.rate_limits = limits;
        request.quotas = quotas;
        request.dry_run = dry_run;

        let AccessReport { mut entries, .. } =
            client.order(ACCESS_PATH, &request).await.map_err(explain)?;

        entries.retain(|entry| entry.action != AccessAction::Keep);
        Ok(entries)
    }

    /// Fails if the file contradicts the admin token that a new cluster would have. Empty nodes accept only
    /// that token, so it is the caller's.
    pub fn check_for_new_cluster(&self, globals: &Globals) -> Result<(), Failure> {
        let Some(own) = globals.token.as_ref().map(Token::fingerprint) else { return Ok(()) };

        for token in self.tokens.iter().flatten() {
            let is_lasting_admin = token.scopes.admin && token.expires_at_ms.is_none();
            let message = match token.fingerprint == own {
                true if !is_lasting_admin => "must have the `admin` scope and no expiry",
                false if token.name == FIRST_TOKEN_NAME => "has another fingerprint",
                true | false => continue,
            };
            return Err(rejected(
                format!("the token {} is the new cluster's admin token, and {message}", token.name),
                "remove that token from the file",
            ));
        }
        Ok(())
    }

    /// Returns one line for each entry, for a cluster that does not exist yet.
    pub fn describe_creation(&self) -> Vec<String> {
        let prefix = |text: &Option<String>, base64: &Option<String>| {
            let key = key_of(text.as_deref(), base64.as_deref()).unwrap_or_default();
            printable(&key)
        };

        let tokens = self.tokens.iter().flatten();
        let mut lines: Vec<_> =
            tokens.map(|token| format!("add the token {}: {}", token.name, token.scopes)).collect();
        for limit in self.limits.iter().flatten() {
            lines.push(format!(
                "add the rate limit \"{}\"",
                prefix(&limit.prefix, &limit.prefix_b64)
            ));
        }
        for quota in self.quotas.iter().flatten() {
            lines.push(format!("add the quota \"{}\"", prefix(&quota.prefix, &quota.prefix_b64)));
        }
        lines
    }
}

fn explain(error: ClientError) -> Failure {
    if has_code(&error, ProblemCode::NoSuchRoute) || has_code(&error, ProblemCode::NotImplemented) {
        return rejected(
            "the file's tokens, rate limits and quotas need feature level 19".to_owned(),
            "upgrade all nodes, and run `kvctl upgrade finish`",
        );
    }
    error.into()
}

fn has_code(error: &ClientError, code: ProblemCode) -> bool {
    error.problem().is_some_and(|problem| problem.code == code)
}
