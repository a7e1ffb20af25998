//! The HTTP/1.1 connections to each node, each with at most one request in flight.
//!
//! A connection returns to its pool only after its response has been read in full. Idle connections
//! that the node has closed are discarded.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, header};
use http_body_util::Full;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use retry::jittered;
use tokio::time::{Instant, timeout};

use super::activity::{Activity, MonitoredStream, Refusal};
use super::addresses::AddressOrder;
use super::health::{NodeHealth, Probe};
use super::limits::{ClientLimits, NodeLimits};
use super::multiplexer::Multiplexer;
use super::security::Security;
use super::{ClientError, ClientOptions};
use crate::dial;
use crate::stream::Stream;

/// Connections and streams are replaced by this age, so that a load balancer can move the client to
/// a node that has returned.
pub(super) const AGE_MAX: Duration = Duration::from_secs(20);
/// The unsent bytes in a socket. A larger buffer would hide progress, and hold requests that could
/// still fail as not applied.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 128 << 10;

/// The sending half of a connection.
pub(super) type Sender = SendRequest<Full<Bytes>>;

#[derive(Debug)]
pub(super) struct Connection {
    pub sender: Sender,
    pub activity: Arc<Activity>,
    retires_at: Instant,
}

/// Why a request was not sent.
#[derive(Clone, Debug)]
pub(super) struct NotSent {
    /// A one-line message.
    pub reason: String,
    /// Whether the TLS handshake has failed in a way that needs an operator.
    pub is_misconfigured: bool,
    pub is_connect_timeout: bool,
}

/// The pools of one client.
#[derive(Debug)]
pub(super) struct Pools {
    by_address: Mutex<HashMap<Arc<str>, Arc<NodePool>>>,
    limits: Arc<ClientLimits>,
    options: ClientOptions,
}

/// The connections and the health of one node.
#[derive(Debug)]
pub(super) struct NodePool {
    /// `host:port` of the node.
    pub authority: Arc<str>,
    pub activity: Arc<Activity>,
    pub limits: NodeLimits,
    pub multiplexer: Multiplexer,
    pub probe: Mutex<Probe>,
    pub options: ClientOptions,
    host: HeaderValue,
    addresses: Mutex<AddressOrder>,
    /// The most recently used connection is last.
    idle: Mutex<VecDeque<Connection>>,
}

impl Pools {
    pub fn new(options: ClientOptions) -> Self {
        let limits = Arc::new(ClientLimits::new(options.connections_idle_max));
        Self { by_address: Mutex::default(), limits, options }
    }

    pub fn get(&self, authority: &str) -> Result<Arc<NodePool>, ClientError> {
        let mut pools = self.by_address.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(pool) = pools.get(authority) {
            return Ok(Arc::clone(pool));
        }
        let invalid =
            |_| ClientError::Argument { reason: format!("`{authority}` is not an address") };
        let pool = Arc::new(NodePool {
            authority: authority.into(),
            activity: Arc::default(),
            limits: NodeLimits::new(Arc::clone(&self.limits)),
            multiplexer: Multiplexer::default(),
            probe: Mutex::default(),
            options: self.options.clone(),
            host: HeaderValue::from_str(authority).map_err(invalid)?,
            addresses: Mutex::default(),
            idle: Mutex::default(),
        });
        pools.insert(Arc::clone(&pool.authority), Arc::clone(&pool));
        Ok(pool)
    }

    /// Closes an idle connection if a new connection would exceed the client's limit.
    pub fn make_room(&self) {
        let pools = self.by_address.lock().unwrap_or_else(PoisonError::into_inner);
        let idle = |pool: &Arc<NodePool>| pool.idle().len();
        if pools.values().map(idle).sum::<usize>() > self.limits.free_connections()
            && let Some(fullest) = pools.values().max_by_key(|pool| idle(pool))
        {
            fullest.idle().pop_front();
        }
    }
}

impl NodePool {
    /// Adds the `Host` and `Authorization` headers.
    pub fn add_headers(&self, headers: &mut HeaderMap) {
        headers.insert(header::HOST, self.host.clone());
        let authorization = self.options.security.as_ref().and_then(Security::authorization);
        headers.extend(authorization.map(|value| (header::AUTHORIZATION, value.clone())));
    }

    /// Takes an idle connection that is still open.
    pub fn take_idle(&self) -> Option<Connection> {
        let mut idle = self.idle();
        std::iter::from_fn(|| idle.pop_back()).find(|it| !it.sender.is_closed())
    }

    /// Returns a connection to the pool. Its response must have been read in full.
    pub fn release(&self, connection: Connection, now: Instant) {
        let mut idle = self.idle();
        // A burst leaves connections that no request takes again, and a proxy would wait for them.
        while idle.pop_front_if(|it| it.retires_at <= now).is_some() {}
        if now < connection.retires_at {
            idle.push_back(connection);
        }
        // Requests that have their turn may not have taken a connection yet.
        let others = self.limits.connections_in_use().saturating_sub(1);
        let excess =
            idle.len().saturating_sub(others).saturating_sub(self.options.connections_idle_max);
        idle.drain(..excess);
    }

    /// Closes the idle connections. If one connection has gone silent, the others may be half-open too.
    pub fn close_idle(&self) {
        self.idle().clear();
    }

    /// Opens a connection for requests or for an upgrade, within `stretch` times the connect timeout.
    pub async fn dial(&self, activity: Arc<Activity>, stretch: u32) -> Result<Connection, NotSent> {
        let sender =
            self.connect(Arc::clone(&activity), Arc::clone(&self.activity), stretch).await?;
        Ok(Connection { sender, activity, retires_at: Instant::now() + jittered(AGE_MAX) })
    }

    /// Opens a connection for an endless response, which must not count as progress of other calls.
    pub async fn dial_unmonitored(&self) -> Result<Sender, String> {
        self.connect(Arc::default(), Arc::default(), 1).await.map_err(|error| error.reason)
    }

    /// Prefixes a message with the node's address.
    pub fn describe(&self, reason: impl std::fmt::Display) -> String {
        format!("{}: {reason}", self.authority)
    }

    pub fn not_sent(&self, reason: impl std::fmt::Display) -> NotSent {
        NotSent {
            reason: self.describe(reason),
            is_misconfigured: false,
            is_connect_timeout: false,
        }
    }

    async fn connect(
        &self,
        own: Arc<Activity>,
        node: Arc<Activity>,
        stretch: u32,
    ) -> Result<Sender, NotSent> {
        let opened = timeout(
            self.options.connect_timeout.saturating_mul(stretch),
            Box::pin(self.open_socket()),
        )
        .await;
        self.activity.set_refusal(matches!(opened, Ok(Err(_))).then_some(Refusal::Direct));
        let timed_out =
            |_| NotSent { is_connect_timeout: true, ..self.not_sent("connection timed out") };
        let socket = opened.map_err(timed_out)?.map_err(|error| NotSent {
            is_misconfigured: error.kind() == io::ErrorKind::InvalidData,
            ..self.not_sent(error)
        })?;
        let socket = TokioIo::new(MonitoredStream::new(socket, own, node));
        let (sender, connection) =
            http1::handshake(socket).await.map_err(|it| self.not_sent(it))?;
        // A request in flight receives any error itself.
        tokio::spawn(connection.with_upgrades());
        Ok(sender)
    }

    async fn open_socket(&self) -> io::Result<Stream> {
        let order = || self.addresses.lock().unwrap_or_else(PoisonError::into_inner);
        let mut addresses = dial::addresses_of(&self.authority).await?;
        let now = Instant::now();
        if self.health(now) == NodeHealth::Silent {
            order().note_silence(self.silence_max(), now);
        }
        order().sort(&mut addresses);
        let socket = dial::race(addresses).await?;
        order().current = socket.peer_addr().ok();
        socket.set_nodelay(true)?;
        // Some sandboxes lack this option.
        #[cfg(target_os = "linux")]
        let _ = socket2::SockRef::from(&socket).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
        match &self.options.security {
            Some(security) => security.connect(socket, &self.authority).await,
            None => Ok(Stream::Plain(socket)),
        }
    }

    fn idle(&self) -> MutexGuard<'_, VecDeque<Connection>> {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
