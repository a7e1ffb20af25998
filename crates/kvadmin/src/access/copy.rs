//! Copies another cluster's access, for a restore or a mirror.
//!
//! The cluster's own entries win. A repeated copy changes and removes the entries that an earlier copy has
//! added or found equal. A revocation in either cluster wins over everything.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvapi::access::{AccessAction, AccessList, CopyAccessRequest, REVOKED_MAX, parse_cluster_id};
use kvcore::ClusterId;
use kvcore::cluster::{AccessEdit, AccessToken, AccessTokenId, ClusterState};

use super::list::{parse_ids, parse_quotas, parse_rate_limits, parse_tokens, quota_sizes};
use super::{AccessPlan, AccessRejection, FIRST_TOKEN_NAME, Limit, action_between};

/// Of a longer line of origins, the first and the most recent are kept.
const ORIGINS_MAX: usize = 16;

struct TokenCopy<'a> {
    state: &'a ClusterState,
    protected: &'a [AccessTokenId],
    has_admin_tokens: bool,
    /// The IDs that either cluster has revoked.
    revoked: BTreeSet<AccessTokenId>,
    /// The holder of each name, after the edits so far.
    names: BTreeMap<String, AccessTokenId>,
}

/// Plans a copy. The `protected` tokens are neither changed nor revoked: the caller's, and the cluster's
/// initial admin token.
///
/// # Errors
/// Fails if the list is invalid, or if the cluster would have too many entries.
pub fn copy(
    state: &ClusterState,
    request: &CopyAccessRequest,
    protected: &[AccessTokenId],
) -> Result<AccessPlan, AccessRejection> {
    let list = &request.list;
    let tokens = parse_tokens(&list.tokens)?;
    let revoked = parse_ids(&list.revoked)?;
    let own_revoked: BTreeSet<_> = state.access_tokens.revoked.iter().copied().collect();
    let stored = &state.access_tokens.by_id;

    let mut plan = AccessPlan::default();
    let mut token_copy = TokenCopy {
        state,
        protected,
        has_admin_tokens: request.admin_tokens,
        revoked: own_revoked.iter().chain(&revoked).copied().collect(),
        names: stored.iter().map(|(id, token)| (token.name.clone(), *id)).collect(),
    };
    token_copy.remove_stale(&mut plan, &tokens.iter().map(|(id, _)| *id).collect());
    for (id, token) in tokens {
        token_copy.put(&mut plan, id, token);
    }

    let copied = &state.copied_access;
    let rate_limits = parse_rate_limits(&list.rate_limits)?;
    copy_limits(&mut plan, (&state.rate_limits, &copied.rate_limits), &rate_limits);
    copy_limits(&mut plan, (&quota_sizes(state), &copied.quotas), &parse_quotas(&list.quotas)?);

    let newest = &revoked[revoked.len().saturating_sub(REVOKED_MAX)..];
    let unrecorded =
        newest.iter().filter(|id| !own_revoked.contains(id) && !stored.contains_key(id));
    plan.edits.extend(unrecorded.copied().map(AccessEdit::RevokeToken));

    let origins = origins_after(list)?;
    if origins != copied.origins {
        plan.edits.push(AccessEdit::SetOrigins(origins));
    }
    plan.checked(state)
}

impl TokenCopy<'_> {
    /// Removes the stored tokens that are revoked, and the copies that are not listed anymore.
    fn remove_stale(&mut self, plan: &mut AccessPlan, listed: &BTreeSet<AccessTokenId>) {
        for (id, token) in &self.state.access_tokens.by_id {
            let edit = if self.revoked.contains(id) {
                AccessEdit::RevokeToken(*id)
            } else if self.is_copy(*id) && !listed.contains(id) {
                // Below feature level 19, a source records no revocations.
                AccessEdit::RemoveToken(*id)
            } else {
                continue;
            };

            if self.protected.contains(id) {
                plan.skip_token(
                    token,
                    "the source has revoked it, but this cluster's operator depends on it; revoke it here \
                     once you have another admin token",
                );
                continue;
            }
            self.names.remove(&token.name);
            plan.edits.push(edit);
            plan.report_token(token, AccessAction::Remove);
        }
    }

    fn put(&mut self, plan: &mut AccessPlan, id: AccessTokenId, token: AccessToken) {
        let stored = self.state.access_tokens.by_id.get(&id);
        if self.revoked.contains(&id) {
            // A stored token has been reported as removed.
            if stored.is_none() {
                plan.skip_token(&token, "it has been revoked");
            }
            return;
        }
        if let Some(reason) = self.reason_to_skip(id, &token) {
            return plan.skip_token(&token, reason);
        }

        let action = action_between(stored, &token);
        plan.report_token(&token, action);
        if self.protected.contains(&id) || (action == AccessAction::Keep && self.is_copy(id)) {
            return;
        }

        if let Some(stored) = stored {
            self.names.remove(&stored.name);
        }
        self.names.insert(token.name.clone(), id);
        plan.edits.push(AccessEdit::PutToken { id, token, is_copy: true });
    }

    fn reason_to_skip(&self, id: AccessTokenId, token: &AccessToken) -> Option<&'static str> {
        let tokens = &self.state.access_tokens;
        let stored = tokens.by_id.get(&id);
        if stored == Some(token) {
            return None;
        }

        // A cluster that gets credentials later needs that name for its own admin token.
        let is_reserved = token.name == FIRST_TOKEN_NAME && !tokens.is_set_up;
        let is_own = |stored: &AccessToken| {
            !self.is_copy(id) || self.protected.contains(&id) || stored.hash != token.hash
        };
        let gains_admin = token.scopes.admin && !stored.is_some_and(|stored| stored.scopes.admin);

        if is_reserved || self.names.get(&token.name).is_some_and(|holder| *holder != id) {
            Some("this cluster has its own token of that name")
        } else if stored.is_some_and(is_own) {
            Some("this cluster has its own scopes or expiry for it")
        } else if gains_admin && !self.has_admin_tokens {
            Some("admin tokens need --admin-tokens")
        } else {
            None
        }
    }

    fn is_copy(&self, id: AccessTokenId) -> bool {
        self.state.copied_access.tokens.contains(&id)
    }
}

fn copy_limits<L: Limit>(
    plan: &mut AccessPlan,
    (current, copied): (&BTreeMap<Bytes, L>, &BTreeSet<Bytes>),
    listed: &BTreeMap<Bytes, L>,
) {
    for (prefix, limit) in current {
        if copied.contains(prefix) && !listed.contains_key(prefix) {
            plan.remove_limit(prefix, *limit);
        }
    }

    for (prefix, limit) in listed {
        let is_copy = copied.contains(prefix);
        if let Some(own) = current.get(prefix).filter(|own| !is_copy && *own != limit) {
            let reason = format!("this cluster has its own, of {}", own.describe());
            plan.report_limit::<L>(prefix, AccessAction::Skip, reason);
            continue;
        }

        let action = action_between(current.get(prefix), limit);
        plan.report_limit::<L>(prefix, action, limit.describe());
        if action != AccessAction::Keep || !is_copy {
            plan.edits.push(L::edit(prefix.clone(), Some(*limit), true));
        }
    }
}

/// Returns the origins of a cluster that has copied this list.
fn origins_after(list: &AccessList) -> Result<Vec<ClusterId>, AccessRejection> {
    let parse = |text: &String| parse_cluster_id(text).map(ClusterId);
    let origins: Option<Vec<_>> =
        list.origins.iter().chain([&list.cluster_id]).map(parse).collect();
    let mut origins = origins
        .ok_or_else(|| AccessRejection::Malformed("a cluster's ID must be a UUID".to_owned()))?;

    let excess = origins.len().saturating_sub(ORIGINS_MAX);
    origins.drain(1..1 + excess);
    Ok(origins)
}
