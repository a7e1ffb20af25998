//! Changes tokens, rate limits and quotas in one step, for restores, mirrors and declared files.
//!
//! Invariants: a token whose revocation is on record is never stored again, a token's hash never changes, and
//! names are unique.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::access_tokens::{AccessToken, AccessTokenId, AccessTokens};
use super::command::{ClusterOutcome, ClusterRejection};
use super::rate_limits::RateLimit;
use super::state::ClusterState;
use super::{quotas, rate_limits};
use crate::ids::ClusterId;

/// One change. `is_copy` is set if a restore or a mirror makes it. Add new variants at the end, because the
/// variant index is persisted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessEdit {
    /// Adds a token, or changes its name, scopes or expiry.
    PutToken { id: AccessTokenId, token: AccessToken, is_copy: bool },
    /// Removes a token if it exists, and records its ID as revoked.
    RevokeToken(AccessTokenId),
    /// Removes a token that may return, because no revocation of it is known.
    RemoveToken(AccessTokenId),
    /// An empty limit removes the existing limit.
    SetRateLimit { prefix: Bytes, limit: RateLimit, is_copy: bool },
    /// `None` removes the quota.
    SetQuota { prefix: Bytes, bytes_max: Option<u64>, is_copy: bool },
    /// Sets [`CopiedAccess::origins`].
    SetOrigins(Vec<ClusterId>),
}

/// What a restore or a mirror has copied from another cluster. A later copy changes or removes only these
/// entries. An entry that an operator sets becomes the cluster's own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopiedAccess {
    /// The clusters through which the access has come, oldest first.
    pub origins: Vec<ClusterId>,
    pub tokens: BTreeSet<AccessTokenId>,
    pub rate_limits: BTreeSet<Bytes>,
    pub quotas: BTreeSet<Bytes>,
}

/// Applies all edits, or none.
pub(super) fn apply(
    state: &mut ClusterState,
    edits: Vec<AccessEdit>,
) -> Result<ClusterOutcome, ClusterRejection> {
    let mut tokens = state.access_tokens.clone();
    let mut rate_limits = state.rate_limits.clone();
    let mut quotas = state.quotas.clone();
    let mut copied = state.copied_access.clone();

    for edit in edits {
        match edit {
            AccessEdit::PutToken { id, token, is_copy } => {
                put_token(&mut tokens, id, token)?;
                set_member(&mut copied.tokens, id, is_copy);
            }
            AccessEdit::RevokeToken(id) => {
                tokens.revoke(id);
                tokens.record_revocation(id);
                copied.tokens.remove(&id);
            }
            AccessEdit::RemoveToken(id) => {
                tokens.revoke(id);
                copied.tokens.remove(&id);
            }
            AccessEdit::SetRateLimit { prefix, limit, is_copy } => {
                rate_limits::set(&mut rate_limits, prefix.clone(), limit)?;
                let is_copy = is_copy && rate_limits.contains_key(&prefix);
                set_member(&mut copied.rate_limits, prefix, is_copy);
            }
            AccessEdit::SetQuota { prefix, bytes_max, is_copy } => {
                quotas::set(&mut quotas, prefix.clone(), bytes_max)?;
                set_member(&mut copied.quotas, prefix, is_copy && bytes_max.is_some());
            }
            AccessEdit::SetOrigins(origins) => copied.origins = origins,
        }
    }
    check_tokens(&tokens)?;

    state.access_tokens = tokens;
    state.rate_limits = rate_limits;
    state.quotas = quotas;
    state.copied_access = copied;
    Ok(ClusterOutcome::Done)
}

fn put_token(
    tokens: &mut AccessTokens,
    id: AccessTokenId,
    token: AccessToken,
) -> Result<(), ClusterRejection> {
    match tokens.by_id.get(&id) {
        Some(stored) if stored.hash != token.hash => {
            Err(ClusterRejection::TokenIdTaken { name: token.name })
        }
        None if tokens.revoked.contains(&id) => {
            Err(ClusterRejection::TokenRevoked { name: token.name })
        }
        Some(_) | None => {
            tokens.by_id.insert(id, token);
            Ok(())
        }
    }
}

/// Runs after all edits, so that two tokens can exchange their names.
fn check_tokens(tokens: &AccessTokens) -> Result<(), ClusterRejection> {
    if tokens.by_id.len() > AccessToken::COUNT_MAX {
        return Err(ClusterRejection::TooManyTokens);
    }

    let mut names = BTreeSet::new();
    match tokens.by_id.values().find(|token| !names.insert(&token.name)) {
        Some(token) => Err(ClusterRejection::TokenNameTaken { name: token.name.clone() }),
        None => Ok(()),
    }
}

fn set_member<T: Ord>(set: &mut BTreeSet<T>, item: T, is_member: bool) {
    if is_member {
        set.insert(item);
    } else {
        set.remove(&item);
    }
}
