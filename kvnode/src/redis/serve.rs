//! Listening for clients of Redis, and the orderly end.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use kvapi::stream::Stream;
use kvredis::info::Facts;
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
use super::slots::{Place, Slots};
use super::socket::LINGER;
use crate::frontend::accept::{enter, farewell, pause_after, raised};
use crate::frontend::quotas::Quota;
use crate::frontend::state::Frontend;
use crate::observability::log_once::LogOnce;
use crate::observability::metrics::resident_bytes;
use crate::service::TransactionService;
use crate::tls::Entrance;

/// One part in so many of all places is kept free, if need be by ending idle connections.
const RESERVE: usize = 16;
/// Clients keep idle connections open for as long as they like. After this time they are asked whether they still live.
const SILENCE_MAX: Duration = Duration::from_secs(300);
/// Time that clients have to read their replies when the node stops, unless `drain_timeout` is longer. The node has to
/// exit within ten seconds.
const REPLIES_TIMEOUT: Duration = Duration::from_secs(6);
/// Time to send the replies to the commands that have not finished within `drain_timeout`.
const LAST_REPLIES_TIMEOUT: Duration = Duration::from_millis(500);

/// The settings of the Redis frontend.
#[derive(Clone, Debug, Default)]
pub struct RedisOptions {
    /// What happens to bulk writes whose keys have different tags.
    pub cross_tag: CrossTag,
    /// How pipelined commands run.
    pub pipeline: Pipeline,
    /// Whether database 0 can be flushed.
    pub allows_flush: bool,
    /// The host and port for Redis Cluster clients; none for the address that a client has connected to.
    pub advertised: Option<(String, u16)>,
}

/// What the connections of Redis clients share.
#[derive(Debug)]
pub struct RedisServer {
    /// What they share with those of HTTP clients.
    pub frontend: Arc<Frontend>,
    pub(super) transactions: Arc<dyn TransactionService>,
    pub(super) options: RedisOptions,
    /// Where listings go on.
    pub(super) cursors: Cursors,
    places: Slots,
    connections: Arc<Quota>,
    commands: AtomicU64,
    errors: AtomicU64,
    started: Instant,
    /// When the node has stopped accepting connections.
    closed: OnceLock<Instant>,
    last_id: AtomicI64,
    answered: [Counter; 3],
    open: Gauge,
}

impl RedisServer {
    /// A server without connections.
    pub fn new(
        frontend: Arc<Frontend>,
        transactions: Arc<dyn TransactionService>,
        options: RedisOptions,
    ) -> Self {
        let answered =
            |result: &'static str| counter!("ringkv_redis_commands_total", "result" => result);
        Self {
            connections: Quota::new(frontend.limits().connections_max),
            frontend,
            cursors: Cursors::default(),
            places: Slots::default(),
            transactions,
            options,
            commands: AtomicU64::new(0),
            errors: AtomicU64::new(0),
            started: Instant::now(),
            closed: OnceLock::new(),
            last_id: AtomicI64::new(0),
            answered: ["ok", "error", "failed"].map(answered),
            open: gauge!("ringkv_redis_connections"),
        }
    }

    /// Counts a command that was answered.
    pub fn count(&self, reply: &Reply) {
        let [ok, error, failed] = &self.answered;
        self.commands.fetch_add(1, Ordering::Relaxed);
        if reply.is_error() {
            self.errors.fetch_add(1, Ordering::Relaxed);
        }
        match reply.is_error() {
            false => ok.increment(1),
            true if super::errors::is_failure(reply) => failed.increment(1),
            true => error.increment(1),
        }
    }

    /// Whether it is too late to start a command. Short pipelines can finish during the first third of `drain_timeout`.
    pub(super) fn is_out_of_time(&self) -> bool {
        self.closed.get().is_some_and(|at| at.elapsed() >= self.frontend.limits().drain_timeout / 3)
    }

    /// Whether the databases 1 to 15 are enabled.
    pub fn has_databases(&self) -> bool {
        self.frontend.service().view().is_some_and(|view| view.state.settings.redis_databases)
    }

    /// What a client that has connected to the address `local` can ask of the node.
    pub fn facts(&self, local: Option<SocketAddr>) -> Facts {
        let local =
            || local.map(|address| (address.ip().to_canonical().to_string(), address.port()));
        let (host, port) = self.options.advertised.clone().or_else(local).unwrap_or_default();
        Facts {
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
            connections: self.connections.used(),
            value_bytes_max: self.frontend.limits().value_bytes_max,
        }
    }
}

/// Serves connections until `stop` holds true, then lets commands under way end, within a bound.
///
/// Returns when no connection is left.
pub async fn serve(listener: TcpListener, server: RedisServer, stop: watch::Receiver<bool>) {
    let face = Arc::new(server);
    let most = face.frontend.limits().connections_max;
    let accepts = LogOnce::default();
    let mut tasks = JoinSet::new();
    let mut farewell = pin!(farewell(stop));
    let (close, closing) = watch::channel(false);
    loop {
        let accepted = tokio::select! {
            () = &mut farewell => break,
            accepted = listener.accept() => accepted,
            // Finished connections are let go of as they end.
            Some(_) = tasks.join_next() => continue,
        };
        match accepted {
            Ok((stream, _)) => {
                accepts.succeeded(&());
                if face.connections.used() + 1 + most / RESERVE >= most {
                    face.places.make_room();
                }
                let Some(share) = face.connections.take(1) else {
                    // Not in a task: a burst of those would hold any number of descriptors. A new socket takes the
                    // short reply immediately.
                    turn_away(Stream::Plain(stream), Entrance::Open).await;
                    continue;
                };
                let (place, face, closing) =
                    (face.places.add(), Arc::clone(&face), closing.clone());
                tasks.spawn(async move {
                    connection(stream, face, place, closing).await;
                    drop(share);
                });
            }
            Err(error) => pause_after(&error, &accepts).await,
        }
    }
    drop(listener);
    face.closed.get_or_init(Instant::now);
    close.send_replace(true);
    let all_ended = async { while tasks.join_next().await.is_some() {} };
    let drain_timeout = face.frontend.limits().drain_timeout;
    if timeout(REPLIES_TIMEOUT.max(drain_timeout + LAST_REPLIES_TIMEOUT), all_ended).await.is_err()
    {
        tracing::info!("closed {} Redis connections that did not finish in time", tasks.len());
        tasks.shutdown().await;
    }
}

async fn connection(
    stream: TcpStream,
    face: Arc<RedisServer>,
    place: Arc<Place>,
    closing: watch::Receiver<bool>,
) {
    // These fail only for a connection that is gone already.
    let _ = stream.set_nodelay(true);
    let _ = SockRef::from(&stream).set_tcp_keepalive(&TcpKeepalive::new().with_time(SILENCE_MAX));
    let (address, local) = (stream.peer_addr().ok(), stream.local_addr().ok());
    let entered = tokio::select! {
        biased;
        entered = enter(stream, &face.frontend) => entered,
        () = raised(closing.clone()) => None,
    };
    let Some((stream, entrance)) = entered else { return };
    if entrance == Entrance::Unencrypted {
        return turn_away(stream, entrance).await;
    }
    let id = face.last_id.fetch_add(1, Ordering::Relaxed) + 1;
    let open = face.open.clone();
    open.increment(1);
    Connection::new(face, place, stream, Session::new(id, address, local, entrance))
        .run(closing)
        .await;
    open.decrement(1);
}

/// Rejects a connection that is over the limit, or that must use TLS.
async fn turn_away(mut stream: Stream, entrance: Entrance) {
    let text: &[u8] = match entrance {
        Entrance::Unencrypted => b"-ERR this node takes encrypted connections only: use TLS\r\n",
        _ => b"-ERR max number of clients reached\r\n",
    };
    // The connection ends either way.
    let _ = timeout(LINGER, stream.write_all(text)).await;
}
