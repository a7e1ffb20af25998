//! The HTTP listener: accepts connections up to their limit, and drains them at shutdown.

use std::pin::pin;
use std::sync::Arc;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::app::App;
use super::connection::{self, Signals};
use super::dispatch::HttpServer;
use super::over_limit;
use super::watchdog::Activity;
use crate::frontend::accept::{pause_after, shutdown_grace};
use crate::frontend::limits::CONCURRENT_REJECTIONS_MAX;
use crate::frontend::slots::Slots;
use crate::observability::log_once::LogOnce;
use crate::observability::metrics::Closed;
use crate::runtime::dated::DatedListener;
use crate::runtime::memory::Pool;
use crate::runtime::stall::Arrival;
use crate::runtime::{timer, wakes};

/// Serves connections until `stop` is true, then gives in-flight requests up to `drain_timeout` to
/// finish.
///
/// Returns when all connections are closed.
pub async fn serve(listener: TcpListener, server: Arc<HttpServer>, stop: watch::Receiver<bool>) {
    let mut listener = DatedListener::new(listener);
    let app = Arc::clone(&server.app);
    let slots = Slots::new(app.limits().connections_max);
    let rejections = Pool::new(CONCURRENT_REJECTIONS_MAX);
    let accept_errors = LogOnce::default();
    let mut tasks = JoinSet::new();
    let mut shutdown_grace = pin!(shutdown_grace(stop.clone()));
    let (close, closing) = watch::channel(false);

    let admit = |stream: TcpStream, arrival: Arrival, tasks: &mut JoinSet<()>| {
        let server = Arc::clone(&server);
        if let Some((slot, permit)) = slots.admit() {
            let stop = stop.clone();
            let closing = closing.clone();
            let accepted_at = Instant::now();
            tasks.spawn(async move {
                let _guard = ConnectionGuard::new(&server.app);
                if server.rejections.admit_connection(&stream, accepted_at).await {
                    let activity = Arc::new(Activity::new(slot));
                    let signals = Signals { stop, closing, activity };
                    // Boxed, so that a connection that is never served stays cheap.
                    let served = Box::pin(connection::serve(stream, arrival, &server, signals));
                    wakes::absorb(timer::share(served)).await;
                }
                drop(permit);
            });
        } else {
            app.metrics().http.note_closed(Closed::Rejected);
            if let Some(slot) = rejections.take(1) {
                tasks.spawn(async move {
                    over_limit::serve(stream, arrival, &server).await;
                    drop(slot);
                });
            }
        }
    };

    loop {
        // A connection that cannot be answered stays in the backlog, because it may be a probe's.
        let has_slot =
            slots.used() < app.limits().connections_max || rejections.used() < rejections.limit();
        let accepted = tokio::select! {
            () = &mut shutdown_grace => break,
            accepted = listener.accept(), if has_slot => accepted,
            // Reap the tasks of finished connections.
            Some(_) = tasks.join_next() => continue,
        };

        match accepted {
            Ok((stream, arrival)) => {
                accept_errors.succeeded(&());
                admit(stream, arrival, &mut tasks);
            }
            Err(error) => pause_after(&error, &accept_errors).await,
        }
    }

    // Close the listener first, so that disconnected clients cannot reconnect to a node that is
    // stopping.
    let (listener, arrival) = listener.into_parts();
    for stream in drain_backlog(listener) {
        admit(stream, arrival, &mut tasks);
    }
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
