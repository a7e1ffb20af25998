//! `GET /v1/multiplex`: opens a [stream] of single-key requests on an upgraded connection.

mod backlog;
mod input;
mod shedding;
mod stream;

use std::io;
use std::sync::Arc;

use axum::Extension;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::header::{CONNECTION, UPGRADE};
use http::{HeaderMap, HeaderName, Method, StatusCode};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use kvapi::ProblemCode;
use kvapi::multiplex::{MULTIPLEX_PATH, PROTOCOL};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::timeout;

use self::stream::Context;
pub use self::stream::StreamOrigin;
use crate::frontend::limits::{DRAIN_TIME_MAX, SHUTDOWN_GRACE};
use crate::frontend::rejection::{ApiError, malformed, reject};
use crate::http::server::app::App;
use crate::http::server::extract::{NoParams, Params};
use crate::runtime::stall;

/// With a capacity of one, responses that complete during a write are sent together.
const OUTPUT_CAPACITY: usize = 1;

/// The extension of a 101 response. The connection's task serves it, so that the connection's limits
/// still apply.
#[derive(Clone)]
pub struct UpgradedStream {
    context: Context,
    socket: OnUpgrade,
}

/// Open a stream of single-key requests.
///
/// Send `Connection: upgrade` and `Upgrade: ringkv-multiplex` over HTTP/1.1. After status 101, both sides send binary
/// frames. After any other status, use single requests.
#[utoipa::path(
    get,
    path = MULTIPLEX_PATH,
    responses((status = 101, description = "The connection now carries frames"))
)]
pub async fn open_stream(
    State(app): State<Arc<App>>,
    _: Params<NoParams>,
    request: Request,
) -> Result<Response, ApiError> {
    let (mut head, _) = request.into_parts();
    let is_requested = head.method == Method::GET
        && has_token(&head.headers, CONNECTION, "upgrade")
        && has_token(&head.headers, UPGRADE, PROTOCOL);
    let Some(socket) = head.extensions.remove().filter(|_| is_requested) else {
        let detail = format!(
            "a stream needs HTTP/1.1, `Connection: upgrade` and `Upgrade: {PROTOCOL}`; \
             a proxy must forward both headers"
        );
        return Err(malformed(detail));
    };
    if *app.stopping().borrow() {
        return Err(reject(ProblemCode::ShuttingDown, "the node is shutting down"));
    }

    let origin = head.extensions.remove().expect("dispatch adds it for this path");
    let context = Context { app, head, origin, arrival: stall::of_request() };
    let stream = UpgradedStream { context, socket };
    let headers = [(CONNECTION, "upgrade"), (UPGRADE, PROTOCOL)];
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers, Extension(stream)).into_response())
}

impl UpgradedStream {
    /// Serves the stream until it ends. Call it once hyper has released the connection.
    pub async fn serve(self) {
        let Ok(socket) = self.socket.await else { return };
        let (mut input, mut output) = tokio::io::split(TokioIo::new(socket));
        let (sender, receiver) = mpsc::channel::<Bytes>(OUTPUT_CAPACITY);
        let write = async {
            // Dropping the receiver after an error ends the stream.
            let mut receiver = receiver;
            while let Some(frames) = receiver.recv().await {
                output.write_all(&frames).await?;
                output.flush().await?;
            }
            io::Result::Ok(())
        };
        if let ((), Ok(())) = tokio::join!(self.context.serve(&mut input, sender), write) {
            let _ = timeout(DRAIN_TIME_MAX, linger(input)).await;
            let _ = timeout(SHUTDOWN_GRACE, output.shutdown()).await;
        }
    }
}

/// Discards input until the client closes or pauses. Closing a socket with unread requests resets
/// the connection, which can destroy the last responses.
async fn linger(mut input: impl AsyncRead + Unpin) {
    let mut buffer = vec![0; 16 << 10];
    while let Ok(Ok(1..)) = timeout(SHUTDOWN_GRACE, input.read(&mut buffer)).await {}
}

fn has_token(headers: &HeaderMap, name: HeaderName, token: &str) -> bool {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).any(|it| it.trim().eq_ignore_ascii_case(token))
}
