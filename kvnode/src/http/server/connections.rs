//! The HTTP listener: connections, their limits and graceful shutdown.
//!
//! HTTP/1.1 and HTTP/2 with prior knowledge share a port. This module limits what hyper does not:
//! the number of connections, idle time, slow request headers, and clients that do not read their
//! responses.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use axum::response::Response;
use futures_util::future::OptionFuture;
use http::header::{CONNECTION, CONTENT_LENGTH, HeaderValue};
use http::{Method, Request, StatusCode, Version};
use hyper::body::{Body as _, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use kvapi::ProblemCode;
use kvapi::multiplex::MULTIPLEX_PATH;
use kvapi::watch::WATCH_PATH;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use super::app::App;
use super::dispatch::{ConnectionInfo, HttpServer};
use super::slow_readers;
use super::watchdog::{Activity, MonitoredStream, Verdict, Watchdog};
use crate::frontend::accept::{handshake, pause_after, shutdown_grace, signaled};
use crate::frontend::limits::{
    CONCURRENT_REJECTIONS_MAX, HEAD_BYTES_MAX, LARGE_RESPONSE_BYTES, SHUTDOWN_GRACE,
    STREAMS_PER_CONNECTION_MAX,
};
use crate::frontend::quotas::ConnectionQuotas;
use crate::frontend::rejection::reject;
use crate::frontend::slots::Slots;
use crate::http::kv::multiplex::UpgradedStream;
use crate::observability::log_once::LogOnce;
use crate::observability::metrics::{Closed, Operation};
use crate::runtime::memory::Pool;

/// Interval of keepalive pings on a silent HTTP/2 connection, and the timeout for their
/// acknowledgments.
const HTTP2_PING: Duration = Duration::from_secs(20);
/// Maximum time spent on sending an error to a connection over the limit.
const REJECTION_TIME_MAX: Duration = Duration::from_secs(1);

/// Serves connections until `stop` is true, then gives in-flight requests up to `drain_timeout` to
/// finish.
///
/// Returns when all connections are closed.
pub async fn serve(listener: TcpListener, server: Arc<HttpServer>, stop: watch::Receiver<bool>) {
    let builder = Arc::new(builder());
    let app = Arc::clone(&server.app);
    let slots = Slots::new(app.limits().connections_max);
    let rejections = Pool::new(CONCURRENT_REJECTIONS_MAX);
    let accept_errors = LogOnce::default();
    let mut tasks = JoinSet::new();
    let mut shutdown_grace = pin!(shutdown_grace(stop.clone()));
    let (close, closing) = watch::channel(false);
    let admit = |stream: TcpStream, tasks: &mut JoinSet<()>| {
        let builder = Arc::clone(&builder);
        let server = Arc::clone(&server);
        if let Some((slot, permit)) = slots.admit() {
            let (stop, closing) = (stop.clone(), closing.clone());
            tasks.spawn(async move {
                let _guard = ConnectionGuard::new(&server.app);
                if server.overload.admit(&stream).await {
                    let signals =
                        Signals { stop, closing, activity: Arc::new(Activity::new(slot)) };
                    // Boxed, so that a connection that is never served stays cheap.
                    Box::pin(connection(stream, &server, &builder, signals)).await;
                }
                drop(permit);
            });
        } else {
            app.metrics().http.note_closed(Closed::Rejected);
            if let Some(slot) = rejections.take(1) {
                tasks.spawn(async move {
                    // Best effort: the timeout covers both the handshake and the response.
                    let _ =
                        timeout(REJECTION_TIME_MAX, reject_connection(stream, &server, &builder))
                            .await;
                    drop(slot);
                });
            }
        }
    };
    loop {
        let accepted = tokio::select! {
            () = &mut shutdown_grace => break,
            accepted = listener.accept() => accepted,
            // Reap the tasks of finished connections.
            Some(_) = tasks.join_next() => continue,
        };
        match accepted {
            Ok((stream, _)) => {
                accept_errors.succeeded(&());
                admit(stream, &mut tasks);
            }
            Err(error) => pause_after(&error, &accept_errors).await,
        }
    }
    // Close the listener first, so that disconnected clients cannot reconnect to a node that is
    // stopping.
    drain_backlog(listener).into_iter().for_each(|stream| admit(stream, &mut tasks));
    close.send_replace(true);
    let all_ended = async { while tasks.join_next().await.is_some() {} };
    if timeout(app.limits().drain_timeout, all_ended).await.is_err() {
        tracing::info!(
            "closed {} connections that did not finish within drain_timeout",
            tasks.len()
        );
        tasks.shutdown().await;
    }
}

/// A guard that counts a connection in the metrics while it is open.
struct ConnectionGuard<'a>(&'a App);

impl<'a> ConnectionGuard<'a> {
    fn new(app: &'a App) -> Self {
        app.metrics().http.note_opened();
        Self(app)
    }
}

impl Drop for ConnectionGuard<'_> {
    fn drop(&mut self) {
        self.0.metrics().http.note_ended();
    }
}

/// The shutdown signals that a connection receives, and the activity that it reports.
struct Signals {
    stop: watch::Receiver<bool>,
    closing: watch::Receiver<bool>,
    activity: Arc<Activity>,
}

/// Closes the listener, and returns the connections in its backlog. Those clients may already have
/// sent requests, and a reset would leave the outcome unknown to them.
fn drain_backlog(listener: TcpListener) -> Vec<TcpStream> {
    let Ok(listener) = listener.into_std() else { return Vec::new() };
    let accept = || {
        let (stream, _) = listener.accept().ok()?;
        stream.set_nonblocking(true).ok()?;
        TcpStream::from_std(stream).ok()
    };
    std::iter::from_fn(accept).collect()
}

fn builder() -> Builder<TokioExecutor> {
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .http1()
        // A client may close its write side after sending a request, and still wait for the
        // response.
        .half_close(true)
        // Buffering the responses to pipelined requests would lose the last response before
        // malformed input.
        .pipeline_flush(false)
        .max_buf_size(HEAD_BYTES_MAX)
        // The watchdog enforces the header timeout, which is cheaper than a timer per request.
        .header_read_timeout(None);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(STREAMS_PER_CONNECTION_MAX)
        .max_header_list_size(u32::try_from(HEAD_BYTES_MAX).expect("a small constant"))
        .keep_alive_interval(HTTP2_PING)
        .keep_alive_timeout(HTTP2_PING);
    builder
}

/// Serves one connection until it closes.
async fn connection(
    stream: TcpStream,
    server: &Arc<HttpServer>,
    builder: &Builder<TokioExecutor>,
    Signals { stop, closing, activity }: Signals,
) {
    // Fails only if the connection is already closed.
    let _ = stream.set_nodelay(true);
    let address = stream.peer_addr().ok();
    let secured = tokio::select! {
        biased;
        secured = handshake(stream, &server.app) => secured,
        () = activity.slot.close.notified() => None,
    };
    let Some((stream, entrance)) = secured else { return };
    let connection_info =
        Arc::new(ConnectionInfo { entrance, address, quotas: ConnectionQuotas::default() });
    let app = &*server.app;
    let mut watchdog = Watchdog::new(Arc::clone(&activity), app.limits(), Instant::now());
    let mut ticks = interval(watchdog.interval());
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let io = TokioIo::new(MonitoredStream::new(
        stream,
        Arc::clone(&activity),
        app.read_buffers().clone(),
    ));
    let upgrade = Arc::new(OnceLock::<Option<Box<UpgradedStream>>>::new());
    let service = service_fn(|mut request: Request<Incoming>| {
        let is_multiplexed = request.version() == Version::HTTP_2;
        let open_request = activity.begin(is_multiplexed);
        let (server, connection_info) = (Arc::clone(server), Arc::clone(&connection_info));
        let is_last = *stop.borrow() && !is_multiplexed;
        if matches!(request.uri().path(), WATCH_PATH | MULTIPLEX_PATH) {
            // These responses outlive their handlers, so the stream gets its own guard.
            let open_request = Arc::new(activity.begin(is_multiplexed));
            request.extensions_mut().insert(open_request);
        }
        let upgrade = Arc::clone(&upgrade);
        let is_truncated = !is_multiplexed && activity.first_line().was_truncated(&request);
        async move {
            let mut response = if is_truncated {
                closing_response(
                    &server,
                    ProblemCode::MalformedKey,
                    "encode `#` as `%23` in a path",
                )
            } else if lacks_length(&request) {
                let detail = "an HTTP/1.0 request with a body requires `Content-Length`";
                closing_response(&server, ProblemCode::MalformedRequest, detail)
            } else {
                server.handle(request, &connection_info).await
            };
            if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                let _ = upgrade.set(response.extensions_mut().remove().map(Box::new));
            } else if is_last {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            if response.body().size_hint().lower() >= LARGE_RESPONSE_BYTES as u64
                || connection_info.quotas.response_bytes() >= LARGE_RESPONSE_BYTES
            {
                open_request.record_large_response();
            }
            drop(open_request);
            Ok::<_, Infallible>(response)
        }
    });
    let mut closing = pin!(async {
        signaled(closing).await;
        if activity.is_silent() {
            // The connection's first request may have arrived but not been read yet.
            sleep(SHUTDOWN_GRACE).await;
        }
    });
    let mut connection = pin!(builder.serve_connection_with_upgrades(io, service));
    let mut stalled = pin!(slow_readers::stalled(app, &activity, &connection_info.quotas));
    let (mut is_closing, mut upgraded) = (false, None);
    loop {
        tokio::select! {
            biased;
            ended = connection.as_mut(), if upgraded.is_none() => {
                if let Err(error) = ended {
                    tracing::debug!(%error, "a connection ended early");
                }
                let Some(stream) = upgrade.get().cloned().flatten() else { return };
                // The stream handles shutdown and idleness itself.
                (is_closing, upgraded) = (true, Some(Box::pin(stream.serve())));
            }
            Some(()) = OptionFuture::from(upgraded.as_mut()) => return,
            _ = ticks.tick() => match watchdog.check(Instant::now()) {
                Verdict::Keep => {}
                Verdict::Close(Closed::Idle) if !is_closing => {
                    app.metrics().http.note_closed(Closed::Idle);
                    is_closing = true;
                    connection.as_mut().graceful_shutdown();
                }
                Verdict::Close(reason) => {
                    app.metrics().http.note_closed(reason);
                    tracing::debug!(?reason, "closed a connection");
                    return;
                }
            },
            () = &mut stalled => {
                app.metrics().http.note_closed(Closed::Stalled);
                tracing::debug!("closed a connection whose unread responses held up other requests");
                return;
            }
            () = activity.slot.close.notified(), if !is_closing => {
                if !activity.has_had_request() {
                    return;
                }
                app.metrics().http.note_closed(Closed::Idle);
                is_closing = true;
                watchdog.shorten_idle_timeout(SHUTDOWN_GRACE);
                connection.as_mut().graceful_shutdown();
            }
            () = &mut closing, if !is_closing => {
                is_closing = true;
                connection.as_mut().graceful_shutdown();
            }
        }
    }
}

/// Returns whether an HTTP/1.0 request needs a body but has no `Content-Length`. hyper assumes an
/// empty body, so the value would be lost. Proxies send bodiless requests in this form, so
/// operations that usually have no body are exempt.
fn lacks_length(request: &Request<Incoming>) -> bool {
    let needs_body = || {
        let operation = Operation::on_key(request.method(), request.uri().query());
        request.uri().path() != WATCH_PATH
            && !matches!(operation, Operation::Increment | Operation::Touch)
    };
    request.version() == Version::HTTP_10
        && matches!(*request.method(), Method::PUT | Method::POST)
        && !request.headers().contains_key(CONTENT_LENGTH)
        && needs_body()
}

/// Returns an error response that bypasses dispatch and closes the connection.
fn closing_response(server: &HttpServer, code: ProblemCode, detail: &str) -> Response {
    let mut response = Response::default();
    server.app.write_problem(reject(code, detail), &mut response);
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    response
}

/// Responds with `overloaded` to any request on a connection over the limit.
async fn reject_connection(
    stream: TcpStream,
    server: &Arc<HttpServer>,
    builder: &Builder<TokioExecutor>,
) {
    let service = service_fn(|_: Request<Incoming>| {
        let response =
            closing_response(server, ProblemCode::Overloaded, "too many connections are open");
        async move { Ok::<_, Infallible>(response) }
    });
    let Some((stream, _)) = handshake(stream, &server.app).await else { return };
    // Best effort: an error here concerns only this client.
    let _ = builder.serve_connection(TokioIo::new(stream), service).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn connections_in_the_backlog_are_served_at_shutdown() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut clients = Vec::new();
        for _ in 0..3 {
            clients.push(TcpStream::connect(address).await.unwrap());
        }
        assert_eq!(drain_backlog(listener).len(), clients.len());
        TcpStream::connect(address).await.unwrap_err();
    }
}
