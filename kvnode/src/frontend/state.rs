//! The state that both frontends share.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvapi::{Problem, ProblemCode};
use kvcore::Level;
use kvcore::cluster::AccessTokenId;
use tokio::sync::{Mutex, watch};

use super::limits::ClientLimits;
use super::quotas::{ClientQuotas, ConnectionQuotas, Quotas, ReadAhead};
use super::rejection::ApiError;
use crate::observability::metrics::Metrics;
use crate::runtime::memory::{Memory, Pool, Purpose};
use crate::service::KeyService;
use crate::tls::Credentials;

/// What a frontend needs to serve keys.
#[derive(Debug)]
pub struct Frontend {
    service: Arc<dyn KeyService>,
    limits: ClientLimits,
    metrics: Arc<Metrics>,
    quotas: ClientQuotas,
    memory: Memory,
    stopping: watch::Receiver<bool>,
    credentials: Option<Credentials>,
    /// When the cluster was last asked for news because of a token that nobody knows here.
    asked_at: Mutex<Option<Instant>>,
}

impl Frontend {
    /// A frontend at which everybody may do everything. Once `stopping` is true, long polls end and `/readyz` fails.
    pub fn new(
        service: Arc<dyn KeyService>,
        limits: ClientLimits,
        metrics: Arc<Metrics>,
        stopping: watch::Receiver<bool>,
    ) -> Self {
        let (quotas, asked_at) = (ClientQuotas::new(&limits), Mutex::default());
        let memory = Memory::default();
        Self { service, limits, metrics, quotas, memory, stopping, credentials: None, asked_at }
    }

    /// The same frontend, with a node's memory pools.
    #[must_use]
    pub fn with_memory(self, memory: Memory) -> Self {
        Self { memory, ..self }
    }

    /// The pool for the large read buffers of HTTP connections.
    pub fn read_buffers(&self) -> &Pool {
        self.memory.pool(Purpose::Connections)
    }

    /// The same frontend, with TLS and tokens if there are credentials.
    #[must_use]
    pub fn with_credentials(self, credentials: Option<Credentials>) -> Self {
        Self { credentials, ..self }
    }

    /// Asks the cluster for news, unless that was done a moment ago: whoever sends wrong tokens costs it no more.
    pub async fn catch_up(&self) {
        const EVERY: Duration = Duration::from_millis(100);
        let mut asked_at = self.asked_at.lock().await;
        if asked_at.is_none_or(|at| at.elapsed() >= EVERY) {
            self.service.newest_view().await;
            *asked_at = Some(Instant::now());
        }
    }

    /// The node's credentials, if it has any.
    pub fn credentials(&self) -> Option<&Credentials> {
        self.credentials.as_ref()
    }

    /// The node behind.
    pub fn service(&self) -> &dyn KeyService {
        &*self.service
    }

    /// The limits in force.
    pub fn limits(&self) -> &ClientLimits {
        &self.limits
    }

    /// The counters.
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.metrics
    }

    /// What there is for all clients together.
    pub fn quotas(&self) -> &Quotas {
        self.quotas.whole()
    }

    /// What there is for a client with this token, if it has one, on this connection.
    pub fn quotas_of_client(
        &self,
        connection: &ConnectionQuotas,
        token: Option<AccessTokenId>,
    ) -> Arc<Quotas> {
        self.quotas.of_request(connection, token)
    }

    /// Memory for the pipelined requests of a client with this token, if it has one.
    pub fn read_ahead(&self, token: Option<AccessTokenId>) -> ReadAhead {
        self.quotas.of_token(token).bodies.read_ahead()
    }

    /// Whether the node is about to stop, and when it will be.
    pub fn stopping(&self) -> watch::Receiver<bool> {
        self.stopping.clone()
    }

    /// Checks that the cluster has reached a feature level.
    ///
    /// # Errors
    /// `not-implemented` if it has not.
    pub fn require_level(&self, needed: Level, what: &str) -> Result<(), ApiError> {
        let level = self.service().view().map_or(Level::NEWEST, |view| view.state.level);
        if level >= needed {
            return Ok(());
        }
        let detail =
            format!("{what} needs feature level {needed}, but the cluster is at level {level}");
        let problem = Problem::new(ProblemCode::NotImplemented, detail);
        Err(problem.with_hint("kvctl upgrade finish").into())
    }
}
