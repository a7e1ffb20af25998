//! Checks whether an empty node's seeds belong to a cluster, which prevents a second bootstrap.
//!
//! A node that has lost its disk cannot register while its cluster has no majority. It looks like a
//! new node then, but bootstrapping it would create a second cluster at the first one's addresses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use kvcore::decisions::bootstrap::SeedInCluster;
use parking_lot::Mutex;

use crate::observability::log_once::LogOnce;
use crate::rpc::messages::{PeerRequest, PeerResponse};
use crate::service::SeedErrors;
use crate::transport::{AddressCallError, ConnectError, Peers};

/// Seeds that do not respond must not use up the timeout of a bootstrap.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Nodes that are started together need a moment until they all listen.
const STARTUP_GRACE: Duration = Duration::from_secs(2);

/// A node's seeds, without the node itself. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Seeds {
    addresses: Arc<[String]>,
    peers: Peers,
    last_found: Arc<Mutex<Option<SeedInCluster>>>,
    errors: Arc<Mutex<BTreeMap<String, SeedError>>>,
    logged: LogOnce<String>,
    started: Instant,
}

#[derive(Debug)]
struct SeedError {
    text: String,
    is_incompatible: bool,
    is_below_floor: bool,
}

impl Seeds {
    pub fn new(addresses: &[String], own: &str, peers: Peers) -> Self {
        let addresses = addresses.iter().filter(|seed| *seed != own).cloned().collect();
        Self {
            addresses,
            peers,
            last_found: Arc::default(),
            errors: Arc::default(),
            logged: LogOnce::default(),
            started: Instant::now(),
        }
    }

    pub fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// Queries all seeds, and returns the first that belongs to a cluster.
    pub async fn find_cluster(&self) -> Option<SeedInCluster> {
        self.query(self.started.elapsed() > STARTUP_GRACE).await
    }

    /// Updates [`Seeds::last_errors`] for an operator, who also wants to know of seeds that may still be starting.
    pub async fn refresh_errors(&self) {
        self.query(true).await;
    }

    async fn query(&self, reports_absence: bool) -> Option<SeedInCluster> {
        let deadline = Instant::now() + TIMEOUT;
        let queries = self.addresses.iter().map(async |address| {
            let response = self.peers.call_address(address, PeerRequest::Identify, deadline).await;
            self.note(address, response.as_ref().err(), reports_absence);
            match response {
                Ok((_, PeerResponse::Identity(identity))) => {
                    Some(SeedInCluster { address: address.clone(), cluster: identity.cluster? })
                }
                Err(AddressCallError::Connect(ConnectError::BelowFloor(node))) => {
                    Some(SeedInCluster { address: node.address, cluster: node.cluster? })
                }
                Ok(_) | Err(_) => None,
            }
        });
        let found = join_all(queries).await.into_iter().flatten().next();
        self.last_found.lock().clone_from(&found);
        found
    }

    fn note(&self, seed: &String, error: Option<&AddressCallError>, reports_absence: bool) {
        let mut errors = self.errors.lock();
        let Some(error) = error else {
            errors.remove(seed);
            if self.logged.succeeded(seed) {
                tracing::info!(%seed, "the seed responds now");
            }
            return;
        };
        let advice = match error {
            AddressCallError::Connect(ConnectError::Protocol { .. }) => {
                " (a seed needs the peer port, not the client port)"
            }
            AddressCallError::Connect(ConnectError::Untrusted { .. }) => {
                " (check the credentials, and that this is the peer port)"
            }
            AddressCallError::Connect(ConnectError::BelowFloor(_)) => {
                " (finish that cluster's upgrade with 0.6.0 before this node can join)"
            }
            _ => "",
        };
        if advice.is_empty() && !reports_absence {
            return;
        }
        let text = format!("{error}{advice}");
        if self.logged.failed(seed.clone(), &text) {
            tracing::warn!(%seed, "cannot use the seed: {text}");
        }

        let is_incompatible = !advice.is_empty();
        let is_below_floor =
            matches!(error, AddressCallError::Connect(ConnectError::BelowFloor(_)));
        errors.insert(seed.clone(), SeedError { text, is_incompatible, is_below_floor });
    }

    /// Returns the errors of the last [`Seeds::find_cluster`].
    pub fn last_errors(&self) -> SeedErrors {
        let errors = self.errors.lock();
        SeedErrors {
            errors: errors.values().map(|error| error.text.clone()).collect(),
            any_incompatible: errors.values().any(|error| error.is_incompatible),
            any_below_floor: errors.values().any(|error| error.is_below_floor),
            any_responds: self.addresses.iter().any(|it| !errors.contains_key(it)),
        }
    }

    /// Returns the result of the last [`Seeds::find_cluster`].
    pub fn last_found(&self) -> Option<SeedInCluster> {
        self.last_found.lock().clone()
    }
}
