//! Decides where a token may be sent as the password of Basic authentication.
//!
//! A browser remembers a login, and attaches it to requests that any site triggers. So browsers may
//! use Basic authentication only to read the web UI. Other programs may also use it for single keys,
//! which have a realm of their own.

use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::{ACCEPT_LANGUAGE, HeaderValue, ORIGIN, USER_AGENT, WWW_AUTHENTICATE};
use http::request::Parts;
use http::{HeaderMap, Method, StatusCode};
use kvapi::KeyPath;
use kvapi::token::Token;

use crate::frontend::auth::unauthenticated;
use crate::frontend::rejection::ApiError;
use crate::http::admin::ui;

/// Returns the token in a request's Basic credentials.
pub fn parse(credentials: &str, head: &Parts) -> Result<Token, ApiError> {
    check_allowed(head)?;

    let detail = "invalid Basic credentials: the password must be a token, `rk_<id>_<secret>`";
    decode(credentials).ok_or_else(|| unauthenticated(detail))
}

/// Offers Basic authentication in the 401 of a key request. Some programs send their password only
/// after this challenge, and a browser would show a login prompt.
pub fn add_challenge(response: &mut Response, head: &Parts) {
    if response.status() == StatusCode::UNAUTHORIZED && browser_header(&head.headers).is_none() {
        let challenge = HeaderValue::from_static("Basic realm=\"ringkv keys\"");
        response.headers_mut().append(WWW_AUTHENTICATE, challenge);
    }
}

fn check_allowed(head: &Parts) -> Result<(), ApiError> {
    const ADVICE: &str = "send the token as `Authorization: Bearer rk_...`";

    let path = head.uri.path();
    if ui::is_ui_path(path) && matches!(head.method, Method::GET | Method::HEAD) {
        return Ok(());
    }

    if KeyPath::split(path).is_none() {
        let detail = format!("Basic authentication works only for single keys: {ADVICE}");
        return Err(unauthenticated(&detail));
    }

    match browser_header(&head.headers) {
        None => Ok(()),
        Some(name) => Err(unauthenticated(&format!(
            "browsers cannot use Basic authentication for keys, and this request has a browser's \
             `{name}` header: {ADVICE}"
        ))),
    }
}

/// Returns the name of a header that shows that a browser sent the request.
///
/// Browsers send no `Sec-Fetch-*` to a plain HTTP proxy, and their user agent can be replaced. Node's
/// `fetch` is no browser, but sends `Sec-Fetch-Mode` and `Accept-Language: *`.
fn browser_header(headers: &HeaderMap) -> Option<&'static str> {
    if headers.contains_key("sec-fetch-site") {
        Some("Sec-Fetch-Site")
    } else if headers.contains_key("sec-fetch-dest") {
        Some("Sec-Fetch-Dest")
    } else if headers.contains_key(ORIGIN) {
        Some("Origin")
    } else if headers.get(USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/"))
    {
        Some("User-Agent")
    } else if headers.get(ACCEPT_LANGUAGE).is_some_and(|languages| languages != "*") {
        Some("Accept-Language")
    } else {
        None
    }
}

fn decode(credentials: &str) -> Option<Token> {
    let login = STANDARD.decode(credentials).ok()?;
    // Many clients encode the user name as Latin-1.
    let login = String::from_utf8_lossy(&login);
    let (name, password) = login.split_once(':')?;

    // A password from a file often ends with a newline.
    Token::parse_login(name, password.trim())
}
