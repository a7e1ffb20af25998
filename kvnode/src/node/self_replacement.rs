//! Lets a node with a corrupt store start again as its own replacement. The decision is in
//! [`kvcore::decisions::rejoin`].
//!
//! The node has no usable identity, so it asks the cluster as a stranger, and only after it has stopped
//! voting. Of two nodes that fail together, the later one therefore finds the earlier one missing.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use kvcore::Revision;
use kvcore::cluster::{ClusterState, Registration};
use kvcore::decisions::rejoin::{self, ReplacementObstacle};
use kvcore::report::Reports;
use placement::NodeId;
use retry::Backoff;
use storage::{OpenError, SetAsideStore, SidecarFile};
use tokio::time::sleep;

use super::{Node, NodeConfig, StartError};
use crate::identity::admission::Admitted;
use crate::identity::local::LocalNode;
use crate::observability::log_once::LogOnce;
use crate::rpc::messages::{PeerRequest, PeerResponse};
use crate::runtime::clock;
use crate::transport::Peers;
use crate::view::ViewHandle;

pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(10));

/// A disk that has needed this many new stores within the period gets no further one.
const REPLACEMENTS_MAX: usize = 3;
const REPLACEMENTS_PERIOD: Duration = Duration::from_secs(24 * 3600);

/// Why a node keeps its corrupt store for now.
#[derive(Debug, thiserror::Error)]
pub enum NotReplaced {
    #[error("no seed leads to the membership service's leader")]
    NoLeader,
    #[error("its seeds belong to another cluster")]
    OtherCluster,
    #[error(transparent)]
    Obstacle(#[from] ReplacementObstacle),
    #[error(transparent)]
    Storage(#[from] OpenError),
}

impl Node {
    /// Like [`Node::start`]. If the store is corrupt and the node rejoins automatically, waits until the
    /// cluster can do without the store, and starts with a new one.
    ///
    /// # Errors
    /// After an error, nothing is left running.
    pub async fn start_or_replace(config: NodeConfig) -> Result<Self, StartError> {
        let damage = match Self::start(config.clone()).await {
            Err(StartError::Storage(error)) if error.is_corrupt_store() && may_try(&config) => {
                error
            }
            started => return started,
        };
        let cause = std::error::Error::source(&damage).unwrap_or(&damage);
        tracing::error!("the store is corrupt: {}", storage::chain(cause));

        let obstacles = LogOnce::default();
        let mut backoff = BACKOFF;
        loop {
            match set_store_aside(&config).await {
                Ok(()) => return Self::start(config).await,
                Err(NotReplaced::Storage(error)) => return Err(error.into()),
                Err(NotReplaced::Obstacle(obstacle)) if obstacle.is_permanent() => {
                    tracing::error!("this node does not replace itself, because {obstacle}");
                    return Err(damage.into());
                }
                Err(obstacle) => {
                    if obstacles.failed((), &obstacle.to_string()) {
                        tracing::error!(
                            "this node keeps its corrupt store for now, because {obstacle}. If the \
                             other nodes are damaged too, run `kvnode backup` on all data directories"
                        );
                    }
                }
            }
            sleep(backoff.next_delay()).await;
        }
    }

    /// Waits until this running node should stop and replace itself, because a file with its Raft votes
    /// is damaged.
    pub async fn needs_new_store(&self, config: &NodeConfig) {
        let mut backoff = BACKOFF;
        loop {
            clock::next_second().await;
            let Some(file) = self.database.irreplaceable_file() else { continue };

            if may_try(config) && confirm(config).await.is_ok() {
                tracing::error!("restarting as a new node: the file {file} is damaged");
                return;
            }
            sleep(backoff.next_delay()).await;
        }
    }
}

/// Moves the files of a stopped node aside, if the cluster can do without them.
///
/// # Errors
/// Nothing was changed, unless the error is [`NotReplaced::Storage`].
pub async fn set_store_aside(config: &NodeConfig) -> Result<(), NotReplaced> {
    let former = confirm(config).await?;

    move_store(config, former)?;
    tracing::warn!("the corrupt store was set aside: starting as this node's replacement");
    Ok(())
}

/// Moves the files of the stopped node `former` aside.
///
/// # Errors
/// The next start completes a move that has begun.
pub fn move_store(config: &NodeConfig, former: NodeId) -> Result<(), OpenError> {
    let directory = &config.data_dir;
    let _lock = storage::lock_directory(directory)?;
    directory.exit_if_moved();
    directory.release_store();

    let path = directory.configured().to_owned();
    let what = "moving the files of data directory";
    SetAsideStore::create(directory, former).map_err(|source| OpenError::Io { what, path, source })
}

fn may_try(config: &NodeConfig) -> bool {
    let directory = &config.data_dir;
    if !config.rejoin || config.seeds.is_empty() || !SetAsideStore::is_supported(directory) {
        return false;
    }

    let replacements = SetAsideStore::count_recent(directory, REPLACEMENTS_PERIOD);
    if replacements >= REPLACEMENTS_MAX {
        tracing::error!(
            "this node has replaced its store {replacements} times today: replace the disk"
        );
    }
    replacements < REPLACEMENTS_MAX
}

/// Returns the ID under which the cluster knows this node, if the cluster can do without it.
async fn confirm(config: &NodeConfig) -> Result<NodeId, NotReplaced> {
    let peers = stranger(config);
    let state = confirmed_state(&peers, &config.seeds).await.ok_or(NotReplaced::NoLeader)?;
    if !has_met_a_member(&config.data_dir, &state) {
        return Err(NotReplaced::OtherCluster);
    }

    let mut reports = Reports::new();
    for (node, response) in call_all(&peers, addresses(&state), PeerRequest::Report).await {
        if let PeerResponse::Report(report) = response {
            reports.insert(node, *report);
        }
    }
    reports.retain(|node, _| state.nodes.contains_key(node));
    Ok(rejoin::check_self_replacement(&state, &config.name, &reports)?)
}

/// Returns a transport with an identity that no node knows.
pub(super) fn stranger(config: &NodeConfig) -> Peers {
    let listen_address = || config.peer_listen.to_string();
    let registration = Registration {
        id: NodeId::from_u128(rand::random()),
        name: config.name.clone(),
        zone: config.zone.clone(),
        weight: config.weight,
        client_address: config.client_advertised.clone(),
        peer_address: config.peer_advertised.clone().unwrap_or_else(listen_address),
    };
    let local = LocalNode::new(registration, None, ViewHandle::with_clock(None));
    Peers::new(local.with_credentials(config.credentials.clone()))
}

/// Returns the state of group 0's leader, which need not be a seed.
async fn confirmed_state(peers: &Peers, seeds: &[String]) -> Option<ClusterState> {
    let fetch = async |addresses| {
        let request = PeerRequest::FetchView { newer_than: Revision(0) };
        let responses = call_all(peers, addresses, request).await.into_iter();
        let views = responses.filter_map(|(_, response)| match response {
            PeerResponse::View { newer, confirmed } => Some((confirmed, *newer?)),
            _ => None,
        });
        views.max_by_key(|(confirmed, state)| (*confirmed, state.revision))
    };

    let (_, known) = fetch(seeds.to_vec()).await?;
    let voters = known.group0.iter().filter_map(|member| known.nodes.get(&member.node));
    let voters = voters.map(|record| record.registration.peer_address.clone());
    let (is_confirmed, state) = fetch(voters.collect()).await?;
    is_confirmed.then_some(state)
}

pub(super) fn addresses(state: &ClusterState) -> Vec<String> {
    state.nodes.values().map(|record| record.registration.peer_address.clone()).collect()
}

/// Returns the responses of the nodes that respond in time.
async fn call_all(
    peers: &Peers,
    addresses: Vec<String>,
    request: PeerRequest,
) -> Vec<(NodeId, PeerResponse)> {
    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    let calls = addresses.iter().map(|it| peers.call_address(it, request.clone(), deadline));
    join_all(calls).await.into_iter().flatten().collect()
}

/// Returns whether the directory's record of its peers shows that it belongs to this cluster.
fn has_met_a_member(directory: &Path, state: &ClusterState) -> bool {
    let copies = SidecarFile::Peers.read_copies::<BTreeMap<NodeId, Admitted>>(directory);
    let mut met = copies.into_iter().flatten().flat_map(BTreeMap::into_keys);
    met.any(|node| state.nodes.contains_key(&node) || state.departed.contains_key(&node))
}
