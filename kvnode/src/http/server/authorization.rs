//! Extracts the token from an HTTP request, and finds the scope that its path requires.
//!
//! Tokens are checked in [`crate::frontend::auth`].

use std::convert::Infallible;

use axum::extract::FromRequestParts;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::{AUTHORIZATION, HeaderValue};
use http::request::Parts;
use http::{HeaderMap, Method};
use kvapi::ProblemCode;
use kvapi::contents::CONTENTS_PATH;
use kvapi::token::Token;

use super::app::App;
use crate::frontend::auth::{Caller, Need, unauthenticated};
use crate::frontend::rejection::{ApiError, refuse};
use crate::http::admin::ui;
use crate::tls::Entrance;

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
    pub async fn of(app: &App, entrance: Entrance, head: &Parts) -> Result<Self, ApiError> {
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
}

/// For calls that have to look at their body or parameters to know what they need.
impl<S: Sync> FromRequestParts<S> for Caller {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(parts.extensions.get::<Self>().cloned().unwrap_or_default())
    }
}

/// What a request shows. Of two tokens, others on its way may have looked at the other one.
fn one_of(headers: &HeaderMap) -> Result<Option<&HeaderValue>, ApiError> {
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
