//! The state that both frontends share.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvapi::{Problem, ProblemCode};
use kvcore::Level;
use kvcore::cluster::AccessTokenId;
use tokio::sync::{Mutex, watch};
use tokio::time::sleep;

use super::limits::ClientLimits;
use super::quotas::{ClientQuotas, ConnectionQuotas, Divisors, Quotas};
use super::rejection::{ApiError, request_rejection};
use crate::admission::Admission;
use crate::observability::clients::ClientActivity;
use crate::observability::metrics::Metrics;
use crate::rpc::error::RequestError;
use crate::runtime::memory::{Memory, Pool, Purpose, ReadAhead};
use crate::service::KeyService;
use crate::tls::Credentials;

/// Everything that a frontend needs to serve keys.
#[derive(Debug)]
pub struct Frontend {
    service: Arc<dyn KeyService>,
    limits: ClientLimits,
    metrics: Arc<Metrics>,
    quotas: ClientQuotas,
    memory: Memory,
    admission: Admission,
    activity: Arc<ClientActivity>,
    stopping: watch::Receiver<bool>,
    credentials: Option<Credentials>,
    /// The last refresh of the view that an unknown token has caused.
    last_refresh: Mutex<Option<ViewRefresh>>,
}

#[derive(Clone, Copy, Debug)]
struct ViewRefresh {
    began: Instant,
    is_verified: bool,
}

impl Frontend {
    /// Creates a frontend without authentication. Once `stopping` is true, long polls end and
    /// `/readyz` fails.
    pub fn new(
        service: Arc<dyn KeyService>,
        limits: ClientLimits,
        metrics: Arc<Metrics>,
        stopping: watch::Receiver<bool>,
    ) -> Self {
        let quotas = ClientQuotas::new(&limits);
        let memory = Memory::default();
        Self {
            service,
            limits,
            metrics,
            quotas,
            admission: Admission::new(&memory),
            activity: Arc::default(),
            memory,
            stopping,
            credentials: None,
            last_refresh: Mutex::default(),
        }
    }

    /// Sets the node's memory pools.
    #[must_use]
    pub fn with_memory(self, memory: Memory) -> Self {
        Self { memory, ..self }
    }

    #[must_use]
    pub fn with_admission(self, admission: Admission) -> Self {
        Self { admission, ..self }
    }

    #[must_use]
    pub fn with_activity(self, activity: Arc<ClientActivity>) -> Self {
        Self { activity, ..self }
    }

    pub fn activity(&self) -> &ClientActivity {
        &self.activity
    }

    pub fn admission(&self) -> &Admission {
        &self.admission
    }

    /// Returns the pool for the large read buffers of HTTP connections.
    pub fn read_buffers(&self) -> &Pool {
        self.memory.pool(Purpose::Connections)
    }

    /// Enables TLS and tokens if `credentials` is set.
    #[must_use]
    pub fn with_credentials(self, credentials: Option<Credentials>) -> Self {
        Self { credentials, ..self }
    }

    /// Refreshes the view, and returns whether it has all tokens that were created before this call.
    /// Callers share refreshes, so that clients with invalid tokens cannot overload the cluster.
    pub async fn refresh_view(&self) -> bool {
        const INTERVAL_MIN: Duration = Duration::from_millis(50);
        let called_at = Instant::now();
        let mut last_refresh = self.last_refresh.lock().await;

        if let Some(last) = *last_refresh {
            if last.began > called_at {
                return last.is_verified;
            }
            sleep(INTERVAL_MIN.saturating_sub(last.began.elapsed())).await;
        }

        let began = Instant::now();
        // A node without a cluster knows only its initial token.
        let is_verified = self.service.view().is_none() || self.service.verify_view().await;
        *last_refresh = Some(ViewRefresh { began, is_verified });
        is_verified
    }

    pub fn credentials(&self) -> Option<&Credentials> {
        self.credentials.as_ref()
    }

    pub fn service(&self) -> &dyn KeyService {
        &*self.service
    }

    pub fn limits(&self) -> &ClientLimits {
        &self.limits
    }

    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.metrics
    }

    /// Returns the quotas that all clients share.
    pub fn quotas(&self) -> &Quotas {
        self.quotas.node_wide()
    }

    /// Returns the quotas for a request with this token on this connection.
    pub fn quotas_of_client(
        &self,
        connection: &ConnectionQuotas,
        divisors: Divisors,
        token: Option<AccessTokenId>,
    ) -> Arc<Quotas> {
        self.quotas.of_request(connection, divisors, token)
    }

    /// Returns an empty reservation for the pipelined requests of a client with this token.
    pub fn read_ahead(&self, token: Option<AccessTokenId>) -> ReadAhead {
        self.quotas.of_token(token).bodies.read_ahead()
    }

    /// Returns a signal that becomes true when the node starts to shut down.
    pub fn stopping(&self) -> watch::Receiver<bool> {
        self.stopping.clone()
    }

    /// Maps an error of a data request, with the names and addresses of the current view.
    pub fn rejection(&self, error: RequestError) -> ApiError {
        request_rejection(error, self.service.view().as_deref())
    }

    /// Checks that the cluster has reached a feature level.
    ///
    /// # Errors
    /// `not-implemented` if it has not.
    pub fn require_level(&self, needed: Level, feature: &str) -> Result<(), ApiError> {
        let level = self.service().view().map_or(Level::NEWEST, |view| view.state.level);
        if level >= needed {
            return Ok(());
        }
        let detail =
            format!("{feature} needs feature level {needed}, but the cluster is at level {level}");
        let problem = Problem::new(ProblemCode::NotImplemented, detail);
        Err(problem.with_hint("kvctl upgrade finish").into())
    }
}
