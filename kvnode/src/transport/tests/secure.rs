use std::sync::Arc;
use std::time::Duration;

use kvcore::cluster::Registration;
use kvcore::message::PeerMessage;
use kvcore::{Rejection, Revision};
use placement::NodeName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::support::{
    CLUSTER, Manner, Recorder, member, registration, socket, soon, state, wait_for,
};
use crate::identity::local::LocalNode;
use crate::rpc::messages::{PeerAnswer, PeerRequest};
use crate::tls::Credentials;
use crate::tls::tests::Authority;
use crate::transport::frame::FrameKind;
use crate::transport::hello::{Channel, Hello, greeting};
use crate::transport::{Listener, Peers};

/// Node 2, which listens and has credentials.
struct Secured {
    recorder: Arc<Recorder>,
    address: String,
    one: LocalNode,
    _listener: Listener,
}

async fn secured(authority: &Authority) -> Secured {
    let (socket, address) = socket().await;
    let (one, two) = (registration(1, "127.0.0.1:1"), registration(2, &address));
    let state = state(CLUSTER, vec![one.clone(), two.clone()]);
    let two = member(two, &state).with_credentials(Some(authority.node("n2")));
    let recorder = Recorder::new(two, Manner::Silent);
    let listener = recorder.listen(socket);
    Secured { recorder, address, one: member(one, &state), _listener: listener }
}

fn message() -> Vec<PeerMessage> {
    vec![PeerMessage::ViewRequest { known: Revision(1) }]
}

/// Returns the reason why a node with these credentials cannot connect.
async fn trouble(secured: &Secured, credentials: Option<Credentials>) -> String {
    let peers = Peers::new(secured.one.clone().with_credentials(credentials));
    let to = secured.recorder.local.id();
    peers.send(to, message());
    wait_for("the rejection", || !peers.troubles().is_empty()).await;
    assert_eq!(secured.recorder.message_count(), 0);
    peers.troubles().remove(&to).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_of_one_authority_reach_each_other() {
    let authority = Authority::new();
    let secured = secured(&authority).await;
    let peers = Peers::new(secured.one.clone().with_credentials(Some(authority.node("n1"))));
    let to = secured.recorder.local.id();
    peers.send(to, message());
    wait_for("the message", || secured.recorder.message_count() == 1).await;
    // Larger than any TLS buffer.
    let many: Vec<_> = (0..100_000).flat_map(|_| message()).collect();
    peers.send(to, many);
    wait_for("many messages", || secured.recorder.message_count() == 100_001).await;
    let identified = peers.call(to, PeerRequest::Identify, soon()).await;
    assert!(matches!(identified, Ok(PeerAnswer::Identity(_))), "{identified:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn whoever_does_not_prove_its_name_is_kept_out() {
    let authority = Authority::new();
    let secured = secured(&authority).await;
    trouble(&secured, None).await;
    trouble(&secured, Some(Authority::new().node("n1"))).await;
    // The certificate of another node of the same cluster.
    trouble(&secured, Some(authority.node("n2"))).await;
    // A certificate whose node name is registered under another ID.
    let twin =
        LocalNode::new(registration(2, "127.0.0.1:1"), Some(CLUSTER), secured.one.view().clone());
    let mut named = twin.registration().clone();
    named.id = secured.one.id();
    let twin = LocalNode::new(named, Some(CLUSTER), secured.one.view().clone());
    let twin = Secured { one: twin, ..secured };
    trouble(&twin, Some(authority.node("n2"))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operators_certificate_opens_no_peer_port() {
    let authority = Authority::new();
    let secured = secured(&authority).await;
    let files = authority.files_of("n1");
    let as_node = Credentials::load(files.clone(), NodeName::parse("n1").unwrap(), false).unwrap();
    drop(as_node);
    let (certificate, key) = authority.issue("ringkv://operator");
    let credentials = kvapi::ClientCredentials {
        authorities: authority.certificate.as_bytes(),
        token: None,
        certificate: Some((certificate.as_bytes(), key.as_bytes())),
    };
    let client = kvapi::Security::new(&credentials).unwrap();
    let stream = TcpStream::connect(&secured.address).await.unwrap();
    let mut stream = client.connect(stream, &secured.address).await.unwrap();
    let hello = Hello {
        channel: Channel::Messages,
        name: secured.one.registration().name.clone(),
        peer_address: secured.one.registration().peer_address.clone(),
        expected: None,
    };
    let _ = stream.write_all(&greeting(&secured.one, FrameKind::Hello, &hello)).await;
    let _ = stream.flush().await;
    let mut answer = Vec::new();
    let read = tokio::time::timeout(Duration::from_secs(10), stream.read_to_end(&mut answer)).await;
    let _ended = read.expect("the connection was left open");
    assert!(answer.is_empty(), "an unauthenticated peer gets no response");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_need_not_be_secure_speaks_to_both_kinds() {
    let authority = Authority::new();
    let name = NodeName::parse("n1").unwrap();
    let optional = Credentials::load(authority.files_of("n1"), name, true).unwrap();
    let secured = secured(&authority).await;
    let peers = Peers::new(secured.one.clone().with_credentials(Some(optional.clone())));
    peers.send(secured.recorder.local.id(), message());
    wait_for("an encrypted message", || secured.recorder.message_count() == 1).await;

    let (socket, address) = socket().await;
    let (one, two) = (registration(1, "127.0.0.1:1"), registration(2, &address));
    let state = state(CLUSTER, vec![one.clone(), two.clone()]);
    let plain = Recorder::new(member(two, &state), Manner::Silent);
    let _listener = plain.listen(socket);
    let peers = Peers::new(member(one, &state).with_credentials(Some(optional)));
    peers.send(plain.local.id(), message());
    wait_for("a plain message", || plain.message_count() == 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_registers_under_no_other_identity_or_name() {
    let authority = Authority::new();
    let secured = secured(&authority).await;
    let peers = Peers::new(secured.one.clone().with_credentials(Some(authority.node("n1"))));
    let (own, other) = (secured.one.registration(), secured.recorder.local.registration());
    for (id, name) in [(other.id, &own.name), (own.id, &other.name)] {
        let forged = Registration { id, name: name.clone(), ..own.clone() };
        let answer = peers.call(other.id, PeerRequest::Register(forged), soon()).await;
        assert!(matches!(answer, Ok(PeerAnswer::Refused(Rejection::Malformed))), "{answer:?}");
    }
}
