//! Who may do what. Each request is let in here or refused, before anything of its body is read.

use std::convert::Infallible;
use std::sync::Arc;

use axum::extract::FromRequestParts;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::{AUTHORIZATION, HeaderValue};
use http::request::Parts;
use http::{HeaderMap, Method};
use kvapi::ProblemCode;
use kvapi::contents::CONTENTS_PATH;
use kvapi::token::Token;
use kvcore::cluster::{AccessToken, AccessTokenId};

use super::app::App;
use super::problem::{Refusal, refuse};
use super::ui;
use crate::security::{Credentials, Entrance};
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

/// What a call needs that is not on a key; none if there is no such call. Those on several keys need more, which they
/// find out by themselves.
pub fn need_of(method: &Method, path: &str) -> Option<Need<'static>> {
    let is_look = matches!(*method, Method::GET | Method::HEAD);
    match path {
        "/livez" | "/readyz" => Some(Need::Nothing),
        "/metrics" => Some(Need::Metrics),
        "/version" | "/openapi.json" | "/v1/ring" | "/v1/kv" | "/v1/batch" | "/v1/watch" => {
            Some(Need::Token)
        }
        // It shows all keys with their values, whoever reads them.
        CONTENTS_PATH if is_look => Some(Need::Read(b"")),
        _ if path.starts_with("/v1/admin/") => Some(if is_look { Need::View } else { Need::Admin }),
        _ => ui::need_of(method, path),
    }
}

impl Caller {
    /// Who sent a request that came in this way.
    ///
    /// # Errors
    /// A refusal, if a token is shown that is not valid.
    pub async fn of(app: &App, entrance: Entrance, head: &Parts) -> Result<Self, Refusal> {
        match entrance {
            Entrance::Open => Ok(Self::Anybody),
            Entrance::Operator => Ok(Self::Operator),
            Entrance::Unencrypted => {
                let detail = "this node accepts only TLS connections: use https://";
                Err(refuse(ProblemCode::TlsRequired, detail))
            }
            Entrance::Encrypted => match one_of(&head.headers)? {
                None => Ok(Self::Nobody),
                Some(value) => {
                    let token = token_in(value, head);
                    let token = token.ok_or_else(|| {
                        unauthenticated("invalid token: expected `rk_<id>_<secret>`")
                    })?;
                    Self::of_token(app, &token).await
                }
            },
        }
    }

    /// Who has a token.
    ///
    /// # Errors
    /// A refusal, if it is not valid.
    pub async fn of_token(app: &App, token: &Token) -> Result<Self, Refusal> {
        match Self::known(app, token)? {
            Some(caller) => Ok(caller),
            // Boxed: nearly all are known, and need none of its room.
            None => Box::pin(Self::found_later(app, token)).await,
        }
    }

    /// Who has a token that this node does not know: it may have been made a moment ago.
    async fn found_later(app: &App, token: &Token) -> Result<Self, Refusal> {
        app.catch_up().await;
        Self::known(app, token)?
            .ok_or_else(|| unauthenticated("the token is unknown or was revoked"))
    }

    /// Who has a token, as far as this node knows.
    ///
    /// # Errors
    /// A refusal, if it has expired.
    pub fn known(app: &App, token: &Token) -> Result<Option<Self>, Refusal> {
        let (id, hash) = (AccessTokenId(token.id), token.hash());
        let view = app.service().view();
        if let Some(view) = view.as_ref()
            && let Some(known) = view.state.access_tokens.by_id.get(&id)
            && known.hash == hash
        {
            if known.is_expired(app.service().clock_ms()) {
                return Err(unauthenticated(&format!("the token {} has expired", known.name)));
            }
            return Ok(Some(Self::Holder(Arc::clone(view), id)));
        }
        let is_set_up = view.is_some_and(|view| view.state.access_tokens.is_set_up);
        let first = app.credentials().and_then(Credentials::first_token);
        Ok((!is_set_up && first == Some((id, hash))).then_some(Self::Operator))
    }

    /// Lets the caller do something, or refuses.
    ///
    /// # Errors
    /// 401 for somebody who showed nothing, and 403 for others.
    pub fn require(&self, need: Need<'_>) -> Result<(), Refusal> {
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
    pub fn may_still(&self, app: &App, need: Need<'_>) -> bool {
        let Self::Holder(_, id) = self else { return true };
        let Some(view) = app.service().view() else { return false };
        let token = view.state.access_tokens.by_id.get(id);
        let is_valid = token.is_some_and(|it| !it.is_expired(app.service().clock_ms()));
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

/// For calls that have to look at their body or parameters to know what they need.
impl<S: Sync> FromRequestParts<S> for Caller {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(parts.extensions.get::<Self>().cloned().unwrap_or_default())
    }
}

/// What a request shows. Of two tokens, others on its way may have looked at the other one.
fn one_of(headers: &HeaderMap) -> Result<Option<&HeaderValue>, Refusal> {
    let mut shown = headers.get_all(AUTHORIZATION).iter();
    let first = shown.next();
    match shown.next() {
        None => Ok(first),
        Some(_) => Err(unauthenticated("the request has several tokens: send only one")),
    }
}

/// The token that a request shows. For the page it may also be what somebody typed whom the browser asked.
fn token_in(value: &HeaderValue, head: &Parts) -> Option<Token> {
    let (scheme, shown) = value.to_str().ok()?.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Token::parse(shown.trim());
    }
    // Browsers send it whoever makes them: only where nothing can be changed.
    let is_look = matches!(head.method, Method::GET | Method::HEAD);
    if !scheme.eq_ignore_ascii_case("basic") || !is_look || !ui::is_page(head.uri.path()) {
        return None;
    }
    let login = String::from_utf8(STANDARD.decode(shown.trim()).ok()?).ok()?;
    let (name, password) = login.split_once(':')?;
    Token::parse_login(name, password)
}

fn unauthenticated(detail: &str) -> Refusal {
    refuse(ProblemCode::Unauthenticated, detail)
}
