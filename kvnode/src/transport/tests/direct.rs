//! Messages that bypass the outbox's task. The runtime has one thread, so that task runs only while a test waits.

use std::sync::Arc;

use kvcore::GroupId;
use kvcore::message::PeerMessage;
use raft::eraftpb::{Entry, Message};

use super::support::{Behavior, CLUSTER, Recorder, member, registration, socket, state, wait_for};
use crate::tls::tests::TestCa;
use crate::transport::{Listener, Peers};

/// A connection that has delivered message 0.
struct Connected {
    peers: Peers,
    recorder: Arc<Recorder>,
    _listener: Listener,
}

impl Connected {
    async fn new(ca: Option<TestCa>) -> Self {
        let (socket, address) = socket().await;
        let one = registration(1, "127.0.0.1:1");
        let two = registration(2, &address);
        let state = state(CLUSTER, vec![one.clone(), two.clone()]);
        let credentials = |name| ca.as_ref().map(|ca| ca.node(name));

        let two = member(two, &state).with_credentials(credentials("n2"));
        let recorder = Recorder::new(two, Behavior::Silent);
        let listener = recorder.listen(socket);
        let peers = Peers::new(member(one, &state).with_credentials(credentials("n1")));

        let connected = Self { peers, recorder, _listener: listener };
        connected.send_directly(0, 0);
        connected.receive_in_order(1).await;
        connected
    }

    fn send_directly(&self, index: u64, bytes: usize) {
        self.peers.send_directly(self.recorder.local.id(), vec![numbered(index, bytes)]);
    }

    async fn receive_in_order(&self, count: u64) {
        wait_for("all messages", || self.recorder.message_count() as u64 == count).await;

        let messages = self.recorder.messages.lock().unwrap();
        for (expected, (_, received)) in (0..).zip(messages.iter()) {
            let PeerMessage::Raft { message, .. } = received else { panic!("{received:?}") };
            assert_eq!(message.index, expected);
        }
    }
}

fn numbered(index: u64, bytes: usize) -> PeerMessage {
    let entry = Entry { data: vec![7; bytes].into(), ..Entry::default() };
    let message = Message { index, entries: vec![entry].into(), ..Message::default() };
    PeerMessage::Raft { group: GroupId::from_raw(1), message }
}

#[tokio::test]
async fn messages_bypass_only_an_empty_queue() {
    for ca in [None, Some(TestCa::new())] {
        let connected = Connected::new(ca).await;

        (1..4).for_each(|index| connected.send_directly(index, 10));
        connected.peers.send(connected.recorder.local.id(), vec![numbered(4, 10)]);
        (5..8).for_each(|index| connected.send_directly(index, 10));

        connected.receive_in_order(8).await;
        // Messages 0 to 3 have a frame each, and the queued messages share one.
        assert_eq!(*connected.recorder.frames.lock().unwrap(), 5);
    }
}

#[tokio::test]
async fn the_task_continues_a_write_that_has_filled_the_socket() {
    for ca in [None, Some(TestCa::new())] {
        let connected = Connected::new(ca).await;

        (1..1000).for_each(|index| connected.send_directly(index, 15_000));

        connected.receive_in_order(1000).await;
    }
}
