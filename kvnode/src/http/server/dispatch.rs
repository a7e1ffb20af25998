//! Dispatches an HTTP request, from its headers to its response.
//!
//! Key requests are recognised by their raw path, before anything can rewrite it, and handled directly. All other
//! requests go through the [`routes`](super::routes). An unauthorised request is rejected before its body is read.
//! Every response leaves through [`HttpServer::answer`], which alone renders problems, adds the common headers and
//! counts responses.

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

/// How a request came to the node: on which connection.
#[derive(Debug)]
pub struct Arrival {
    /// Through which door.
    pub entrance: Entrance,
    /// From where.
    pub address: Option<SocketAddr>,
    /// What there is for its requests.
    pub quotas: ConnectionQuotas,
}

/// Answers requests.
#[derive(Debug)]
pub struct HttpServer {
    /// What its requests share.
    pub app: Arc<App>,
    router: axum::Router,
}

impl HttpServer {
    /// The calls of the API over this state.
    #[must_use]
    pub fn new(app: Arc<App>) -> Arc<Self> {
        Arc::new(Self { router: routes::router(Arc::clone(&app)), app })
    }

    /// Answers one request.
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
        // Where all may do everything and a connection has one request at a time, the limits for all hold.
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
            // Boxed: the calls on keys would carry its room around.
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
        // A client may send its value as slowly as it likes.
        let started = complete_at.unwrap_or(started);
        let took = started.elapsed();
        let answer = self.finished(answer, &head.method, operation, started);
        if took >= app.limits().slow_request {
            app.slow.tell(&head, &answer, took);
        }
        answer
    }

    /// Answers a call that is not on one key.
    async fn answer_other(
        &self,
        mut head: Parts,
        body: RequestBody,
        caller: Result<Caller, ApiError>,
        address: Option<SocketAddr>,
    ) -> Result<Response, ApiError> {
        // Where there is no such call, there is nothing to protect but that.
        let need = need_of(&head.method, head.uri.path()).unwrap_or(Need::Token);
        let caller = match caller {
            // Who only asks whether the node lives needs no token, and so none that is valid.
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
            // What strangers try is not worth a line.
            if refusal.code == ProblemCode::Forbidden
                && let Some((log, call)) = audit
            {
                log.write(&call.answered(refusal.status)).await?;
            }
            return Err(refusal);
        }
        // Callers without a token need not learn the cluster's ID.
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
            // axum leaves no space between them.
            let methods = HeaderValue::try_from(methods.replace(',', ", "));
            answer.headers_mut().insert(ALLOW, methods.expect("it was legal before"));
        }
        if let Some(history) = history::current(&self.app).filter(|_| names_cluster) {
            answer.headers_mut().insert(KV_CLUSTER, history.header());
        }
        if let Some((log, call)) = audit {
            let refusal = answer.extensions().get::<ApiError>();
            let status = refusal.map_or(answer.status().as_u16(), |refusal| refusal.status);
            // It is done: that this line is missing shows that nobody knows how it ended.
            let _ = log.write(&call.answered(status)).await;
        }
        Ok(answer)
    }

    /// Writes a problem out, adds what all answers carry, and counts.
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

/// Takes a share of the memory for requests where one client may have hundreds under way: over HTTP/2.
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

/// What `GET` would answer, without its body but with its length.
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

/// What a call asks for that is not on a key.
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
