//! Accepts client connections, and stops accepting them.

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

/// Pause after the system refused to give a connection, most likely for want of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Lets a new connection in: encrypted, where the node has credentials. None if that does not come about in time.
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

/// Waits after a connection could not be taken, unless that concerns it alone.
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

/// Waits until a signal holds true. A sender that is gone cannot say so any more; nobody needs the server then.
pub(crate) async fn raised(mut signal: watch::Receiver<bool>) {
    let _ = signal.wait_for(|signal| *signal).await;
}

/// Ends when no more connections are to be taken: a while after `stop` came to hold true.
pub(crate) async fn farewell(stop: watch::Receiver<bool>) {
    raised(stop).await;
    sleep(FAREWELL).await;
}
