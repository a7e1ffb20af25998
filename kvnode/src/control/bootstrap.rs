//! Runs a cluster bootstrap. The decisions are in [`kvcore::decisions::bootstrap`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use kvcore::cluster::{BOOTSTRAP_REVISION, ClusterState};
use kvcore::decisions::bootstrap::{
    self, BootstrapOptions, BootstrapStart, BootstrapSummary, Candidate, InitError, Membership,
};
use kvcore::{ClusterId, Event, Level, Rejection, Revision};
use placement::Epoch;
use storage::{AcceptError, Database, store_failed};
use tokio::time::{sleep, timeout};

use super::seeds::Seeds;
use crate::core_handle::CoreHandle;
use crate::identity::local::LocalNode;
use crate::rpc::messages::{Identity, PeerRequest, PeerResponse};
use crate::runtime::clock;
use crate::transport::{AddressCallError, ConnectError, Peers};

/// Timeout for an initial node to report its identity.
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for an initial node to persist the cluster state and create its replicas.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(10);
/// Added to that timeout for each initial node, because the nodes may share a machine.
const ACCEPT_TIMEOUT_EACH: Duration = Duration::from_millis(250);
/// Pause before an initial node is dialed again.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);
/// Timeout for the core to publish an accepted view.
const ADOPT_TIMEOUT: Duration = Duration::from_secs(5);

/// Bootstraps a cluster from the nodes at these peer addresses.
pub(crate) async fn init(
    local: &LocalNode,
    peers: &Peers,
    seeds: &Seeds,
    initial_nodes: Vec<String>,
    options: BootstrapOptions,
) -> Result<BootstrapSummary, InitError> {
    if let (Some(_), Some(view)) = (local.cluster(), local.view().load()) {
        bootstrap::check_addresses(&view.state, &initial_nodes)?;
    }

    let mut candidates = Vec::new();
    for address in initial_nodes {
        candidates.push(candidate_at(peers, address).await?);
    }

    let accepted = candidates.iter().filter(|it| it.member.is_some()).count();
    let (state, start) = match bootstrap::resume(&mut candidates)? {
        Some(state) if accepted == candidates.len() => (state, BootstrapStart::Complete),
        Some(state) => (state, BootstrapStart::Resumed),
        None => {
            // In frame headers, zero means "no cluster".
            let cluster = ClusterId(rand::random::<u128>().max(1));
            let seed = seeds.find_cluster().await;
            let state =
                bootstrap::initial_state(&candidates, &options, seed, (cluster, clock::wall_ms()))?;
            (state, BootstrapStart::Fresh)
        }
    };

    accept_on_all(peers, &candidates, &state).await?;
    Ok(BootstrapSummary::of(&state, candidates, start))
}

async fn candidate_at(peers: &Peers, address: String) -> Result<Candidate, InitError> {
    let Identity { registration, cluster } = identify(peers, &address).await?;
    let level = supported_level(peers, &address).await?;
    let mut member = None;
    if let Some(cluster) = cluster {
        let epoch = epoch_at(peers, &address).await?;
        member = Some(Membership {
            cluster,
            epoch,
            initial_state: bootstrap_state_at(peers, &address).await?,
        });
    }
    Ok(Candidate { address, registration, level, member })
}

async fn identify(peers: &Peers, address: &str) -> Result<Identity, InitError> {
    let deadline = Instant::now() + IDENTIFY_TIMEOUT;
    let reason = match peers.call_address(address, PeerRequest::Identify, deadline).await {
        Ok((_, PeerResponse::Identity(identity))) => return Ok(*identity),
        Ok((_, PeerResponse::Rejected(rejection))) => rejection.to_string(),
        Ok(_) => "unexpected response".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(InitError::Unreachable { address: address.to_owned(), reason })
}

/// Returns the newest feature level that both this node and the node at `address` support.
async fn supported_level(peers: &Peers, address: &str) -> Result<Level, InitError> {
    let deadline = Instant::now() + IDENTIFY_TIMEOUT;
    match peers.call_address(address, PeerRequest::SupportedLevel, deadline).await {
        Ok((_, response)) => Ok(response.supported_level()),
        Err(error) => {
            Err(InitError::Unreachable { address: address.to_owned(), reason: error.to_string() })
        }
    }
}

/// Fetches the bootstrap state that the node at `address` has accepted.
async fn bootstrap_state_at(
    peers: &Peers,
    address: &str,
) -> Result<Option<ClusterState>, InitError> {
    let deadline = Instant::now() + IDENTIFY_TIMEOUT;
    let response = peers.call_address(address, PeerRequest::FetchBootstrap, deadline).await;
    let reason = match response {
        Ok((_, PeerResponse::Bootstrap(bootstrap_state))) => {
            return Ok(bootstrap_state.map(|state| *state));
        }
        Ok((_, PeerResponse::Rejected(rejection))) => rejection.to_string(),
        Ok(_) => "the node has accepted a cluster but did not report which".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(InitError::Unreachable { address: address.to_owned(), reason })
}

/// Fetches the current epoch of the node at `address`.
async fn epoch_at(peers: &Peers, address: &str) -> Result<Epoch, InitError> {
    let deadline = Instant::now() + IDENTIFY_TIMEOUT;
    let request = PeerRequest::FetchView { newer_than: Revision(0) };
    let reason = match peers.call_address(address, request, deadline).await {
        Ok((_, PeerResponse::View { newer, confirmed: _ })) => {
            return Ok(newer.map_or(Epoch::ZERO, |state| state.epoch()));
        }
        // The node has accepted a cluster, but has not published its view yet.
        Ok((_, PeerResponse::Rejected(Rejection::NotInitialised))) => return Ok(Epoch::ZERO),
        Ok((_, PeerResponse::Rejected(rejection))) => rejection.to_string(),
        Ok(_) => "unexpected response".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(InitError::Unreachable { address: address.to_owned(), reason })
}

/// Sends the state to the initial nodes that have not accepted it yet. The first node goes alone,
/// which decides between concurrent bootstraps. The others follow in parallel, because a node that
/// has accepted keeps dialing the nodes that have not.
async fn accept_on_all(
    peers: &Peers,
    candidates: &[Candidate],
    state: &ClusterState,
) -> Result<(), InitError> {
    let missing: Vec<_> = candidates.iter().filter(|it| it.member.is_none()).collect();
    let (first, others) = missing.split_at(missing.len().min(1));
    let mut accepted_so_far = candidates.len() - missing.len();
    for batch in [first, others] {
        let accepts = batch.iter().map(|it| accept_at(peers, it, state, candidates.len()));
        let results = join_all(accepts).await;
        accepted_so_far += results.iter().flatten().count();
        if let Some(mut error) = results.into_iter().find_map(Result::err) {
            if let InitError::Interrupted { accepted, .. } = &mut error {
                *accepted = accepted_so_far;
            }
            return Err(error);
        }
    }
    Ok(())
}

/// Sends the state to one initial node, and retries until the node responds or the timeout expires.
async fn accept_at(
    peers: &Peers,
    candidate: &Candidate,
    state: &ClusterState,
    initial_nodes: usize,
) -> Result<(), InitError> {
    let address = candidate.address.clone();
    let cluster = state.cluster;
    let deadline = Instant::now() + ACCEPT_TIMEOUT + ACCEPT_TIMEOUT_EACH * initial_nodes as u32;

    let response = loop {
        let request = PeerRequest::AcceptBootstrap(Box::new(state.clone()));
        match peers.call_address(&address, request, deadline).await {
            // The node has just responded, and may be busy with the nodes that have accepted.
            // Accepting is idempotent.
            Err(
                AddressCallError::Connect(
                    ConnectError::TimedOut { .. } | ConnectError::Protocol { .. },
                )
                | AddressCallError::Lost { .. },
            ) => {
                sleep(ACCEPT_PAUSE).await;
            }
            response => break response,
        }

        if Instant::now() >= deadline {
            break Err(AddressCallError::Deadline { address: address.clone() });
        }
    };

    let reason = match response {
        Ok((_, PeerResponse::BootstrapAccepted)) => return Ok(()),
        Ok((_, PeerResponse::Rejected(Rejection::OtherCluster { cluster: peer_cluster }))) => {
            return Err(InitError::OtherCluster {
                address,
                actual: peer_cluster,
                expected: cluster,
            });
        }
        Ok((_, PeerResponse::Rejected(rejection))) => {
            return Err(InitError::Rejected { address, cluster, reason: rejection.to_string() });
        }
        Ok(_) => "unexpected response".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(InitError::Interrupted { cluster, accepted: 0, initial_nodes, address, reason })
}

/// Binds this node to a cluster, once and permanently.
#[derive(Clone, Debug)]
pub(crate) struct Acceptor {
    local: LocalNode,
    database: Database,
    core: CoreHandle,
    seeds: Seeds,
}

impl Acceptor {
    pub fn new(local: LocalNode, database: Database, core: CoreHandle, seeds: Seeds) -> Self {
        Self { local, database, core, seeds }
    }

    /// Accepts a bootstrap state that includes this node. The state is durable on return.
    pub async fn accept_bootstrap(&self, state: ClusterState) -> Result<(), Rejection> {
        if let Some(cluster) = self.local.cluster()
            && cluster != state.cluster
        {
            return Err(Rejection::OtherCluster { cluster });
        }
        // Query the seeds again only if a seed belonged to another cluster the last time.
        let seed = match self.seeds.last_found() {
            Some(seed) if seed.cluster != state.cluster => self.seeds.find_cluster().await,
            Some(_) | None => None,
        };
        bootstrap::check_offer(self.local.id(), &state, seed.as_ref())
            .map_err(|reason| Rejection::BadBootstrap { reason })?;
        self.accept(state).await
    }

    /// Returns a response with the bootstrap state that this node accepted.
    pub async fn bootstrap_state(&self) -> PeerResponse {
        let database = self.database.clone();
        match tokio::task::spawn_blocking(move || database.accepted_view()).await {
            Ok(Ok(accepted)) => {
                let bootstrap_state = accepted.filter(|view| view.revision == BOOTSTRAP_REVISION);
                PeerResponse::Bootstrap(bootstrap_state.map(|view| Box::new((*view).clone())))
            }
            Ok(Err(error)) => {
                PeerResponse::Rejected(Rejection::Storage { reason: error.to_string() })
            }
            Err(interrupted) => {
                PeerResponse::Rejected(Rejection::Storage { reason: interrupted.to_string() })
            }
        }
    }

    /// Accepts the state of the cluster that admitted this node. The state is durable on return.
    pub async fn accept(&self, state: ClusterState) -> Result<(), Rejection> {
        state.check().map_err(|error| Rejection::BadBootstrap { reason: error.to_string() })?;

        let state = Arc::new(state);
        let database = self.database.clone();
        let accepted = Arc::clone(&state);
        let accept = move || database.accept_cluster(accepted.cluster, &accepted);
        match tokio::task::spawn_blocking(accept).await {
            Ok(Ok(_identity)) => {}
            Ok(Err(AcceptError::OtherCluster { ours, offered: _ })) => {
                return Err(Rejection::OtherCluster { cluster: ours });
            }
            Ok(Err(error @ AcceptError::ForeignView { .. })) => {
                return Err(Rejection::BadBootstrap { reason: error.to_string() });
            }
            Ok(Err(AcceptError::Storage(error))) => store_failed(&error),
            Err(interrupted) => {
                return Err(Rejection::Storage { reason: interrupted.to_string() });
            }
        }

        // The order matters. An initial node creates its replicas from the view that it accepted.
        // Once the cluster ID is set, messages from peers get through, and may carry a later view.
        let cluster = state.cluster;
        self.core.deliver(Event::AdoptView(state)).await;
        self.local.set_cluster(cluster);

        // The state is already accepted. Waiting for the view is only a convenience for the caller.
        let published = self.local.view().wait_until(|_any| true);
        if timeout(ADOPT_TIMEOUT, published).await.is_err() {
            tracing::debug!("the core has not taken the accepted view yet");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;
    use crate::transport::tests::support::{
        Behavior, CLUSTER, Recorder, registration, socket, state, wait_for,
    };
    use crate::view::ViewHandle;

    #[tokio::test(flavor = "multi_thread")]
    async fn an_initial_node_that_misses_a_handshake_or_drops_the_connection_is_redialed() {
        let (socket, address) = socket().await;
        let initial_nodes = [registration(1, "127.0.0.1:1"), registration(2, &address)];
        let state = state(CLUSTER, initial_nodes.to_vec());
        let [first, second] = initial_nodes.map(|it| LocalNode::new(it, None, ViewHandle::new()));
        let registration = second.registration().clone();
        let candidate = Candidate { address, registration, level: Level::NEWEST, member: None };
        let recorder = Recorder::new(second, Behavior::Silent);
        let accept_late = async {
            let _ignored = socket.accept().await.unwrap();
            drop(socket.accept().await.unwrap());
            let socket = socket.into_std().unwrap();
            let listen =
                || recorder.listen(TcpListener::from_std(socket.try_clone().unwrap()).unwrap());
            let first = listen();
            wait_for("the request", || !recorder.held.lock().unwrap().is_empty()).await;
            // Keep holding the request: dropping it would reject it, possibly before the connection
            // has closed.
            drop(first);
            let listener = listen();
            wait_for("the request again", || recorder.held.lock().unwrap().len() == 2).await;
            let (_, responder) = recorder.held.lock().unwrap().remove(1);
            responder.respond(PeerResponse::BootstrapAccepted);
            Ok(listener)
        };
        let peers = Peers::new(first);
        tokio::try_join!(accept_at(&peers, &candidate, &state, 2), accept_late).unwrap();
    }
}
