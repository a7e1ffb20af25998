//! Helpers for the frontends' accept loops: the TLS handshake, backoff after errors, and shutdown.

use std::io;
use std::time::Duration;

use kvapi::stream::Stream;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::limits::FAREWELL;
use super::state::Frontend;
use crate::observability::log_once::LogOnce;
use crate::observability::metrics::Closed;
use crate::tls::Entrance;

/// Backoff after `accept` fails, most likely because the process is out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Performs the TLS handshake if the node has credentials. Returns `None` if the handshake fails or times out.
pub(crate) async fn enter(stream: TcpStream, frontend: &Frontend) -> Option<(Stream, Entrance)> {
    let Some(credentials) = frontend.credentials() else {
        return Some((Stream::Plain(stream), Entrance::Open));
    };
    match timeout(frontend.limits().head_timeout, credentials.accept_client(stream)).await {
        Ok(Ok(entered)) => Some(entered),
        Ok(Err(error)) => {
            tracing::debug!(%error, "a connection was not encrypted");
            None
        }
        Err(_elapsed) => {
            frontend.metrics().http.note_closed(Closed::SlowHead);
            None
        }
    }
}

/// Backs off after an `accept` error, unless the error affects only one connection.
pub(crate) async fn pause_after(error: &io::Error, accepts: &LogOnce<()>) {
    let concerns_one_connection = matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::ConnectionRefused
            | io::ErrorKind::Interrupted
    );
    if !concerns_one_connection {
        if accepts.failed((), &error.to_string()) {
            tracing::warn!("cannot accept client connections: {error}");
        }
        sleep(ACCEPT_PAUSE).await;
    }
}

/// Waits until `signal` is true. Also returns if the sender is dropped, because nothing needs the server then.
pub(crate) async fn raised(mut signal: watch::Receiver<bool>) {
    let _ = signal.wait_for(|signal| *signal).await;
}

/// Returns when the listener should close: `SHUTDOWN_GRACE` after `stop` becomes true.
pub(crate) async fn farewell(stop: watch::Receiver<bool>) {
    raised(stop).await;
    sleep(FAREWELL).await;
}
