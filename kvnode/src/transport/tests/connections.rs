use std::assert_matches;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use kvcore::cluster::Health;
use kvcore::message::PeerMessage;
use kvcore::{ClusterId, Level, Rejection, Revision};
use test_clock::TestClock;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::support::{
    Behavior, CLUSTER, REVERSED, Recorder, member, registration, socket, soon, state, wait_for,
};
use crate::identity::local::LocalNode;
use crate::rpc::messages::{PeerRequest, PeerResponse};
use crate::transport::frame::{FrameKind, FrameReader, Sender, append_frame};
use crate::transport::hello::{
    Channel, Hello, HelloRejection, HelloResponse, handshake_frame, parse_handshake,
};
use crate::transport::link::Link;
use crate::transport::reachability::Reachability;
use crate::transport::{AddressCallError, CallError, ConnectError, Listener, NotSent, Peers};
use crate::view::ViewHandle;

/// Node 1, which dials, and node 2, which listens.
struct Pair {
    peers: Peers,
    dialling: LocalNode,
    recorder: std::sync::Arc<Recorder>,
    address: String,
    listener: Listener,
}

async fn pair(behavior: Behavior) -> Pair {
    let (socket, address) = socket().await;
    let (one, two) = (registration(1, "127.0.0.1:1"), registration(2, &address));
    let state = state(CLUSTER, vec![one.clone(), two.clone()]);
    let recorder = Recorder::new(member(two, &state), behavior);
    let dialling = member(one, &state);
    let listener = recorder.listen(socket);
    Pair { peers: Peers::new(dialling.clone()), dialling, recorder, address, listener }
}

fn numbered(number: u64) -> PeerMessage {
    PeerMessage::ViewRequest { known: Revision(number) }
}

fn numbers(recorder: &Recorder) -> Vec<u64> {
    let messages = recorder.messages.lock().unwrap();
    let number = |message: &PeerMessage| match message {
        PeerMessage::ViewRequest { known } => known.get(),
        _ => panic!("only numbered messages were sent"),
    };
    messages.iter().map(|(_, message)| number(message)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_arrive_in_order_and_many_to_a_frame() {
    let pair = pair(Behavior::Silent).await;
    let to = pair.recorder.local.id();
    for number in 0..1000 {
        pair.peers.send(to, vec![numbered(number)]);
    }
    wait_for("all messages", || pair.recorder.message_count() == 1000).await;
    assert!(numbers(&pair.recorder).into_iter().eq(0..1000));
    let frames = *pair.recorder.frames.lock().unwrap();
    assert!(frames < 500, "{frames} frames for 1000 messages");
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_are_matched_to_requests_in_any_order() {
    let pair = pair(Behavior::Reverse).await;
    let to = pair.recorder.local.id();
    let calls = (0..10 * REVERSED as u64).map(|number| {
        let request = PeerRequest::FetchView { newer_than: Revision(number) };
        let peers = pair.peers.clone();
        async move { (number, peers.call(to, request, soon()).await) }
    });
    for (number, response) in join_all(calls).await {
        let reason = number.to_string();
        assert_eq!(response, Ok(PeerResponse::Rejected(Rejection::Storage { reason })));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_that_has_moved_is_reached_although_another_has_its_old_address() {
    let (socket, address) = socket().await;
    let (one, two) = (registration(1, "127.0.0.1:1"), registration(2, "127.0.0.1:2"));
    let mut state = state(CLUSTER, vec![one.clone(), two.clone()]);
    state.nodes.get_mut(&two.id).unwrap().health = Health::Down;
    state.nodes.get_mut(&one.id).unwrap().registration.peer_address = two.peer_address;
    let recorder = Recorder::new(member(registration(2, &address), &state), Behavior::Silent);
    let _listener = recorder.listen(socket);
    let dialling = member(one, &state);
    dialling.note_address(two.id, &address);
    let peers = Peers::new(dialling);
    peers.send(two.id, vec![numbered(0)]);
    wait_for("the message", || recorder.message_count() == 1).await;
}

#[tokio::test]
async fn a_peer_that_restarts_is_reached_again_soon() {
    let _clock = TestClock::idle_time();

    let pair = pair(Behavior::Silent).await;
    let to = pair.recorder.local.id();
    pair.peers.send(to, vec![numbered(0)]);
    wait_for("the first message", || pair.recorder.message_count() == 1).await;

    drop(pair.listener);
    wait_for("the loss is noticed", || !pair.peers.unreachable().is_empty()).await;
    let unreachable = pair.peers.call(to, PeerRequest::Identify, soon()).await;
    assert_eq!(unreachable, Err(CallError::NotSent(NotSent::Unreachable)));

    let socket = TcpListener::bind(&pair.address).await.unwrap();
    let _listener = pair.recorder.listen(socket);
    let back = Instant::now();
    wait_for("messages flow again", || {
        pair.peers.send(to, vec![numbered(1)]);
        pair.recorder.message_count() > 1
    })
    .await;
    assert!(back.elapsed() < Duration::from_secs(3), "it took {:?}", back.elapsed());
    let identified = loop {
        match pair.peers.call(to, PeerRequest::Identify, soon()).await {
            Err(CallError::NotSent(_)) => tokio::time::sleep(Duration::from_millis(10)).await,
            other => break other,
        }
    };
    assert_matches!(identified, Ok(PeerResponse::Identity(_)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_is_lost_if_its_connection_closes_and_times_out_if_late() {
    let pair = pair(Behavior::Silent).await;
    let to = pair.recorder.local.id();
    let request = PeerRequest::FetchView { newer_than: Revision(0) };
    // Connects first, so that the handshake does not count against the deadline.
    let identified = pair.peers.call(to, PeerRequest::Identify, soon()).await;
    assert_matches!(identified, Ok(PeerResponse::Identity(_)));
    let deadline = Instant::now() + Duration::from_millis(300);
    let overdue = pair.peers.call(to, request.clone(), deadline).await;
    assert_eq!(overdue, Err(CallError::Deadline));

    let peers = pair.peers.clone();
    let call = tokio::spawn(async move { peers.call(to, request, soon()).await });
    wait_for("the request is there", || pair.recorder.held.lock().unwrap().len() == 2).await;
    drop(pair.listener);
    assert_eq!(call.await.unwrap(), Err(CallError::Lost));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unregistered_node_is_not_dialed() {
    let pair = pair(Behavior::Silent).await;
    let outsider = registration(9, "x:1").id;
    let rejected = pair.peers.call(outsider, PeerRequest::Identify, soon()).await;
    assert_eq!(rejected, Err(CallError::NotSent(NotSent::UnknownNode)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_of_another_cluster_is_rejected_and_reported() {
    let (socket, address) = socket().await;
    let (one, two) = (registration(1, "127.0.0.1:1"), registration(2, &address));
    let local_state = state(CLUSTER, vec![one.clone(), two.clone()]);
    let peer_state = state(ClusterId(0xbad), vec![two.clone()]);
    let recorder = Recorder::new(member(two.clone(), &peer_state), Behavior::Silent);
    let _listener = recorder.listen(socket);
    let peers = Peers::new(member(one, &local_state));
    peers.send(two.id, vec![numbered(0)]);
    let rejected = peers.call(two.id, PeerRequest::Identify, soon()).await;
    assert_eq!(rejected, Err(CallError::NotSent(NotSent::Unreachable)));
    let reason = peers.unreachable().remove(&two.id).unwrap();
    assert!(reason.contains(&peer_state.cluster.to_string()), "{reason}");
    assert_eq!(recorder.message_count(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_cluster_is_reported_only_if_it_is_in_the_ring() {
    let (socket, address) = socket().await;
    let one = registration(1, "127.0.0.1:1");
    let two = registration(2, &address);
    let without_cluster = LocalNode::new(two.clone(), None, ViewHandle::new());
    let _listener = Recorder::new(without_cluster, Behavior::Silent).listen(socket);

    let as_member = state(CLUSTER, vec![one.clone(), two.clone()]);
    let mut as_spare = state(CLUSTER, vec![one.clone()]);
    as_spare.nodes = as_member.nodes.clone();

    for (state, is_reported) in [(as_member, true), (as_spare, false)] {
        let local = member(one.clone(), &state);
        let reachability = Reachability::default();
        let [mut link, ..] = Link::all(&local, two.id, &reachability);

        assert!(link.connect(Channel::Messages).await.is_err());
        assert_eq!(reachability.unreachable().contains_key(&two.id), is_reported);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn another_node_at_a_known_address_is_rejected_and_reported() {
    let (socket, address) = socket().await;
    let (one, two) = (registration(1, "127.0.0.1:1"), registration(2, &address));
    let state = state(CLUSTER, vec![one.clone(), two.clone()]);
    // The disk of node 2 was wiped. The process at its address is node 3, which has no cluster.
    let wiped = LocalNode::new(registration(3, &address), None, ViewHandle::new());
    let recorder = Recorder::new(wiped, Behavior::Silent);
    let _listener = recorder.listen(socket);
    let peers = Peers::new(member(one, &state));
    let rejected = peers.call(two.id, PeerRequest::Identify, soon()).await;
    assert_eq!(rejected, Err(CallError::NotSent(NotSent::Unreachable)));
    let reason = peers.unreachable().remove(&two.id).unwrap();
    assert!(reason.starts_with("a different node"), "{reason}");

    // A request by address returns the new identity.
    let identified = peers.call_address(&address, PeerRequest::Identify, soon()).await;
    assert_eq!(identified.unwrap().0, recorder.local.id());
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_of_a_wiped_node_are_rejected_at_the_address_of_the_old_one() {
    let pair = pair(Behavior::Silent).await;
    let old_address = pair.dialling.registration().peer_address.clone();
    let state = pair.dialling.view().load().unwrap().state.clone();
    let wiped = member(registration(3, &old_address), &state);
    let peers = Peers::new(wiped);
    let to = pair.recorder.local.id();
    peers.send(to, vec![numbered(0)]);
    wait_for("the rejection", || !peers.unreachable().is_empty()).await;
    let reason = peers.unreachable().remove(&to).unwrap();
    assert!(reason.contains("it has a different node registered"), "{reason}");
    assert_eq!(pair.recorder.message_count(), 0);
}

/// Reads until the other end closes the connection, and panics on timeout.
async fn closed(stream: &mut TcpStream) {
    let mut rest = Vec::new();
    let ended = tokio::time::timeout(Duration::from_secs(10), stream.read_to_end(&mut rest)).await;
    // A reset also counts as closed.
    let _ = ended.expect("the connection was left open");
}

#[tokio::test(flavor = "multi_thread")]
async fn garbage_and_silence_end_a_connection_and_nothing_else() {
    let pair = pair(Behavior::Silent).await;
    let mut garbage = TcpStream::connect(&pair.address).await.unwrap();
    garbage.write_all(&[0x47; 4096]).await.unwrap();
    closed(&mut garbage).await;

    let mut silent = TcpStream::connect(&pair.address).await.unwrap();
    closed(&mut silent).await;

    // A valid handshake, followed by a frame of the wrong kind.
    let hello = Hello {
        channel: Channel::Messages,
        name: pair.dialling.registration().name.clone(),
        peer_address: pair.dialling.registration().peer_address.clone(),
        expected: None,
    };
    let mut bytes = handshake_frame(&pair.dialling, FrameKind::Hello, &hello);
    let sender = Sender::of(&pair.dialling);
    append_frame(&mut bytes, FrameKind::Requests, &sender, |_| ()).unwrap();
    let mut misplaced = TcpStream::connect(&pair.address).await.unwrap();
    misplaced.write_all(&bytes).await.unwrap();
    closed(&mut misplaced).await;

    pair.peers.send(pair.recorder.local.id(), vec![numbered(0)]);
    wait_for("a message", || pair.recorder.message_count() == 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_that_does_not_read_blocks_no_sender() {
    // The peer completes the handshake, and reads nothing more.
    let (socket, address) = socket().await;
    let (one, two) = (registration(1, "127.0.0.1:1"), registration(2, &address));
    let state = state(CLUSTER, vec![one.clone(), two.clone()]);
    let stuck = member(two.clone(), &state);
    tokio::spawn(async move {
        let mut open = Vec::new();
        while let Ok((mut stream, _)) = socket.accept().await {
            let mut hello = [0; 256];
            let _ = stream.read(&mut hello).await;
            let name = stuck.registration().name.clone();
            let welcome = crate::transport::hello::HelloResponse::Accepted { name };
            let _ = stream
                .write_all(&handshake_frame(&stuck, FrameKind::HelloResponse, &welcome))
                .await;
            open.push(stream);
        }
    });
    let peers = Peers::new(member(one, &state));
    // The peer never reads, so a send that waited for it would never return.
    for number in 0..200_000 {
        peers.send(two.id, vec![numbered(number)]);
    }
    let deadline = Instant::now() + Duration::from_millis(200);
    let result = peers.call(two.id, PeerRequest::Identify, deadline).await;
    assert_matches!(result, Err(CallError::Deadline | CallError::NotSent(_)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_cluster_serves_requests_and_rejects_messages() {
    let (socket, address) = socket().await;
    let new = LocalNode::new(registration(2, &address), None, ViewHandle::new());
    let recorder = Recorder::new(new, Behavior::Silent);
    let _listener = recorder.listen(socket);
    let dialling = LocalNode::new(registration(1, "127.0.0.1:1"), None, ViewHandle::new());
    let peers = Peers::new(dialling.clone());
    let identified = peers.call_address(&address, PeerRequest::Identify, soon()).await;
    assert_matches!(identified, Ok((_, PeerResponse::Identity(_))));

    let rejected =
        crate::transport::hello::dial(&dialling, &address, None, Channel::Messages).await;
    assert_matches!(rejected, Err(ConnectError::Rejected { .. }));
    let absent = peers.call_address("127.0.0.1:1", PeerRequest::Identify, soon()).await;
    assert_matches!(absent, Err(AddressCallError::Connect(ConnectError::Unreachable { .. })));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_newer_epoch_in_a_frame_is_reported() {
    let (socket, address) = socket().await;
    let (one, two) = (registration(1, "127.0.0.1:1"), registration(2, &address));
    let state = state(CLUSTER, vec![one.clone(), two.clone()]);
    // Node 2 has accepted the cluster and has no view yet.
    let behind = LocalNode::new(two.clone(), Some(CLUSTER), ViewHandle::new());
    let recorder = Recorder::new(behind, Behavior::Silent);
    let _listener = recorder.listen(socket);
    let peers = Peers::new(member(one, &state));
    peers.send(two.id, vec![numbered(0)]);
    wait_for("the message", || recorder.message_count() == 1).await;
    assert_eq!(recorder.epochs.lock().unwrap()[..], [state.epoch()]);
}

/// Encodes a handshake frame of a member at level 1.
fn old_frame(local: &LocalNode, kind: FrameKind, body: &impl serde::Serialize) -> Vec<u8> {
    let sender = Sender { level: Level::INITIAL, ..Sender::of(local) };
    let body = kvcore::codec::encode(body);
    let mut bytes = Vec::new();
    append_frame(&mut bytes, kind, &sender, |buffer| buffer.extend_from_slice(&body)).unwrap();
    bytes
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_below_the_floor_is_rejected_when_it_dials() {
    let pair = pair(Behavior::Silent).await;
    let own = pair.dialling.registration();
    let hello = Hello {
        channel: Channel::Messages,
        name: own.name.clone(),
        peer_address: own.peer_address.clone(),
        expected: None,
    };

    let mut stream = TcpStream::connect(&pair.address).await.unwrap();
    stream.write_all(&old_frame(&pair.dialling, FrameKind::Hello, &hello)).await.unwrap();
    let frame = FrameReader::new(stream).next().await.unwrap().unwrap();

    let response: HelloResponse = parse_handshake(&frame, FrameKind::HelloResponse).unwrap();
    assert_eq!(response, HelloResponse::Rejected(HelloRejection::BelowFloor));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_node_does_not_talk_to_a_member_below_the_floor() {
    let (socket, address) = socket().await;
    let own = registration(2, &address);
    let accepted = HelloResponse::Accepted { name: own.name.clone() };
    let old = member(own.clone(), &state(CLUSTER, vec![own]));
    let respond = async {
        let (mut stream, _) = socket.accept().await.unwrap();
        stream.write_all(&old_frame(&old, FrameKind::HelloResponse, &accepted)).await.unwrap();
        stream
    };

    let peers = Peers::new(LocalNode::new(registration(1, "127.0.0.1:1"), None, ViewHandle::new()));
    let (response, _stream) =
        tokio::join!(peers.call_address(&address, PeerRequest::Identify, soon()), respond);
    assert_matches!(response, Err(AddressCallError::Connect(ConnectError::BelowFloor(_))));
}
