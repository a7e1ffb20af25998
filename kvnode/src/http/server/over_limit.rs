//! Serves a connection beyond `connections_max` briefly.
//!
//! Clients get `overloaded`. Probes and operators are served: an orchestrator would otherwise restart
//! the busiest nodes.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use axum::response::Response;
use futures_util::FutureExt;
use http::Request;
use http::header::{CONNECTION, HeaderValue, TRANSFER_ENCODING};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use kvcore::Overload;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout, timeout_at};

use super::connection::{builder, closing_response};
use super::dispatch::{ConnectionInfo, HttpServer};
use super::overload::is_for_operators;
use crate::frontend::accept::handshake;
use crate::frontend::quotas::ConnectionQuotas;
use crate::frontend::rejection::overloaded;
use crate::runtime::listen::canonical;
use crate::runtime::stall::{self, Arrival};

/// The time within which the request must arrive.
const REQUEST_WAIT: Duration = Duration::from_millis(500);
/// The time for sending the last rejection.
const CLOSE_WAIT: Duration = Duration::from_millis(250);

struct Connection {
    server: Arc<HttpServer>,
    info: ConnectionInfo,
    serves_operator: AtomicBool,
}

/// Returns when the connection is closed.
pub async fn serve(stream: TcpStream, arrival: Arrival, server: &Arc<HttpServer>) {
    let app = &server.app;
    let deadline = Instant::now() + REQUEST_WAIT;
    let address = stream.peer_addr().ok().map(canonical);
    let Ok(Some((stream, entrance))) = timeout_at(deadline, handshake(stream, app)).await else {
        return;
    };

    let stream_limits = server.stream_limits.of_connection(app.limits());
    let connection = Arc::new(Connection {
        server: Arc::clone(server),
        info: ConnectionInfo {
            entrance,
            address,
            quotas: ConnectionQuotas::default(),
            stream_limits,
        },
        serves_operator: AtomicBool::new(false),
    });

    let mut builder = builder(app, TokioExecutor::new());
    // This connection takes no turns, so it needs hyper's low limit.
    builder.http2().max_pending_accept_reset_streams(None);
    let service = service_fn(|request| {
        stall::scope(arrival, Arc::clone(&connection).respond(request)).never_error()
    });
    let mut http = pin!(builder.serve_connection(TokioIo::new(stream), service));

    // HTTP/2 has no `Connection: close`, so tell the client to stop.
    if timeout_at(deadline, &mut http).await.is_err() {
        http.as_mut().graceful_shutdown();

        let serves_operator = connection.serves_operator.load(Relaxed);
        let work_time = if serves_operator { app.limits().request_timeout } else { Duration::ZERO };
        // An error here concerns only this client.
        let _ = timeout(work_time + CLOSE_WAIT, http).await;
    }
}

impl Connection {
    async fn respond(self: Arc<Self>, request: Request<Incoming>) -> Response {
        let target = request.uri().path_and_query().map_or("", |target| target.as_str());
        // Only regular connections check the framing of such a body.
        let is_chunked = request.headers().contains_key(TRANSFER_ENCODING);
        if !is_for_operators(target) || is_chunked {
            return closing_response(&self.server.app, overloaded(Overload::Connections).into());
        }

        self.serves_operator.store(true, Relaxed);
        let mut response = Box::pin(self.server.handle(request, &self.info)).await;
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        response
    }
}
