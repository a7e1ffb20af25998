//! Rejects cross-site requests from browsers.
//!
//! A browser sends any request that a page makes, even to a node that only the browser's machine
//! can reach. But it always reports the host name that it used and the page's origin.

use std::net::IpAddr;

use http::header::{HOST, HeaderName, HeaderValue, ORIGIN};
use http::request::Parts;
use kvapi::ProblemCode;

use super::app::App;
use super::cors;
use crate::frontend::rejection::{ApiError, reject};

const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const SEC_FETCH_MODE: HeaderName = HeaderName::from_static("sec-fetch-mode");

/// Rejects a request for an unknown host name, or from a page of another site.
pub fn check(app: &App, head: &Parts) -> Result<(), ApiError> {
    let authority = head.uri.authority().map(|authority| authority.as_str());
    let host = authority.or_else(|| text(head.headers.get(HOST)));
    // Browsers always send a host, so this client is not a browser.
    let Some(host) = host else { return Ok(()) };

    if !is_allowed_host(app, host_of(host)) {
        let detail =
            format!("unknown host name {:?}: allow it with `kvnode --host-names`", host_of(host));
        return Err(reject(ProblemCode::ForeignSite, detail));
    }

    let reject_cross_site = || {
        Err(reject(
            ProblemCode::ForeignSite,
            "cross-site requests are not allowed: see `kvnode --allow-origin`",
        ))
    };
    let Some(origin) = head.headers.get(ORIGIN) else {
        // Requests for images and scripts have no `Origin`. Following a link is the user's action,
        // not the page's, and is allowed.
        let header_is =
            |name: HeaderName, expected: &str| text(head.headers.get(name)) == Some(expected);
        let is_cross_site =
            header_is(SEC_FETCH_SITE, "cross-site") && !header_is(SEC_FETCH_MODE, "navigate");
        return if is_cross_site { reject_cross_site() } else { Ok(()) };
    };

    let site = text(Some(origin)).and_then(|origin| origin.split_once("://"));
    let is_same_site = site.is_some_and(|(_, site)| site.eq_ignore_ascii_case(host));
    if is_same_site || cors::allowed_origin(&app.security.allowed_origins, &head.headers).is_some()
    {
        return Ok(());
    }
    reject_cross_site()
}

fn text(value: Option<&HeaderValue>) -> Option<&str> {
    // A value that is not text must match no name.
    value.map(|value| value.to_str().unwrap_or("?"))
}

/// Strips the port from a URI authority.
fn host_of(authority: &str) -> &str {
    match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => authority,
    }
}

/// Returns whether the node accepts a host name. IP addresses and `localhost` are always safe. The
/// owner of any other name could point it at this node (DNS rebinding), so other names must be
/// known.
fn is_allowed_host(app: &App, host: &str) -> bool {
    let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    if bare.parse::<IpAddr>().is_ok() || host.eq_ignore_ascii_case("localhost") {
        return true;
    }
    let is_named = |name: &str| name.eq_ignore_ascii_case(host);
    app.host_names().iter().any(|name| is_named(name))
        || app.credentials().is_some_and(|it| it.has_host_name(host))
        || app.service().view().is_some_and(|view| {
            let mut nodes = view.state.nodes.values().map(|node| &node.registration);
            nodes.any(|node| is_named(host_of(&node.client_address)))
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_port_is_stripped_from_the_host() {
        for (authority, host) in
            [("n1:7400", "n1"), ("n1", "n1"), ("[::1]:7400", "[::1]"), ("[::1]", "[::1]"), ("", "")]
        {
            assert_eq!(host_of(authority), host);
        }
    }
}
