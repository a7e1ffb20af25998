//! Helpers for the frontends' accept loops: the TLS handshake, backoff after errors, and shutdown.

use std::io;
use std::time::Duration;

use kvapi::stream::Stream;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::limits::SHUTDOWN_GRACE;
use super::state::Frontend;
use crate::observability::log_once::LogOnce;
use crate::observability::metrics::Closed;
use crate::tls::ConnectionSecurity;

/// Backoff after `accept` fails, most likely because the process is out of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Performs the TLS handshake if the node has credentials. Returns `None` if the handshake fails or
/// times out.
pub(crate) async fn handshake(
    stream: TcpStream,
    frontend: &Frontend,
) -> Option<(Stream, ConnectionSecurity)> {
    let Some(credentials) = frontend.credentials() else {
        return Some((Stream::Plain(stream), ConnectionSecurity::Open));
    };
    match timeout(frontend.limits().head_timeout, credentials.accept_client(stream)).await {
        Ok(Ok(accepted)) => Some(accepted),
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
pub(crate) async fn pause_after(error: &io::Error, accept_errors: &LogOnce<()>) {
    let affects_one_connection = matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::ConnectionRefused
            | io::ErrorKind::Interrupted
    );
    if !affects_one_connection {
        if accept_errors.failed((), &error.to_string()) {
            tracing::warn!("cannot accept client connections: {error}");
        }
        sleep(ACCEPT_PAUSE).await;
    }
}

/// Waits until `signal` is true. Also returns if the sender is dropped, because nothing needs the
/// server then.
pub(crate) async fn signaled(mut signal: watch::Receiver<bool>) {
    let _ = signal.wait_for(|signal| *signal).await;
}

/// Returns when the listener should close: `SHUTDOWN_GRACE` after `stop` becomes true.
pub(crate) async fn shutdown_grace(stop: watch::Receiver<bool>) {
    signaled(stop).await;
    sleep(SHUTDOWN_GRACE).await;
}
