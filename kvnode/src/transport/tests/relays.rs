use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::Arc;

use kvcore::Revision;
use kvcore::message::PeerMessage;
use placement::NodeId;
use tokio::net::TcpListener;

use super::support::{
    Behavior, CLUSTER, Recorder, member, registration, socket, soon, state, wait_for,
};
use crate::rpc::messages::{PeerRequest, PeerResponse};
use crate::tls::tests::TestCa;
use crate::transport::{Listener, Peers, relay};

/// Node 1 has an address for node 2 that does not respond. Node 3 reaches both nodes.
struct Cut {
    one: Peers,
    two: Arc<Recorder>,
    three: Arc<Recorder>,
    silent: TcpListener,
    _listeners: [Listener; 2],
}

async fn cut(ca: Option<&TestCa>) -> Cut {
    let ((silent, nowhere), (second, at_second), (third, at_third)) =
        (socket().await, socket().await, socket().await);
    let node = |number: u128, address_of_two: &str| {
        let all = vec![
            registration(1, "127.0.0.1:1"),
            registration(2, address_of_two),
            registration(3, &at_third),
        ];
        let own = all[number as usize - 1].clone();
        let state = state(CLUSTER, all);
        member(own, &state).with_credentials(ca.map(|it| it.node(&format!("n{number}"))))
    };
    let [two, three] =
        [2, 3].map(|number| Recorder::new(node(number, &at_second), Behavior::Silent));
    let listeners = [two.listen(second), three.listen(third)];
    Cut { one: Peers::new(node(1, &nowhere)), two, three, silent, _listeners: listeners }
}

fn message() -> Vec<PeerMessage> {
    vec![PeerMessage::ViewRequest { known: Revision(1) }]
}

#[tokio::test(flavor = "multi_thread")]
async fn a_third_node_relays_until_the_direct_route_is_back() {
    for ca in [None, Some(TestCa::new())] {
        let Cut { one, two, three, silent, _listeners } = cut(ca.as_ref()).await;
        let to = two.local.id();
        one.send(to, message());
        wait_for("the message", || two.message_count() == 1).await;
        let identified = one.call(to, PeerRequest::Identify, soon()).await;
        assert_matches!(identified, Ok(PeerResponse::Identity(it)) if it.registration.id == to);
        assert_eq!(one.relayed(), BTreeMap::from([(to, three.local.id())]));
        assert_eq!(three.message_count(), 0);

        let _direct = two.listen(silent);
        let mut sent = 1;
        wait_for("the direct route", || {
            one.send(to, message());
            sent += 1;
            one.relayed().is_empty()
        })
        .await;
        wait_for("every message", || two.message_count() == sent).await;
    }
}

#[tokio::test]
async fn the_last_working_relay_is_always_a_candidate() {
    let state = state(CLUSTER, (1..=30).map(|it| registration(it, "127.0.0.1:1")).collect());
    let local = member(registration(1, "127.0.0.1:1"), &state);
    let [target, last] = [2, 17].map(NodeId::from_u128);
    for _ in 0..20 {
        let relays = relay::choose(&local, target, |_| true, Some(last)).unwrap();
        assert!(
            relays.len() > 2 && relays.contains(&last) && !relays.contains(&target),
            "{relays:?}"
        );
    }
}
