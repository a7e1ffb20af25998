//! Starts a node whose data directory is below the floor. The decision is in
//! [`kvcore::decisions::floor`].

use std::collections::BTreeSet;
use std::time::Instant;

use futures_util::future::join_all;
use kvcore::decisions::floor::{self, RunningNode};
use storage::StoppedStore;

use super::self_replacement::{RESPONSE_TIMEOUT, addresses, stranger};
use super::start::{NodeConfig, StartError, log_if_slow};
use crate::rpc::messages::PeerRequest;
use crate::transport::{AddressCallError, ConnectError};

/// Fails if opening the store would cut the node off from a running member. Changes nothing.
pub(super) async fn check_members(config: &NodeConfig) -> Result<(), StartError> {
    if !storage::is_below_floor(&config.data_dir) {
        return Ok(());
    }

    let directory = config.data_dir.clone();
    let read = move || StoppedStore::open(&directory).map(|store| store.cluster);
    let reading = tokio::task::spawn_blocking(read);
    let state = match log_if_slow("reading the members from an old store", reading).await? {
        Ok(cluster) => match cluster.and_then(|cluster| cluster.state) {
            Some(state) => Some(state),
            // A new node has nothing to lose, and a store with another hash does not open.
            None => return Ok(()),
        },
        Err(error) => {
            let error = storage::chain(&error);
            tracing::warn!("only the seeds are asked for their feature levels: {error}");
            None
        }
    };

    let members = state.iter().flat_map(|state| addresses(state));
    let peers = members.chain(config.seeds.iter().cloned()).collect();
    let running = nodes_below_floor(config, peers).await;
    Ok(floor::check_start(state.map(|state| state.cluster), &running)?)
}

/// Dials as a stranger, so that no peer records a start of this node.
async fn nodes_below_floor(config: &NodeConfig, addresses: BTreeSet<String>) -> Vec<RunningNode> {
    let peers = stranger(config);
    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    let calls = addresses.iter().map(|it| peers.call_address(it, PeerRequest::Identify, deadline));

    let mut nodes = Vec::new();
    for response in join_all(calls).await {
        if let Err(AddressCallError::Connect(ConnectError::BelowFloor(node))) = response {
            nodes.push(node);
        }
    }
    nodes
}
