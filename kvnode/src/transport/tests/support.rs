//! Test nodes that consist only of a transport.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use kvcore::cluster::{BootstrapSpec, ClusterState, Registration, bootstrap_state};
use kvcore::message::PeerMessage;
use kvcore::{ClusterId, Level, Rejection};
use placement::{
    Epoch, NodeId, NodeName, PartitionBits, ReplicationFactor, TokenPolicy, Weight, Zone,
};
use tokio::net::TcpListener;

use crate::identity::local::LocalNode;
use crate::rpc::messages::{Identity, PeerRequest, PeerResponse};
use crate::transport::{Listener, PeerService, Responder};
use crate::view::ViewHandle;

pub const CLUSTER: ClusterId = ClusterId(0xc1);

pub fn registration(number: u128, address: &str) -> Registration {
    Registration {
        id: NodeId::from_u128(number),
        name: NodeName::parse(&format!("n{number}")).unwrap(),
        zone: Zone::parse(&format!("z{number}")).unwrap(),
        weight: Weight::new(1).unwrap(),
        client_address: "127.0.0.1:1".to_owned(),
        peer_address: address.to_owned(),
    }
}

/// Builds the bootstrap state of a cluster with these nodes.
pub fn state(cluster: ClusterId, initial_nodes: Vec<Registration>) -> ClusterState {
    bootstrap_state(&BootstrapSpec {
        cluster,
        initial_nodes,
        partition_bits: PartitionBits::new(2).unwrap(),
        replication_factor: ReplicationFactor::new(3).unwrap(),
        vnodes_per_node: 4,
        policy: TokenPolicy::Random,
        now_ms: 1,
        level: Level::NEWEST,
    })
    .unwrap()
}

/// A member of the cluster that `state` describes.
pub fn member(own: Registration, state: &ClusterState) -> LocalNode {
    let view = ViewHandle::new();
    view.publish(Arc::new(state.clone()));
    LocalNode::new(own, Some(state.cluster), view)
}

/// A socket on a free port of the loopback interface, and its address.
pub async fn socket() -> (TcpListener, String) {
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap().to_string();
    (socket, address)
}

/// How a test service handles requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Behavior {
    /// Collects a few requests, and responds in reverse order. Each response identifies its
    /// request.
    Reverse,
    /// Holds every request without responding.
    Silent,
}

/// A service that records everything that it receives.
#[derive(Debug)]
pub struct Recorder {
    pub behavior: Behavior,
    pub local: LocalNode,
    pub messages: Mutex<Vec<(NodeId, PeerMessage)>>,
    pub frames: Mutex<usize>,
    pub held: Mutex<Vec<(PeerRequest, Responder)>>,
    pub epochs: Mutex<Vec<Epoch>>,
}

impl Recorder {
    pub fn new(local: LocalNode, behavior: Behavior) -> Arc<Self> {
        Arc::new(Self {
            behavior,
            local,
            messages: Mutex::default(),
            frames: Mutex::default(),
            held: Mutex::default(),
            epochs: Mutex::default(),
        })
    }

    pub fn message_count(&self) -> usize {
        self.messages.lock().unwrap().len()
    }

    pub fn listen(self: &Arc<Self>, socket: TcpListener) -> Listener {
        let service: Arc<dyn PeerService> = self.clone();
        Listener::start(socket, self.local.clone(), service).unwrap()
    }
}

/// The number of requests that `Behavior::Reverse` collects before it responds.
pub const REVERSED: usize = 8;

impl PeerService for Recorder {
    fn messages(&self, from: NodeId, messages: Vec<PeerMessage>) {
        *self.frames.lock().unwrap() += 1;
        self.messages.lock().unwrap().extend(messages.into_iter().map(|it| (from, it)));
    }

    fn request(&self, _: NodeId, request: PeerRequest, _: Instant, responder: Responder) {
        if request == PeerRequest::Identify {
            let registration = self.local.registration().clone();
            let identity = Identity { registration, cluster: self.local.cluster() };
            responder.respond(PeerResponse::Identity(Box::new(identity)));
            return;
        }
        let mut held = self.held.lock().unwrap();
        held.push((request, responder));
        if self.behavior == Behavior::Reverse && held.len() == REVERSED {
            for (request, responder) in held.drain(..).rev() {
                let PeerRequest::FetchView { newer_than } = request else { continue };
                // Echo the request's number in a rejection.
                let reason = newer_than.to_string();
                responder.reject(Rejection::Storage { reason });
            }
        }
    }

    fn epoch_seen(&self, _: &str, epoch: Epoch) {
        self.epochs.lock().unwrap().push(epoch);
    }
}

/// Polls until `check` succeeds, and panics on timeout.
pub async fn wait_for(what: &str, mut check: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while !check() {
        assert!(Instant::now() < deadline, "timed out waiting for: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

pub fn soon() -> Instant {
    Instant::now() + Duration::from_secs(20)
}
