//! Checks whether an empty node's seeds belong to a cluster, which prevents a second bootstrap.
//!
//! A node that has lost its disk cannot register while its cluster has no majority. It looks like a
//! new node then, but bootstrapping it would create a second cluster at the first one's addresses.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use kvcore::decisions::bootstrap::SeedInCluster;

use crate::rpc::messages::{PeerRequest, PeerResponse};
use crate::transport::Peers;

/// Seeds that do not respond must not use up the timeout of a bootstrap.
const TIMEOUT: Duration = Duration::from_secs(1);

/// A node's seeds, without the node itself. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Seeds {
    addresses: Arc<[String]>,
    peers: Peers,
    last_found: Arc<Mutex<Option<SeedInCluster>>>,
}

impl Seeds {
    pub fn new(addresses: &[String], own: &str, peers: Peers) -> Self {
        let addresses = addresses.iter().filter(|seed| *seed != own).cloned().collect();
        Self { addresses, peers, last_found: Arc::default() }
    }

    pub fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// Queries all seeds, and returns the first that belongs to a cluster.
    pub async fn find_cluster(&self) -> Option<SeedInCluster> {
        let deadline = Instant::now() + TIMEOUT;
        let queries = self.addresses.iter().map(async |address| {
            match self.peers.call_address(address, PeerRequest::Identify, deadline).await {
                Ok((_, PeerResponse::Identity(identity))) => {
                    Some(SeedInCluster { address: address.clone(), cluster: identity.cluster? })
                }
                Ok(_) | Err(_) => None,
            }
        });
        let found = join_all(queries).await.into_iter().flatten().next();
        self.last_found.lock().unwrap_or_else(PoisonError::into_inner).clone_from(&found);
        found
    }

    /// Returns the result of the last [`Seeds::find_cluster`].
    pub fn last_found(&self) -> Option<SeedInCluster> {
        self.last_found.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
