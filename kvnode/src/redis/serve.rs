//! Listening for clients of Redis, and the orderly end.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use kvapi::stream::Stream;
use kvredis::Reply;
use kvredis::info::Facts;
use metrics::{Counter, Gauge, counter, gauge};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::connection::{Connection, turn_away};
use super::cursors::Cursors;
use super::session::Session;
use super::slots::{Place, Slots};
use crate::frontend::accept::{enter, farewell, pause_after};
use crate::frontend::quotas::Quota;
use crate::frontend::state::Frontend;
use crate::observability::log_once::LogOnce;
use crate::tls::Entrance;

/// One part in so many of all places is kept free, if need be by ending idle connections.
const RESERVE: usize = 16;
/// Clients keep idle connections open for as long as they like. After this time they are asked whether they still live.
const SILENCE_MAX: Duration = Duration::from_secs(300);

/// What the connections of Redis clients share.
#[derive(Debug)]
pub struct RedisServer {
    /// What they share with those of HTTP clients.
    pub frontend: Arc<Frontend>,
    /// Where listings go on.
    pub cursors: Cursors,
    places: Slots,
    connections: Arc<Quota>,
    port: u16,
    started: Instant,
    last_id: AtomicI64,
    answered: [Counter; 3],
    open: Gauge,
}

impl RedisServer {
    fn new(frontend: Arc<Frontend>, port: u16) -> Self {
        let answered =
            |result: &'static str| counter!("ringkv_redis_commands_total", "result" => result);
        Self {
            connections: Quota::new(frontend.limits().connections_max),
            frontend,
            cursors: Cursors::default(),
            places: Slots::default(),
            port,
            started: Instant::now(),
            last_id: AtomicI64::new(0),
            answered: ["ok", "error", "failed"].map(answered),
            open: gauge!("ringkv_redis_connections"),
        }
    }

    /// Counts a command that was answered.
    pub fn count(&self, reply: &Reply) {
        let [ok, error, failed] = &self.answered;
        match reply.is_error() {
            false => ok.increment(1),
            true if super::errors::is_failure(reply) => failed.increment(1),
            true => error.increment(1),
        }
    }

    /// What clients can ask of the node.
    pub fn facts(&self) -> Facts {
        Facts {
            node: self.frontend.service().node_name().to_string(),
            version: env!("CARGO_PKG_VERSION"),
            port: self.port,
            uptime_seconds: self.started.elapsed().as_secs(),
            connections: self.connections.used(),
            value_bytes_max: self.frontend.limits().value_bytes_max,
        }
    }
}

/// Serves connections until `stop` holds true, then lets commands under way end, within a bound.
///
/// Returns when no connection is left.
pub async fn serve(listener: TcpListener, frontend: Arc<Frontend>, stop: watch::Receiver<bool>) {
    let port = listener.local_addr().map_or(0, |address| address.port());
    let face = Arc::new(RedisServer::new(frontend, port));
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
                let place = face.connections.take(1).map(|share| (share, face.places.add()));
                let (face, closing) = (Arc::clone(&face), closing.clone());
                tasks.spawn(async move {
                    match place {
                        Some((_share, place)) => connection(stream, face, place, closing).await,
                        None => turn_away(Stream::Plain(stream), Entrance::Open).await,
                    }
                });
            }
            Err(error) => pause_after(&error, &accepts).await,
        }
    }
    drop(listener);
    close.send_replace(true);
    let all_ended = async { while tasks.join_next().await.is_some() {} };
    if timeout(face.frontend.limits().drain_timeout, all_ended).await.is_err() {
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
    let address = stream.peer_addr().ok();
    let Some((stream, entrance)) = enter(stream, &face.frontend).await else { return };
    if entrance == Entrance::Unencrypted {
        return turn_away(stream, entrance).await;
    }
    let id = face.last_id.fetch_add(1, Ordering::Relaxed) + 1;
    let open = face.open.clone();
    open.increment(1);
    Connection::new(face, place, stream, Session::new(id, address, entrance)).run(closing).await;
    open.decrement(1);
}
