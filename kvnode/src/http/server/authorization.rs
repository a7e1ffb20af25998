//! Extracts the token from an HTTP request, and maps its path to the required permission.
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

/// Returns the permission for any request except a single-key request, or `None` for an unknown path. Handlers of multi-key requests also check the permissions for their keys.
pub fn need_of(method: &Method, path: &str) -> Option<Need<'static>> {
    let is_look = matches!(*method, Method::GET | Method::HEAD);
    match path {
        "/livez" | "/readyz" => Some(Need::Nothing),
        "/metrics" => Some(Need::Metrics),
        "/version" | "/openapi.json" | "/v1/ring" | "/v1/kv" | "/v1/batch" | "/v1/watch" => {
            Some(Need::Token)
        }
        // The contents include all keys and values, so the `view` scope is not enough.
        CONTENTS_PATH if is_look => Some(Need::Read(b"")),
        _ if path.starts_with("/v1/admin/") => Some(if is_look { Need::View } else { Need::Admin }),
        _ => ui::need_of(method, path),
    }
}

impl Caller {
    /// Authenticates a request by its connection's security and its `Authorization` header.
    ///
    /// # Errors
    /// 401 if the request has an invalid token, and `tls-required` if it should have been encrypted.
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

/// Extracts the caller for handlers whose required permission depends on the body or the parameters.
impl<S: Sync> FromRequestParts<S> for Caller {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(parts.extensions.get::<Self>().cloned().unwrap_or_default())
    }
}

/// Returns the only `Authorization` header. Several headers are rejected, because a proxy may have checked a different one.
fn one_of(headers: &HeaderMap) -> Result<Option<&HeaderValue>, ApiError> {
    let mut shown = headers.get_all(AUTHORIZATION).iter();
    let first = shown.next();
    match shown.next() {
        None => Ok(first),
        Some(_) => Err(unauthenticated("the request has several tokens: send only one")),
    }
}

/// Parses the token in an `Authorization` header. The web UI also accepts Basic credentials from the browser's login prompt.
fn token_in(value: &HeaderValue, head: &Parts) -> Option<Token> {
    let (scheme, shown) = value.to_str().ok()?.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Token::parse(shown.trim());
    }
    // Browsers attach Basic credentials to requests that any site triggers, so accept them only for reads of the web UI.
    let is_look = matches!(head.method, Method::GET | Method::HEAD);
    if !scheme.eq_ignore_ascii_case("basic") || !is_look || !ui::is_page(head.uri.path()) {
        return None;
    }
    let login = String::from_utf8(STANDARD.decode(shown.trim()).ok()?).ok()?;
    let (name, password) = login.split_once(':')?;
    Token::parse_login(name, password)
}
