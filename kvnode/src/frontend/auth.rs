//! Checks tokens and their scopes, for both frontends.

use std::sync::Arc;

use kvapi::ProblemCode;
use kvapi::token::Token;
use kvcore::cluster::{AccessToken, AccessTokenId};

use super::rejection::{ApiError, refuse};
use super::state::Frontend;
use crate::tls::Credentials;
use crate::view::View;

/// Who sent a request.
#[derive(Clone, Debug, Default)]
pub enum Caller {
    /// Somebody who showed nothing, although something is needed for most calls.
    #[default]
    Nobody,
    /// Anybody, at a node without credentials: everything is allowed.
    Anybody,
    /// An operator with the authority's key, or with the first token as long as the cluster has not taken it over.
    Operator,
    /// Whoever has this token of the view.
    Holder(Arc<View>, AccessTokenId),
}

/// What a request needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need<'a> {
    /// Nothing.
    Nothing,
    /// Any token.
    Token,
    /// To read all keys that begin with this.
    Read(&'a [u8]),
    /// To write all keys that begin with this.
    Write(&'a [u8]),
    /// To read the numbers for Prometheus.
    Metrics,
    /// To look at the cluster.
    View,
    /// Everything.
    Admin,
}

impl Caller {
    /// Who has a token.
    ///
    /// # Errors
    /// A refusal, if it is not valid.
    pub async fn of_token(frontend: &Frontend, token: &Token) -> Result<Self, ApiError> {
        match Self::known(frontend, token)? {
            Some(caller) => Ok(caller),
            // Boxed: nearly all are known, and need none of its room.
            None => Box::pin(Self::found_later(frontend, token)).await,
        }
    }

    /// Who has a token that this node does not know: it may have been made a moment ago.
    async fn found_later(frontend: &Frontend, token: &Token) -> Result<Self, ApiError> {
        frontend.catch_up().await;
        Self::known(frontend, token)?
            .ok_or_else(|| unauthenticated("the token is unknown or was revoked"))
    }

    /// Who has a token, as far as this node knows.
    ///
    /// # Errors
    /// A refusal, if it has expired.
    pub fn known(frontend: &Frontend, token: &Token) -> Result<Option<Self>, ApiError> {
        let (id, hash) = (AccessTokenId(token.id), token.hash());
        let view = frontend.service().view();
        if let Some(view) = view.as_ref()
            && let Some(known) = view.state.access_tokens.by_id.get(&id)
            && known.hash == hash
        {
            if known.is_expired(frontend.service().clock_ms()) {
                return Err(unauthenticated(&format!("the token {} has expired", known.name)));
            }
            return Ok(Some(Self::Holder(Arc::clone(view), id)));
        }
        let is_set_up = view.is_some_and(|view| view.state.access_tokens.is_set_up);
        let first = frontend.credentials().and_then(Credentials::first_token);
        Ok((!is_set_up && first == Some((id, hash))).then_some(Self::Operator))
    }

    /// Lets the caller do something, or refuses.
    ///
    /// # Errors
    /// 401 for somebody who showed nothing, and 403 for others.
    pub fn require(&self, need: Need<'_>) -> Result<(), ApiError> {
        let scopes = match self {
            Self::Anybody | Self::Operator => return Ok(()),
            Self::Nobody if need == Need::Nothing => return Ok(()),
            Self::Nobody => {
                return Err(unauthenticated("missing token: send `Authorization: Bearer rk_...`"));
            }
            Self::Holder(view, id) => match view.state.access_tokens.by_id.get(id) {
                Some(token) => &token.scopes,
                None => return Err(unauthenticated("the token was revoked")),
            },
        };
        let (is_allowed, wanted) = match need {
            Need::Nothing | Need::Token => return Ok(()),
            Need::Read(keys) => (scopes.may_read(keys), "read access to these keys"),
            Need::Write(keys) => (scopes.may_write(keys), "write access to these keys"),
            Need::Metrics => (scopes.metrics || scopes.admin, "the `metrics` scope"),
            Need::View => (scopes.view || scopes.admin, "the `view` scope"),
            Need::Admin => (scopes.admin, "the `admin` scope"),
        };
        if is_allowed {
            return Ok(());
        }
        Err(refuse(
            ProblemCode::Forbidden,
            format!("the token does not allow this request: it lacks {wanted}"),
        ))
    }

    /// Whether the caller may still do something: its token may have been revoked since, or have expired.
    pub fn may_still(&self, frontend: &Frontend, need: Need<'_>) -> bool {
        let Self::Holder(_, id) = self else { return true };
        let Some(view) = frontend.service().view() else { return false };
        let token = view.state.access_tokens.by_id.get(id);
        let is_valid = token.is_some_and(|it| !it.is_expired(frontend.service().clock_ms()));
        is_valid && Self::Holder(view, *id).require(need).is_ok()
    }

    /// Id of the token that the caller showed, if it is one of the cluster's.
    pub fn token_id(&self) -> Option<AccessTokenId> {
        match self {
            Self::Holder(_, id) => Some(*id),
            Self::Nobody | Self::Anybody | Self::Operator => None,
        }
    }

    /// The token that the caller showed, if it is one of the cluster's.
    pub fn token(&self) -> Option<(AccessTokenId, &AccessToken)> {
        match self {
            Self::Holder(view, id) => Some((*id, view.state.access_tokens.by_id.get(id)?)),
            Self::Nobody | Self::Anybody | Self::Operator => None,
        }
    }
}

/// A request without a valid token.
pub fn unauthenticated(detail: &str) -> ApiError {
    refuse(ProblemCode::Unauthenticated, detail)
}
