//! Dispatches an HTTP request, from its headers to its response.
//!
//! Key requests are recognized by their raw path, before anything can rewrite it, and handled directly. All other requests go through the [`routes`](super::routes). An unauthorized request is rejected before its body is read. Every response leaves through [`HttpServer::handle`], the only place that renders problems, adds the common headers and records request metrics.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use http::header::{ALLOW, CONTENT_LENGTH, HeaderValue};
use http::request::Parts;
use http::{Method, Request, StatusCode, Version};
use hyper::body::{Body as _, Incoming};
use kvapi::headers::KV_RING_EPOCH;
use kvapi::history::KV_CLUSTER;
use kvapi::{KeyCall, KeyPath, ProblemCode};
use tower_service::Service as _;

use super::app::App;
use super::audit::AuditedCall;
use super::authorization::need_of;
use super::body::RequestBody;
use super::values::decimal;
use super::{cors, cross_site, history, routes};
use crate::frontend::auth::{Caller, Need};
use crate::frontend::limits::HEADERS_MAX;
use crate::frontend::quotas::{ConnectionQuotas, Share};
use crate::frontend::reading::BodyError;
use crate::frontend::rejection::{ApiError, of_body, refuse};
use crate::http::admin::ui;
use crate::http::kv::{keys, ring};
use crate::observability::metrics::Operation;
use crate::tls::Entrance;

/// The connection that a request arrived on.
#[derive(Debug)]
pub struct Arrival {
    /// Whether the connection is encrypted, and whether it has an operator's certificate.
    pub entrance: Entrance,
    /// The client's address.
    pub address: Option<SocketAddr>,
    pub quotas: ConnectionQuotas,
}

/// The handler of all HTTP requests.
#[derive(Debug)]
pub struct HttpServer {
    pub app: Arc<App>,
    router: axum::Router,
}

impl HttpServer {
    #[must_use]
    pub fn new(app: Arc<App>) -> Arc<Self> {
        Arc::new(Self { router: routes::router(Arc::clone(&app)), app })
    }

    /// Handles one request.
    pub async fn answer(&self, request: Request<Incoming>, arrival: &Arrival) -> Response {
        let origins = &self.app.security.allowed_origins;
        let origin = (!origins.is_empty())
            .then(|| cors::allowed_origin(origins, request.headers()).cloned());
        let mut answer = self.dispatch(request, arrival).await;
        if let Some(origin) = origin {
            cors::share(&mut answer, origin);
        }
        answer
    }

    async fn dispatch(&self, request: Request<Incoming>, arrival: &Arrival) -> Response {
        let (app, started) = (&*self.app, Instant::now());
        let (mut head, incoming) = request.into_parts();
        let mut body = RequestBody::new(&head, incoming);
        if let Some(answer) = cors::preflight(&app.security.allowed_origins, &head) {
            return self.finished(answer, &head.method, Operation::Other, started);
        }
        let caller = match cross_site::check(app, &head) {
            Ok(()) => Caller::of(app, arrival.entrance, &head).await,
            Err(refusal) => Err(refusal),
        };
        let token = caller.as_ref().ok().and_then(Caller::token_id);
        // An HTTP/1 connection has one request at a time, so without a token it needs only the node's quotas.
        if token.is_some() || head.version == Version::HTTP_2 {
            head.extensions.insert(app.quotas_of_client(&arrival.quotas, token));
        }
        let _held_until_answered = match memory_for_headers(app, &head) {
            Ok(share) => share,
            Err(refusal) => {
                let operation = operation_of(&head);
                let answer = refusal.into_response();
                return self.finished(answer, &head.method, operation, started);
            }
        };
        let Some(key) = KeyPath::split(head.uri.path()) else {
            let (method, operation) = (head.method.clone(), operation_of(&head));
            let page = ui::is_page(head.uri.path()).then(|| head.uri.path().to_owned());
            // Boxed to keep the future of key requests small.
            let answer = Box::pin(self.answer_other(head, body, caller, arrival.address)).await;
            let answer = answer.unwrap_or_else(ApiError::into_response);
            let answer = match page {
                Some(path) => ui::explained(answer, &path),
                None => answer,
            };
            return self.finished(answer, &method, operation, started);
        };
        let operation = match key.call {
            KeyCall::Locate => Operation::Ring,
            KeyCall::Kv => Operation::on_key(&head.method, head.uri.query()),
        };
        let check = |caller: Caller| {
            if head.headers.contains_key(KV_CLUSTER) {
                caller.require(Need::Token)?;
                history::require(app, &head.headers)?;
            }
            Ok(caller)
        };
        let caller = match caller.and_then(check) {
            Ok(caller) => caller,
            Err(refusal) => {
                return self.finished(refusal.into_response(), &head.method, operation, started);
            }
        };
        if key.call == KeyCall::Locate {
            let located = caller.require(Need::Token).and_then(|()| ring::locate(app, &head, key));
            return self.finished(located.into_response(), &head.method, operation, started);
        }
        let (answer, complete_at) = keys::answer(app, &head, &mut body, key, &caller).await;
        // The time that a client takes to send its value does not count as latency.
        let started = complete_at.unwrap_or(started);
        let took = started.elapsed();
        let answer = self.finished(answer, &head.method, operation, started);
        if took >= app.limits().slow_request {
            app.slow.tell(&head, &answer, took);
        }
        answer
    }

    /// Handles any request except a single-key request: authorizes it, audits it and passes it to the router.
    async fn answer_other(
        &self,
        mut head: Parts,
        body: RequestBody,
        caller: Result<Caller, ApiError>,
        address: Option<SocketAddr>,
    ) -> Result<Response, ApiError> {
        // An unknown path needs any token, because only the fact that it does not exist needs protection.
        let need = need_of(&head.method, head.uri.path()).unwrap_or(Need::Token);
        let caller = match caller {
            // Public endpoints need no token, so they ignore an invalid one.
            Err(refusal)
                if need == Need::Nothing && refusal.code == ProblemCode::Unauthenticated =>
            {
                Caller::default()
            }
            caller => caller?,
        };
        let is_audited = head.uri.path().starts_with("/v1/admin/");
        let audit = self.app.security.audit.as_ref().filter(|_| is_audited);
        let audit = audit.map(|log| (log, AuditedCall::new(&head, &caller, address)));
        if let Err(refusal) = caller.require(need) {
            // Unauthenticated requests are not audited.
            if refusal.code == ProblemCode::Forbidden
                && let Some((log, call)) = audit
            {
                log.write(&call.answered(refusal.status)).await?;
            }
            return Err(refusal);
        }
        // Do not reveal the cluster's ID to callers without a token.
        let names_cluster = need != Need::Nothing;
        if names_cluster {
            history::require(&self.app, &head.headers)?;
        }
        if let Some((log, call)) = &audit {
            log.write(call).await?;
        }
        head.extensions.insert(caller);
        let request = Request::from_parts(head, Body::new(body));
        let Ok(mut answer) = self.router.clone().call(request).await;
        if let Some(Ok(methods)) = answer.headers().get(ALLOW).map(HeaderValue::to_str) {
            // axum separates the methods without a space.
            let methods = HeaderValue::try_from(methods.replace(',', ", "));
            answer
                .headers_mut()
                .insert(ALLOW, methods.expect("adding spaces keeps the header valid"));
        }
        if let Some(history) = history::current(&self.app).filter(|_| names_cluster) {
            answer.headers_mut().insert(KV_CLUSTER, history.header());
        }
        if let Some((log, call)) = audit {
            let refusal = answer.extensions().get::<ApiError>();
            let status = refusal.map_or(answer.status().as_u16(), |refusal| refusal.status);
            // The request has already run, so ignore a failure. The missing line shows that the outcome was not recorded.
            let _ = log.write(&call.answered(status)).await;
        }
        Ok(answer)
    }

    /// Renders a rejection, adds the headers that all responses have, and records the request in the metrics.
    fn finished(
        &self,
        mut answer: Response,
        method: &Method,
        operation: Operation,
        started: Instant,
    ) -> Response {
        if let Some(refusal) = answer.extensions_mut().remove::<ApiError>() {
            self.app.write_problem(refusal, &mut answer);
        }
        if !answer.headers().contains_key(KV_RING_EPOCH) {
            let epoch = decimal(self.app.service().epoch().get());
            answer.headers_mut().insert(KV_RING_EPOCH, epoch);
        }
        if method == Method::HEAD {
            leave_out_body(&mut answer);
        }
        self.app.metrics().http.note(operation, answer.status(), started.elapsed());
        answer
    }
}

/// Limits the number of headers. Over HTTP/2, where one client can have hundreds of requests in flight, also charges the headers to the request buffer.
fn memory_for_headers(app: &App, head: &Parts) -> Result<Option<Share>, ApiError> {
    if head.headers.len() > HEADERS_MAX {
        let detail = format!("too many headers: the limit is {HEADERS_MAX}");
        return Err(refuse(ProblemCode::HeadersTooLarge, detail));
    }
    if head.version != Version::HTTP_2 {
        return Ok(None);
    }
    let bytes = head.headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
    let share = app.quotas_of(&head.extensions).bodies.try_reserve(bytes);
    share.map(Some).ok_or_else(|| of_body(BodyError::Overloaded))
}

/// Turns a response into a `HEAD` response: drops the body, and keeps its length.
fn leave_out_body(answer: &mut Response) {
    let has_no_length =
        matches!(answer.status(), StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED);
    if let Some(length) = answer.body().size_hint().exact()
        && !has_no_length
        && !answer.headers().contains_key(CONTENT_LENGTH)
    {
        answer.headers_mut().insert(CONTENT_LENGTH, decimal(length));
    }
    *answer.body_mut() = Body::empty();
}

/// Returns the metrics label for any request except a single-key request.
fn operation_of(head: &Parts) -> Operation {
    let path = head.uri.path();
    let is_under = |prefix: &str| {
        path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    match path {
        "/v1/kv" => Operation::Scan,
        "/v1/batch" => Operation::Batch,
        "/v1/watch" => Operation::Watch,
        _ if is_under("/v1/ring") => Operation::Ring,
        _ if is_under("/v1/admin") || is_under("/ui") => Operation::Admin,
        _ => Operation::Other,
    }
}
