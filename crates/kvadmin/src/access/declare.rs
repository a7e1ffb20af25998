//! Makes a cluster's access match what an operator has declared.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvapi::access::{AccessAction, DeclareAccessRequest};
use kvcore::cluster::{AccessEdit, AccessToken, AccessTokenId, ClusterState};

use super::list::{parse_ids, parse_quotas, parse_rate_limits, parse_tokens, quota_sizes};
use super::{AccessPlan, AccessRejection, Limit, action_between};

/// Plans a declaration. `caller` is the token that must keep working.
///
/// # Errors
/// Fails if any part of the declaration is invalid or cannot be applied.
pub fn declare(
    state: &ClusterState,
    request: &DeclareAccessRequest,
    caller: Option<AccessTokenId>,
) -> Result<AccessPlan, AccessRejection> {
    let mut plan = AccessPlan::default();
    let tokens = parse_tokens(request.tokens.as_deref().unwrap_or_default())?;
    let to_revoke = BTreeSet::from_iter(parse_ids(&request.revoke)?);

    if request.tokens.is_some() || !to_revoke.is_empty() {
        let declared: BTreeSet<_> = tokens.iter().map(|(id, _)| *id).collect();
        for (id, token) in state.access_tokens.by_id.iter().filter(|it| !declared.contains(it.0)) {
            match (Some(*id) == caller, to_revoke.contains(id)) {
                (true, true) => {
                    plan.skip_token(token, "it is not declared, but this command uses it")
                }
                (false, true) => {
                    plan.edits.push(AccessEdit::RevokeToken(*id));
                    plan.report_token(token, AccessAction::Remove);
                }
                (true, false) => {}
                (false, false) => plan.skip_token(token, "it is not declared"),
            }
        }
    }
    for (id, token) in tokens {
        declare_token(&mut plan, state, (id, token), caller)?;
    }

    if let Some(limits) = &request.rate_limits {
        declare_limits(&mut plan, &state.rate_limits, &parse_rate_limits(limits)?);
    }
    if let Some(quotas) = &request.quotas {
        declare_limits(&mut plan, &quota_sizes(state), &parse_quotas(quotas)?);
    }
    plan.checked(state)
}

fn declare_token(
    plan: &mut AccessPlan,
    state: &ClusterState,
    (id, mut token): (AccessTokenId, AccessToken),
    caller: Option<AccessTokenId>,
) -> Result<(), AccessRejection> {
    let stored = state.access_tokens.by_id.get(&id);
    let stored_expiry_ms = stored.and_then(|stored| stored.expires_at_ms);
    token.expires_at_ms = token.expires_at_ms.or(stored_expiry_ms);

    let [new_end_ms, old_end_ms] =
        [token.expires_at_ms, stored_expiry_ms].map(|at_ms| at_ms.unwrap_or(u64::MAX));
    if Some(id) == caller && (!token.scopes.admin || new_end_ms < old_end_ms) {
        return Err(AccessRejection::OwnToken { name: token.name });
    }

    let action = action_between(stored, &token);
    plan.report_token(&token, action);
    if action != AccessAction::Keep {
        plan.edits.push(AccessEdit::PutToken { id, token, is_copy: false });
    }
    Ok(())
}

fn declare_limits<L: Limit>(
    plan: &mut AccessPlan,
    current: &BTreeMap<Bytes, L>,
    declared: &BTreeMap<Bytes, L>,
) {
    // Removals come first, because the number of limits is bounded.
    for (prefix, limit) in current.iter().filter(|(prefix, _)| !declared.contains_key(*prefix)) {
        plan.remove_limit(prefix, *limit);
    }

    for (prefix, limit) in declared {
        let action = action_between(current.get(prefix), limit);
        plan.report_limit::<L>(prefix, action, limit.describe());
        if action != AccessAction::Keep {
            plan.edits.push(L::edit(prefix.clone(), Some(*limit), false));
        }
    }
}
