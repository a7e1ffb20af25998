//! The read-only web UI under `/ui/`, which `webui` renders.
//!
//! Its content security policy allows only its own stylesheet and script. A rejected request under
//! `/ui/` gets an HTML response.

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
use kvadmin::status::preview;
use kvapi::{KEY_BYTES_MAX, Problem, ProblemCode};
use serde::Deserialize;
use tokio::sync::Mutex;
use webui::{Asset, Cluster, Located, Page, SCRIPT, STYLE, Selection};

use super::cluster::{status_of, view_and_reports};
use super::events;
use crate::control::commands;
use crate::control::survey;
use crate::frontend::auth::{Caller, Permission};
use crate::frontend::rejection::{ApiError, not_initialised, reject};
use crate::http::server::app::App;
use crate::http::server::extract::{Deadline, Params};
use crate::http::server::problem::RETRY_AFTER_SECONDS;
use crate::status::page::PageInput;

/// Path of the full page.
pub const PAGE_PATH: &str = "/ui/";
/// Path that the page's script polls for new content.
pub const LIVE_PATH: &str = "/ui/live";
pub const STYLE_PATH: &str = "/ui/style.css";
pub const SCRIPT_PATH: &str = "/ui/script.js";

/// The cluster is queried at most this often, regardless of the number of viewers.
const CACHE_TTL: Duration = Duration::from_millis(500);

const EVENTS_MAX: usize = 60;

const POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; img-src data:; \
                      form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// The most recent description of the cluster, and when it was collected.
#[derive(Debug, Default)]
pub struct ClusterCache(Mutex<Option<(Instant, Arc<Cluster>)>>);

#[cfg(test)]
impl ClusterCache {
    /// Returns whether the next request will query the cluster again.
    pub fn is_expired(&self) -> bool {
        let last = self.0.try_lock();
        last.is_ok_and(|last| last.as_ref().is_none_or(|(at, _)| at.elapsed() >= CACHE_TTL))
    }
}

/// Query parameters of the page.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PageParams {
    /// The node to highlight on the ring.
    node: Option<String>,
    /// The key to locate.
    key: Option<String>,
}

/// Query parameters of the stylesheet and the script: the version that the page expects.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AssetParams {
    v: Option<String>,
}

/// Returns the permission that a request under `/ui/` requires. The stylesheet and the script are
/// public, because error pages need them too.
pub fn required_permission(method: &Method, path: &str) -> Option<Permission<'static>> {
    let is_read = matches!(*method, Method::GET | Method::HEAD);
    match path {
        STYLE_PATH | SCRIPT_PATH => Some(Permission::Public),
        // A browser prompts for a token only after it has followed the redirect.
        "/" if is_read => Some(Permission::Public),
        _ if is_read && is_ui_path(path) => Some(Permission::View),
        _ => None,
    }
}

/// Returns whether a path belongs to the web UI, where browsers send tokens by Basic
/// authentication.
pub fn is_ui_path(path: &str) -> bool {
    path == "/ui" || path.starts_with(PAGE_PATH)
}

/// Redirects `/` to the web UI. The redirect is temporary, so that browsers do not cache it for a
/// reused address.
pub async fn root() -> Response {
    let text = "The web UI is at /ui/, and the API is described at /openapi.json.\n";
    (StatusCode::TEMPORARY_REDIRECT, [(LOCATION, PAGE_PATH)], text).into_response()
}

/// Redirects `/ui` to `/ui/`.
pub async fn redirect() -> Redirect {
    Redirect::permanent(PAGE_PATH)
}

/// Serves the full page.
pub async fn page(
    State(app): State<Arc<App>>,
    caller: Caller,
    Params(params): Params<PageParams>,
    Deadline(deadline): Deadline,
) -> Result<Response, ApiError> {
    Ok(response(page_data(&app, &caller, params, deadline).await?.document()))
}

/// Serves only the page's content, for the script that refreshes it.
pub async fn live(
    State(app): State<Arc<App>>,
    caller: Caller,
    Params(params): Params<PageParams>,
    Deadline(deadline): Deadline,
) -> Result<Response, ApiError> {
    Ok(response(page_data(&app, &caller, params, deadline).await?.content()))
}

/// Serves the stylesheet.
pub async fn style(Params(AssetParams { v }): Params<AssetParams>) -> Response {
    asset_response(&STYLE, "text/css; charset=utf-8", v)
}

/// Serves the script that refreshes the page.
pub async fn script(Params(AssetParams { v }): Params<AssetParams>) -> Response {
    asset_response(&SCRIPT, "text/javascript; charset=utf-8", v)
}

/// Serves a static asset. During a rolling upgrade, a page may request a newer asset from an older
/// node, so the response is cacheable only if the version matches.
fn asset_response(asset: &Asset, content_type: &'static str, version: Option<String>) -> Response {
    let is_cacheable = version.is_some_and(|version| version == asset.version());
    let caching = if is_cacheable { "public, max-age=31536000, immutable" } else { "no-store" };
    let headers = [(CONTENT_TYPE, content_type), (CACHE_CONTROL, caching)];
    let headers = headers.map(|(name, value)| (name, HeaderValue::from_static(value)));
    (headers, [(X_CONTENT_TYPE_OPTIONS, "nosniff")], asset.text).into_response()
}

async fn page_data(
    app: &App,
    caller: &Caller,
    PageParams { node, key }: PageParams,
    deadline: Instant,
) -> Result<Page, ApiError> {
    let mut cluster = cluster_info(app, deadline).await?;
    // All viewers share the cached description, so key names are redacted in a clone.
    if caller.require(Permission::Read(b"")).is_err() {
        let Cluster { hot_keys: keys, overloading_key, .. } = Arc::make_mut(&mut cluster);
        overloading_key.take_if(|key| caller.require(Permission::Read(key)).is_err());
        for hot in keys.reads.iter_mut().chain(&mut keys.writes) {
            hot.key.take_if(|key| caller.require(Permission::Read(key)).is_err());
        }
    }
    let view = app.admin().view().ok_or_else(not_initialised)?;
    let located = match key.filter(|key| !key.is_empty()) {
        Some(key) if key.len() > KEY_BYTES_MAX => {
            let detail = format!("a key must be at most {KEY_BYTES_MAX} bytes");
            return Err(reject(ProblemCode::KeyTooLong, detail));
        }
        Some(key) => {
            let location = view.ring.locate(key.as_bytes());
            Some(Located { key, hash: location.key_hash, partition: location.partition.get() })
        }
        None => None,
    };
    Ok(Page::of(&cluster, &Selection { node, key: located }))
}

/// Returns the cached description of the cluster, and refreshes it if it has expired. Concurrent
/// viewers wait for a single refresh.
async fn cluster_info(app: &App, deadline: Instant) -> Result<Arc<Cluster>, ApiError> {
    let mut last = app.cluster_cache.0.lock().await;
    if let Some((at, cluster)) = &*last
        && at.elapsed() < CACHE_TTL
    {
        return Ok(Arc::clone(cluster));
    }
    let cluster = Arc::new(collect_cluster_info(app, deadline).await?);
    *last = Some((Instant::now(), Arc::clone(&cluster)));
    Ok(cluster)
}

async fn collect_cluster_info(app: &App, deadline: Instant) -> Result<Cluster, ApiError> {
    let service = app.admin();
    let survey_deadline = survey::deadline(service, deadline);
    let (page_data, hot_keys, traffic, events) = tokio::join!(
        view_and_reports(service, deadline),
        service.hot_keys(true, survey_deadline),
        service.recent_traffic(survey_deadline),
        events::timeline(service, EVENTS_MAX),
    );
    let (view, reports) = page_data?;

    let status = status_of(service, &view, &reports, false, deadline).await;
    let draft = match view.state.draft.is_empty() {
        true => None,
        false => commands::draft_in(Arc::clone(&view), reports.clone()).await.ok(),
    };

    let cluster_info = PageInput {
        here: service.node_name(),
        at_ms: service.clock_ms(),
        view: &view,
        reports: &reports,
        status: &status,
        draft: draft.map(|draft| preview::draft(&draft)),
        hot_keys: &hot_keys,
        traffic: &traffic,
        events: &events,
    };
    let cluster = cluster_info.cluster();

    let (balance, hot_key) = super::balance::report_of(app, view, reports, hot_keys).await?;
    Ok(Cluster { balance: balance.detail, overloading_key: hot_key.map(Vec::from), ..cluster })
}

/// Wraps a page in an HTML response that must not be cached.
fn response(page: String) -> Response {
    let mut response = Response::new(Body::from(page));
    add_headers(response.headers_mut());
    response
}

fn add_headers(headers: &mut HeaderMap) {
    let all: [(HeaderName, &str); 5] = [
        (CONTENT_TYPE, "text/html; charset=utf-8"),
        (CACHE_CONTROL, "no-store"),
        (CONTENT_SECURITY_POLICY, POLICY),
        // The URL may contain a key.
        (REFERRER_POLICY, "no-referrer"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    for (name, value) in all {
        headers.insert(name, HeaderValue::from_static(value));
    }
}

/// Renders a rejection as an HTML page. Other responses are returned unchanged.
pub fn render_rejection(mut response: Response, path: &str) -> Response {
    let Some(rejection) = response.extensions_mut().remove::<ApiError>() else { return response };
    let problem = rejection.into_problem();
    let status = StatusCode::from_u16(problem.status);
    let status = status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let page = Page::message(&problem.title, &error_text(&problem));
    let page = if path == LIVE_PATH { page.content() } else { page.document() };
    let headers = response.headers_mut();
    headers.remove(CONTENT_LENGTH);
    add_headers(headers);
    match status {
        // Makes the browser show its login prompt.
        StatusCode::UNAUTHORIZED => {
            let scheme = HeaderValue::from_static("Basic realm=\"ringkv\", charset=\"UTF-8\"");
            headers.insert(WWW_AUTHENTICATE, scheme);
        }
        StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => {
            headers.insert(RETRY_AFTER, HeaderValue::from(RETRY_AFTER_SECONDS));
        }
        _ => {}
    }
    *response.status_mut() = status;
    *response.body_mut() = Body::from(page);
    response
}

fn error_text(problem: &Problem) -> String {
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
