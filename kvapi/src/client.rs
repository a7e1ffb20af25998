//! A typed client that routes by the ring on its own.
//!
//! It keeps the published ring, sends each key's calls straight to the leader it last learned, else
//! to the primary, and follows what the nodes answer. The rules for sending again:
//! - a call that no byte of was sent, or that was refused with `not_applied` and `safe`, goes again
//!   until its deadline, with a growing, jittered pause that honours `Retry-After`;
//! - a read goes again in any case;
//! - every request says how long its sender waits (`KV-Timeout-Ms`), so that a node that finds no leader
//!   says so in time; what a node said last outweighs that others were silent;
//! - a write with a name of its own goes again as well, since it takes effect once: those with a condition, counters,
//!   appends and batches, and others if asked for. It is [`ClientError::Unknown`] only once the deadline has passed;
//! - any other write whose connection broke, whose deadline passed or that was answered with an unknown
//!   outcome is [`ClientError::Unknown`] at once, and never sent again.
//!
//! Reading order: [`endpoint`], [`routes`], then the private modules pool, exchange and call.

pub mod endpoint;
pub mod routes;

mod call;
mod contents;
mod error;
mod exchange;
mod near;
mod operations;
mod pool;
mod scan;
mod security;
mod watch;
mod writes;

use std::collections::HashMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, RwLock};
use std::time::Duration;

use bytes::Bytes;
use placement::{Epoch, PartitionId};

use crate::claim::Claim;
use crate::headers::{Consistency, Precondition, ReadCondition};
use crate::history::History;
use crate::ttl::Ttl;

pub use contents::Contents;
pub use endpoint::{Endpoint, EndpointError, Scheme};
pub use error::ClientError;
pub use near::NearCacheOptions;
pub use operations::RING_PATH;
pub use routes::RouteTable;
pub use scan::{ListedKey, ScanOptions};
pub use security::{ClientCredentials, Security, SecurityError};
pub use watch::{WatchOptions, Watched};

use near::NearCache;
use pool::NodePool;

/// How requests find their node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Routing {
    /// By the ring, straight to the leader.
    #[default]
    Ring,
    /// As [`Routing::Ring`], but reads go to any replica of their key: a hot key is read from all of them. A replica that
    /// does not lead asks the leader before it answers, so single reads take a little longer.
    Spread,
    /// To any endpoint, which forwards.
    Any,
}

/// Settings of a [`Client`].
#[derive(Clone, Debug)]
pub struct ClientOptions {
    /// How requests find their node.
    pub routing: Routing,
    /// Time for a whole call, repetitions included.
    pub deadline: Duration,
    /// Time to open one connection.
    pub connect_timeout: Duration,
    /// Time for one answer to a read of a key, after which another node is asked; also for a write that takes effect
    /// once. Any other write waits for its whole deadline, as it must not be sent twice.
    pub read_attempt_timeout: Duration,
    /// Idle connections kept per node; more are opened in need and closed after use.
    pub connections_idle_max: usize,
    /// First pause before a repetition; doubles up to [`ClientOptions::backoff_max`].
    pub backoff_min: Duration,
    /// Longest pause before a repetition, unless a node asks for more.
    pub backoff_max: Duration,
    /// Keeps answers to stale reads here, and gives them again. None is older than this client's last write of the key;
    /// what others write is seen once the answer is too old.
    pub near_cache: Option<NearCacheOptions>,
    /// How a secure cluster is reached: all connections are encrypted then. Without it none is.
    pub security: Option<Security>,
}

impl Default for ClientOptions {
    fn default() -> Self {
        Self {
            routing: Routing::Ring,
            deadline: Duration::from_secs(5),
            connect_timeout: Duration::from_secs(1),
            read_attempt_timeout: Duration::from_millis(1500),
            connections_idle_max: 64,
            backoff_min: Duration::from_millis(5),
            backoff_max: Duration::from_millis(250),
            near_cache: None,
            security: None,
        }
    }
}

/// Options of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GetOptions {
    /// Which state may be returned.
    pub consistency: Consistency,
    /// Whether the value is needed at all.
    pub condition: ReadCondition,
}

/// Options of a write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PutOptions {
    /// Condition, decided where the write is applied.
    pub precondition: Precondition,
    /// Content type to store with the value.
    pub content_type: Option<String>,
    /// How long to keep it; for ever if not said.
    pub ttl: Option<Ttl>,
    /// Send the write again if its outcome is unknown; it takes effect once. Always so with a condition.
    pub once: bool,
}

/// Options of a counter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IncrementOptions {
    /// Condition, decided where the number is changed.
    pub precondition: Precondition,
    /// How long to keep the number if this creates it.
    pub ttl: Option<Ttl>,
}

/// What every answer about a key carries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AnswerMeta {
    /// Epoch of the ring at the node that answered.
    pub epoch: Epoch,
    /// Partition of the key.
    pub partition: Option<PartitionId>,
    /// Name of the node that executed the call.
    pub served_by: Option<String>,
    /// The level that a read had.
    pub consistency: Consistency,
    /// Upper bound of a stale answer's age.
    pub staleness: Option<Duration>,
}

/// A value that was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    /// The raw bytes.
    pub bytes: Bytes,
    /// Version, the key's `ETag`.
    pub version: u64,
    /// Content type stored with the value.
    pub content_type: String,
    /// When it expires, in unix milliseconds; never, if not said.
    pub expires_at_ms: Option<u64>,
    /// Who answered.
    pub meta: AnswerMeta,
}

/// The answer to a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GetAnswer {
    /// The key exists.
    Found(Value),
    /// The key is absent.
    Absent(AnswerMeta),
    /// The key exists and the condition made its value unnecessary.
    NotModified(AnswerMeta),
}

impl GetAnswer {
    /// The value, if the key exists and was sent.
    pub fn into_value(self) -> Option<Value> {
        match self {
            Self::Found(value) => Some(value),
            Self::Absent(_) | Self::NotModified(_) => None,
        }
    }
}

/// The answer to an acknowledged write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteAnswer {
    /// The key's new version; none for a deletion.
    pub version: Option<u64>,
    /// Whether an earlier attempt of the same call had taken effect.
    pub is_repeat: bool,
    /// Who answered.
    pub meta: AnswerMeta,
}

/// A handle to a cluster; clones share connections and routes.
#[derive(Clone, Debug)]
pub struct Client {
    shared: Arc<Shared>,
    claim: Option<Claim>,
    pinned: Option<History>,
}

#[derive(Debug)]
struct Shared {
    endpoints: Vec<Endpoint>,
    options: ClientOptions,
    pools: Mutex<HashMap<Arc<str>, Arc<NodePool>>>,
    routes: RwLock<Option<Arc<RouteTable>>>,
    refreshing: AtomicBool,
    /// Whether the cluster recognises writes that are sent again; false once it said that it does not.
    are_writes_remembered: AtomicBool,
    near: Option<NearCache>,
}

impl Client {
    /// Makes a client and asks for the ring. A cluster that was not founded yet is no error: the
    /// ring is fetched later. Fails when no endpoint answers before the deadline.
    pub async fn connect(
        endpoints: &[Endpoint],
        options: ClientOptions,
    ) -> Result<Self, ClientError> {
        let client = Self::new(endpoints, options);
        match client.refresh().await {
            Ok(_) => Ok(client),
            Err(error) if error.is_not_initialised() => Ok(client),
            Err(error) => Err(error),
        }
    }

    /// Makes a client without asking anybody anything; calls go to the endpoints until
    /// [`Client::refresh`] or an answer brings a ring.
    pub fn new(endpoints: &[Endpoint], options: ClientOptions) -> Self {
        assert!(!endpoints.is_empty(), "a client needs at least one endpoint");
        let shared = Shared {
            near: options.near_cache.map(NearCache::new),
            endpoints: endpoints.to_vec(),
            options,
            pools: Mutex::default(),
            routes: RwLock::default(),
            refreshing: AtomicBool::new(false),
            are_writes_remembered: AtomicBool::new(true),
        };
        Self { shared: Arc::new(shared), claim: None, pinned: None }
    }

    /// A handle whose writes are refused once this claim does not hold any more.
    #[must_use]
    pub fn with_claim(&self, claim: Claim) -> Self {
        Self { claim: Some(claim), ..self.clone() }
    }

    /// A handle whose requests only this cluster and history execute. Others return [`ProblemCode::Conflict`].
    ///
    /// [`ProblemCode::Conflict`]: crate::ProblemCode::Conflict
    #[must_use]
    pub fn pinned_to(&self, history: History) -> Self {
        Self { pinned: Some(history), ..self.clone() }
    }

    /// The cluster and history that this handle is pinned to.
    pub fn pinned(&self) -> Option<History> {
        self.pinned
    }

    fn add_pin(&self, headers: &mut http::HeaderMap) {
        headers.extend(self.pinned.map(|history| (crate::history::KV_CLUSTER, history.header())));
    }

    /// The endpoints it was made with.
    pub fn endpoints(&self) -> &[Endpoint] {
        &self.shared.endpoints
    }

    /// The routes of the newest ring it holds, if any.
    pub fn routes(&self) -> Option<Arc<RouteTable>> {
        self.shared.routes()
    }
}

#[cfg(test)]
mod tests;
