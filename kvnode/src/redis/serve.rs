//! The Redis listener and its graceful shutdown.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use kvapi::stream::Stream;
use kvredis::info::ServerInfo;
use kvredis::multi::CrossTag;
use kvredis::{Database, Reply};
use metrics::{Counter, Gauge, counter, gauge};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::connection::Connection;
use super::cursors::Cursors;
use super::pipeline::Pipeline;
use super::session::Session;
use super::socket::LINGER;
use crate::frontend::accept::{handshake, pause_after, shutdown_grace, signaled};
use crate::frontend::slots::{Slot, Slots};
use crate::frontend::state::Frontend;
use crate::observability::log_once::LogOnce;
use crate::observability::metrics::resident_bytes;
use crate::runtime::dated::{DatedListener, DatedStream};
use crate::runtime::listen::canonical;
use crate::runtime::stall::Arrival;
use crate::runtime::timer;
use crate::service::TransactionService;
use crate::tls::ConnectionSecurity;

/// The idle time before TCP keepalive probes start. Clients may keep idle connections open
/// indefinitely.
const KEEPALIVE_TIME: Duration = Duration::from_secs(300);
/// How long clients have to read their replies at shutdown, unless `drain_timeout` is longer. The
/// node must exit within ten seconds.
const REPLIES_TIMEOUT: Duration = Duration::from_secs(6);
/// The time allowed for replying to commands that did not finish within `drain_timeout`.
const LAST_REPLIES_TIMEOUT: Duration = Duration::from_millis(500);

/// The settings of the Redis frontend.
#[derive(Clone, Debug, Default)]
pub struct RedisOptions {
    /// The policy for commands and transactions whose keys have different tags.
    pub cross_tag: CrossTag,
    pub pipeline: Pipeline,
    /// Whether database 0 can be flushed.
    pub allows_flush: bool,
    /// Whether `CLUSTER` fails, as on a standalone Redis.
    pub rejects_cluster: bool,
    /// The host and port advertised to Redis Cluster clients. `None` advertises the address that
    /// the client connected to.
    pub advertised: Option<(String, u16)>,
}

/// State shared by all Redis connections.
#[derive(Debug)]
pub struct RedisServer {
    /// State shared with the HTTP frontend.
    pub frontend: Arc<Frontend>,
    pub(super) transactions: Arc<dyn TransactionService>,
    pub(super) options: RedisOptions,
    pub(super) cursors: Cursors,
    /// Cloned by each connection that is in the middle of a pipeline with writes.
    pub(super) pipelining_writers: Arc<()>,
    slots: Slots,
    commands: AtomicU64,
    errors: AtomicU64,
    started: Instant,
    /// When the node stopped accepting connections.
    closed: OnceLock<Instant>,
    last_id: AtomicI64,
    reply_counters: [Counter; 3],
    open: Gauge,
}

impl RedisServer {
    pub fn new(
        frontend: Arc<Frontend>,
        transactions: Arc<dyn TransactionService>,
        options: RedisOptions,
    ) -> Self {
        let reply_counters =
            |result: &'static str| counter!("ringkv_redis_commands_total", "result" => result);
        Self {
            slots: Slots::new(frontend.limits().connections_max),
            frontend,
            cursors: Cursors::default(),
            pipelining_writers: Arc::default(),
            transactions,
            options,
            commands: AtomicU64::new(0),
            errors: AtomicU64::new(0),
            started: Instant::now(),
            closed: OnceLock::new(),
            last_id: AtomicI64::new(0),
            reply_counters: ["ok", "error", "failed"].map(reply_counters),
            open: gauge!("ringkv_redis_connections"),
        }
    }

    /// Counts a reply in the statistics and metrics.
    pub fn count(&self, reply: &Reply) {
        let [ok, error, failed] = &self.reply_counters;
        self.commands.fetch_add(1, Ordering::Relaxed);
        if reply.is_error() {
            self.errors.fetch_add(1, Ordering::Relaxed);
        }
        match reply.is_error() {
            false => ok.increment(1),
            true if reply.failure_kind().is_some() => failed.increment(1),
            true => error.increment(1),
        }
    }

    /// Whether shutdown has progressed too far to start a command. Short pipelines can finish
    /// during the first third of `drain_timeout`.
    pub(super) fn is_past_drain_cutoff(&self) -> bool {
        self.closed.get().is_some_and(|at| at.elapsed() >= self.frontend.limits().drain_timeout / 3)
    }

    /// Whether the databases 1 to 15 are enabled.
    pub fn has_databases(&self) -> bool {
        self.frontend.service().view().is_some_and(|view| view.state.settings.redis_databases)
    }

    /// Returns the data for `INFO`, `CLUSTER` and `CONFIG GET`. `local` is the address that the
    /// client connected to.
    pub fn server_info(&self, local: Option<SocketAddr>) -> ServerInfo {
        let local =
            || local.map(|address| (address.ip().to_canonical().to_string(), address.port()));
        let (host, port) = self.options.advertised.clone().or_else(local).unwrap_or_default();
        ServerInfo {
            node: self.frontend.service().node_name().to_string(),
            version: env!("CARGO_PKG_VERSION"),
            host,
            port,
            connections_max: self.frontend.limits().connections_max,
            connections_total: self.last_id.load(Ordering::Relaxed).unsigned_abs(),
            commands_total: self.commands.load(Ordering::Relaxed),
            errors_total: self.errors.load(Ordering::Relaxed),
            memory_bytes: resident_bytes().unwrap_or_default(),
            databases: Database::count(self.has_databases()),
            uptime_seconds: self.started.elapsed().as_secs(),
            connections: self.slots.used(),
            value_bytes_max: self.frontend.limits().value_bytes_max,
        }
    }
}

/// Accepts connections until `stop` is true, then gives commands in progress a bounded time to
/// finish.
///
/// Returns when all connections are closed.
pub async fn serve(listener: TcpListener, server: RedisServer, stop: watch::Receiver<bool>) {
    let mut listener = DatedListener::new(listener);
    let server = Arc::new(server);
    let accepts = LogOnce::default();
    let mut tasks = JoinSet::new();
    let mut shutdown = pin!(shutdown_grace(stop));
    let (close, closing) = watch::channel(false);

    loop {
        let accepted = tokio::select! {
            () = &mut shutdown => break,
            accepted = listener.accept() => accepted,
            // Reap the tasks of finished connections.
            Some(_) = tasks.join_next() => continue,
        };
        match accepted {
            Ok((stream, arrival)) => {
                accepts.succeeded(&());
                let Some((slot, permit)) = server.slots.admit() else {
                    // Reject inline, because a burst of spawned tasks could hold an unbounded
                    // number of file descriptors. The short reply does not block on a new socket.
                    reject_connection(Stream::Plain(stream), ConnectionSecurity::Open).await;
                    continue;
                };

                let server = Arc::clone(&server);
                let closing = closing.clone();
                tasks.spawn(async move {
                    connection(stream, arrival, server, slot, closing).await;
                    drop(permit);
                });
            }
            Err(error) => pause_after(&error, &accepts).await,
        }
    }

    drop(listener);
    server.closed.get_or_init(Instant::now);
    close.send_replace(true);

    let all_ended = async { while tasks.join_next().await.is_some() {} };
    let drain_timeout = server.frontend.limits().drain_timeout;
    if timeout(REPLIES_TIMEOUT.max(drain_timeout + LAST_REPLIES_TIMEOUT), all_ended).await.is_err()
    {
        tracing::info!("closed {} Redis connections that did not finish in time", tasks.len());
        tasks.shutdown().await;
    }
}

async fn connection(
    stream: TcpStream,
    arrival: Arrival,
    server: Arc<RedisServer>,
    slot: Arc<Slot>,
    closing: watch::Receiver<bool>,
) {
    // These calls fail only if the connection is already closed.
    let _ = stream.set_nodelay(true);
    let _ =
        SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_TIME));
    let address = stream.peer_addr().ok().map(canonical);
    let local = stream.local_addr().ok().map(canonical);
    let entered = tokio::select! {
        biased;
        entered = handshake(stream, &server.frontend) => entered,
        () = slot.close.notified() => None,
        () = signaled(closing.clone()) => None,
    };
    let Some((stream, entrance)) = entered else { return };
    if entrance == ConnectionSecurity::Unencrypted {
        return reject_connection(stream, entrance).await;
    }
    let id = server.last_id.fetch_add(1, Ordering::Relaxed) + 1;
    let open = server.open.clone();
    open.increment(1);
    let stream = DatedStream::of_client(stream, arrival);
    let connection =
        Connection::new(server, slot, stream, Session::new(id, address, local, entrance));
    timer::share(connection.run(closing)).await;
    open.decrement(1);
}

/// Rejects a connection that is over the limit, or that must use TLS.
async fn reject_connection(mut stream: Stream, entrance: ConnectionSecurity) {
    let text: &[u8] = match entrance {
        ConnectionSecurity::Unencrypted => {
            b"-ERR this node takes encrypted connections only: use TLS\r\n"
        }
        _ => b"-ERR max number of clients reached\r\n",
    };
    // The connection closes even if the write fails.
    let _ = timeout(LINGER, stream.write_all(text)).await;
}
