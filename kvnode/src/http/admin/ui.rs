//! The read-only web UI under `/ui/`, which `webui` renders.
//!
//! Its content security policy allows only its own stylesheet and script. A rejected request under `/ui/` gets an HTML
//! response.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse, Redirect, Response};
use http::header::{
    CACHE_CONTROL, CONTENT_LENGTH, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderMap, HeaderName,
    HeaderValue, LOCATION, REFERRER_POLICY, RETRY_AFTER, WWW_AUTHENTICATE, X_CONTENT_TYPE_OPTIONS,
};
use http::{Method, StatusCode};
use kvapi::{KEY_BYTES_MAX, Problem, ProblemCode};
use serde::Deserialize;
use tokio::sync::Mutex;
use webui::{Asset, Cluster, Located, Page, Question, SCRIPT, STYLE};

use super::cluster::{status_of, view_and_reports};
use crate::control::commands;
use crate::frontend::auth::{Caller, Need};
use crate::frontend::rejection::{ApiError, not_initialised, refuse};
use crate::http::server::app::App;
use crate::http::server::extract::Params;
use crate::http::server::problem::RETRY_AFTER_SECONDS;
use crate::runtime::clock;
use crate::status::page::Look;
use crate::status::preview;

/// The page.
pub const PAGE_PATH: &str = "/ui/";
/// What its script asks for.
pub const LIVE_PATH: &str = "/ui/live";
/// How it looks.
pub const STYLE_PATH: &str = "/ui/style.css";
/// What keeps it up to date.
pub const SCRIPT_PATH: &str = "/ui/script.js";

/// Time for other nodes to tell how they are.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// However many look at the page, the cluster is asked no more often than this.
const LOOK_EVERY: Duration = Duration::from_millis(500);

const POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; img-src data:; \
                      form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// The cluster as it was a moment ago.
#[derive(Debug, Default)]
pub struct LastLook(Mutex<Option<(Instant, Arc<Cluster>)>>);

#[cfg(test)]
impl LastLook {
    /// Whether the next visitor has the cluster looked at anew.
    pub fn is_old(&self) -> bool {
        let last = self.0.try_lock();
        last.is_ok_and(|last| last.as_ref().is_none_or(|(at, _)| at.elapsed() >= LOOK_EVERY))
    }
}

/// What a visitor asks.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Asked {
    /// A node to show on the ring.
    node: Option<String>,
    /// A key to find.
    key: Option<String>,
}

/// What the page names when it asks for its files.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Version {
    v: Option<String>,
}

/// What a call under `/ui/` needs. Style and script are no secret, and a browser that was refused needs them as well.
pub fn need_of(method: &Method, path: &str) -> Option<Need<'static>> {
    let is_look = matches!(*method, Method::GET | Method::HEAD);
    match path {
        STYLE_PATH | SCRIPT_PATH => Some(Need::Nothing),
        // A browser prompts for a token only after it has followed the redirect.
        "/" if is_look => Some(Need::Nothing),
        _ if is_look && is_page(path) => Some(Need::View),
        _ => None,
    }
}

/// Whether a path is one of the page's, where browsers show tokens in their own way.
pub fn is_page(path: &str) -> bool {
    path == "/ui" || path.starts_with(PAGE_PATH)
}

/// Redirects `/` to the web UI. The redirect is temporary, so that browsers do not cache it for a reused address.
pub async fn root() -> Response {
    let text = "The web UI is at /ui/, and the API is described at /openapi.json.\n";
    (StatusCode::TEMPORARY_REDIRECT, [(LOCATION, PAGE_PATH)], text).into_response()
}

/// Where people forget the slash.
pub async fn redirect() -> Redirect {
    Redirect::permanent(PAGE_PATH)
}

/// The page.
pub async fn page(
    State(app): State<Arc<App>>,
    caller: Caller,
    Params(asked): Params<Asked>,
) -> Result<Response, ApiError> {
    Ok(answer(seen(&app, &caller, asked).await?.document()))
}

/// The page as its script wants it.
pub async fn live(
    State(app): State<Arc<App>>,
    caller: Caller,
    Params(asked): Params<Asked>,
) -> Result<Response, ApiError> {
    Ok(answer(seen(&app, &caller, asked).await?.content()))
}

/// How it looks.
pub async fn style(Params(Version { v }): Params<Version>) -> Response {
    file(&STYLE, "text/css; charset=utf-8", v)
}

/// What keeps it up to date.
pub async fn script(Params(Version { v }): Params<Version>) -> Response {
    file(&SCRIPT, "text/javascript; charset=utf-8", v)
}

/// A file beside the page. While nodes are upgraded one by one, a page may ask an older node for a newer file: what it
/// gets must not stay.
fn file(asset: &Asset, content_type: &'static str, version: Option<String>) -> Response {
    let is_lasting = version.is_some_and(|version| version == asset.version());
    let caching = if is_lasting { "public, max-age=31536000, immutable" } else { "no-store" };
    let headers = [(CONTENT_TYPE, content_type), (CACHE_CONTROL, caching)];
    let headers = headers.map(|(name, value)| (name, HeaderValue::from_static(value)));
    (headers, [(X_CONTENT_TYPE_OPTIONS, "nosniff")], asset.text).into_response()
}

async fn seen(app: &App, caller: &Caller, Asked { node, key }: Asked) -> Result<Page, ApiError> {
    let mut cluster = look(app).await?;
    // All visitors share the description, so names are hidden in a copy.
    if caller.require(Need::Read(b"")).is_err() {
        let keys = &mut Arc::make_mut(&mut cluster).hot_keys;
        for hot in keys.reads.iter_mut().chain(&mut keys.writes) {
            hot.key.take_if(|key| caller.require(Need::Read(key)).is_err());
        }
    }
    let view = app.admin().view().ok_or_else(not_initialised)?;
    let located = match key.filter(|key| !key.is_empty()) {
        Some(key) if key.len() > KEY_BYTES_MAX => {
            let detail = format!("a key must be at most {KEY_BYTES_MAX} bytes");
            return Err(refuse(ProblemCode::KeyTooLong, detail));
        }
        Some(key) => {
            let place = view.ring.locate(key.as_bytes());
            Some(Located { key, hash: place.key_hash, partition: place.partition.get() })
        }
        None => None,
    };
    Ok(Page::of(&cluster, &Question { node, key: located }))
}

/// The cluster as it is, or was a moment ago. Visitors who come together wait for one look.
async fn look(app: &App) -> Result<Arc<Cluster>, ApiError> {
    let mut last = app.last_look.0.lock().await;
    if let Some((at, cluster)) = &*last
        && at.elapsed() < LOOK_EVERY
    {
        return Ok(Arc::clone(cluster));
    }
    let cluster = Arc::new(look_now(app).await?);
    *last = Some((Instant::now(), Arc::clone(&cluster)));
    Ok(cluster)
}

async fn look_now(app: &App) -> Result<Cluster, ApiError> {
    let service = app.admin();
    let deadline = Instant::now() + REPORT_TIMEOUT;
    let (seen, hot_keys, traffic) = tokio::join!(
        view_and_reports(service),
        service.hot_keys(true, deadline),
        service.answered_lately(deadline),
    );
    let (view, reports) = seen?;
    let status = status_of(service, &view, &reports, false).await;
    let draft = match view.state.draft.is_empty() {
        true => None,
        false => commands::draft_in(Arc::clone(&view), reports.clone()).await.ok(),
    };
    let look = Look {
        here: service.node_name(),
        at_ms: clock::wall_ms(),
        view: &view,
        reports: &reports,
        status: &status,
        draft: draft.map(|draft| preview::draft(&draft)),
        hot_keys: &hot_keys,
        traffic: &traffic,
    };
    Ok(look.cluster())
}

/// A page, which is never the same twice.
fn answer(page: String) -> Response {
    let mut answer = Response::new(Body::from(page));
    add_headers(answer.headers_mut());
    answer
}

fn add_headers(headers: &mut HeaderMap) {
    let all: [(HeaderName, &str); 5] = [
        (CONTENT_TYPE, "text/html; charset=utf-8"),
        (CACHE_CONTROL, "no-store"),
        (CONTENT_SECURITY_POLICY, POLICY),
        // What stands in the address may be a key.
        (REFERRER_POLICY, "no-referrer"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    for (name, value) in all {
        headers.insert(name, HeaderValue::from_static(value));
    }
}

/// Makes a page of a refusal.
pub fn explained(mut answer: Response, path: &str) -> Response {
    let Some(refusal) = answer.extensions_mut().remove::<ApiError>() else { return answer };
    let problem = refusal.into_problem();
    let status = StatusCode::from_u16(problem.status);
    let status = status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let page = Page::message(&problem.title, &in_words(&problem));
    let page = if path == LIVE_PATH { page.content() } else { page.document() };
    let headers = answer.headers_mut();
    headers.remove(CONTENT_LENGTH);
    add_headers(headers);
    match status {
        // A browser then asks its user.
        StatusCode::UNAUTHORIZED => {
            let scheme = HeaderValue::from_static("Basic realm=\"ringkv\", charset=\"UTF-8\"");
            headers.insert(WWW_AUTHENTICATE, scheme);
        }
        StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => {
            headers.insert(RETRY_AFTER, HeaderValue::from(RETRY_AFTER_SECONDS));
        }
        _ => {}
    }
    *answer.status_mut() = status;
    *answer.body_mut() = Body::from(page);
    answer
}

fn in_words(problem: &Problem) -> String {
    if problem.code == ProblemCode::Unauthenticated {
        return "Reload the page, and log in with any name and a token as the password. \
                `kvctl token create NAME --view` creates one."
            .to_owned();
    }
    match &problem.hint {
        Some(hint) if !problem.detail.contains(hint) => format!("{}: `{hint}`", problem.detail),
        Some(_) | None => problem.detail.clone(),
    }
}
