//! A pool of HTTP/1.1 connections to one node, each with at most one request in flight.
//!
//! The number of idle connections is bounded. A connection returns to the pool only after its
//! response has been read in full. Idle connections that the node has closed are discarded.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, header};
use http_body_util::Full;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;

use super::multiplexer::Multiplexer;
use super::security::Security;
use crate::stream::Stream;

/// The sending half of a connection.
pub(super) type Connection = SendRequest<Full<Bytes>>;

/// The idle connections of one node.
#[derive(Debug)]
pub(super) struct NodePool {
    authority: Arc<str>,
    host: HeaderValue,
    idle: Mutex<Vec<Connection>>,
    idle_max: usize,
    security: Option<Security>,
    multiplexer: Multiplexer,
}

impl NodePool {
    /// Creates an empty pool. Returns `None` if the address is not a valid `Host` header.
    pub(super) fn new(
        authority: &Arc<str>,
        idle_max: usize,
        security: Option<Security>,
    ) -> Option<Self> {
        let host = HeaderValue::from_str(authority).ok()?;
        let (authority, idle) = (Arc::clone(authority), Mutex::default());
        Some(Self {
            authority,
            host,
            idle,
            idle_max,
            security,
            multiplexer: Multiplexer::default(),
        })
    }

    /// `host:port` of the node.
    pub(super) fn authority(&self) -> &str {
        &self.authority
    }

    pub(super) fn multiplexer(&self) -> &Multiplexer {
        &self.multiplexer
    }

    /// Adds the `Host` and `Authorization` headers.
    pub(super) fn add_headers(&self, headers: &mut HeaderMap) {
        headers.insert(header::HOST, self.host.clone());
        let authorization = self.security.as_ref().and_then(Security::authorization);
        headers.extend(authorization.map(|value| (header::AUTHORIZATION, value.clone())));
    }

    /// Takes an idle connection that is still open.
    pub(super) fn take_idle(&self) -> Option<Connection> {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        while let Some(connection) = idle.pop() {
            if !connection.is_closed() {
                return Some(connection);
            }
        }
        None
    }

    /// Returns a connection to the pool. Its response must have been read in full.
    pub(super) fn release(&self, connection: Connection) {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        if !connection.is_closed() && idle.len() < self.idle_max {
            idle.push(connection);
        }
    }

    /// Opens a socket, with TLS if the cluster is secure. The error is a one-line message.
    pub(super) async fn connect(&self, timeout: Duration) -> Result<Stream, String> {
        let opening = async {
            let stream = crate::dial::connect(&self.authority).await?;
            stream.set_nodelay(true)?;
            match &self.security {
                Some(security) => security.connect(stream, &self.authority).await,
                None => Ok(Stream::Plain(stream)),
            }
        };
        match tokio::time::timeout(timeout, opening).await {
            Ok(Ok(stream)) => Ok(stream),
            Ok(Err(error)) => Err(format!("{}: {error}", self.authority)),
            Err(_) => Err(format!("{}: connection timed out", self.authority)),
        }
    }

    /// Opens a new connection. The error is a one-line message.
    pub(super) async fn dial(&self, timeout: Duration) -> Result<Connection, String> {
        let stream = self.connect(timeout).await?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream))
            .await
            .map_err(|error| format!("{}: {error}", self.authority))?;
        tokio::spawn(async move {
            // A request in flight receives the error itself, and the close of an idle connection
            // does not matter.
            let _ = connection.await;
        });
        Ok(sender)
    }
}
