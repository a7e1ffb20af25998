//! Nodes that hang or fail, and the load that retries put on them.

use futures_util::future::join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use super::*;

const SILENCE: Duration = Duration::from_millis(300);

/// Returns a client whose only call to the hung primary was cancelled.
async fn after_a_cancelled_call(cluster: &MockCluster) -> Client {
    cluster.all_acknowledge();
    let deadline = Duration::from_secs(20);
    let options = ClientOptions { read_attempt_timeout: SILENCE, deadline, ..options() };
    let client = Client::connect(&cluster.endpoints(), options).await.unwrap();
    cluster.owners_of(KEY)[0].hang();
    timeout(SILENCE / 10, put(&client)).await.unwrap_err();
    sleep(SILENCE).await;
    client
}

#[tokio::test]
async fn plain_puts_avoid_a_hung_node_until_it_responds_to_a_probe() {
    let cluster = MockCluster::start().await;
    let client = after_a_cancelled_call(&cluster).await;
    let [primary, second, third] = cluster.owners_of(KEY);
    assert_eq!(put(&client).await.unwrap().meta.served_by.unwrap(), second.name);
    cluster.all_acknowledge();
    for node in [second, third] {
        node.reply(|_, _| Reply::Respond(not_leader(None)));
    }
    assert_eq!(put(&client).await.unwrap().meta.served_by.unwrap(), primary.name);
}

#[tokio::test]
async fn another_node_forwards_to_a_leader_that_only_this_client_cannot_reach() {
    let cluster = MockCluster::start().await;
    let client = after_a_cancelled_call(&cluster).await;
    let [primary, second, third] = cluster.owners_of(KEY);
    for node in [second, third] {
        let (name, leader) =
            (primary.name, cluster.document.directory.by_name(primary.name).cloned());
        node.reply(move |request, _| match request.is_direct() {
            true => Reply::Respond(not_leader(leader.as_ref())),
            false => Reply::Respond(acknowledged(name, 7)),
        });
    }
    assert_eq!(put(&client).await.unwrap().version, Some(7));
}

#[tokio::test]
async fn a_read_is_retried_after_a_proxy_has_lost_its_node() {
    let node = MockNode::start("proxy").await;
    node.reply(|_, before| match before {
        0 => Reply::Respond(Response::builder().status(502).body(Bytes::new()).unwrap()),
        _ => Reply::Respond(value("n1", b"v")),
    });
    let client = Client::new(&[node.address.parse().unwrap()], options());
    assert!(client.get(KEY, GetOptions::default()).await.unwrap().into_value().is_some());
}

#[tokio::test]
async fn plain_puts_avoid_a_proxy_that_has_lost_its_node() {
    let cluster = MockCluster::start().await;
    cluster.all_acknowledge();
    let client = cluster.client().await;
    let error = || Response::builder().status(503).body(Bytes::new()).unwrap();
    cluster.owners_of(KEY)[0].reply(move |_, _| Reply::Respond(error()));
    assert_eq!(put(&client).await.unwrap_err().outcome(), Outcome::Unknown);
    put(&client).await.unwrap();
}

#[tokio::test]
async fn retries_are_bounded_for_the_whole_client() {
    let node = MockNode::start("n1").await;
    node.reply(|_, _| Reply::Respond(problem(ProblemCode::Overloaded)));
    let client = Client::new(&[node.address.parse().unwrap()], options());
    assert!(join_all((0..100).map(|_| put(&client))).await.iter().all(Result::is_err));
    // The first attempts, the saved retries, and those of 1.5 seconds.
    assert!(node.requests().len() <= 100 + 1000 + 200, "{}", node.requests().len());
}

#[tokio::test]
async fn a_client_that_ignores_the_ring_stays_with_its_load_balancer() {
    let cluster = MockCluster::start().await;
    let [balancer, others @ ..] = cluster.owners_of(KEY);
    balancer.reply(|_, before| match before {
        0 => Reply::Reset,
        1 => Reply::Respond(Response::builder().status(502).body(Bytes::new()).unwrap()),
        _ => Reply::Respond(value("n1", b"v")),
    });
    let options = ClientOptions { routing: Routing::Any, ..options() };
    let client = Client::connect(&[balancer.address.parse().unwrap()], options).await.unwrap();
    client.get(KEY, GetOptions::default()).await.unwrap();
    assert!(others.iter().all(|it| it.requests().is_empty()));
}

#[tokio::test]
async fn a_client_that_ignores_the_ring_survives_its_only_endpoint() {
    let mut cluster = MockCluster::start().await;
    let options = ClientOptions { routing: Routing::Any, ..options() };
    let client = Client::connect(&cluster.endpoints()[..1], options).await.unwrap();
    cluster.nodes[0].stop().await;
    cluster.nodes[0].reply(|_, _| Reply::Reset);
    for node in &cluster.nodes[1..] {
        node.reply(|_, _| Reply::Respond(value("n2", b"v")));
    }
    assert!(client.get(KEY, GetOptions::default()).await.unwrap().into_value().is_some());
}

#[tokio::test]
async fn a_connection_with_an_unsent_body_is_not_reused() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client =
        Client::new(&[listener.local_addr().unwrap().to_string().parse().unwrap()], options());
    let _server = tokio::spawn(async move {
        let mut sockets = Vec::new();
        for _ in 0..2 {
            let (mut socket, _) = listener.accept().await.unwrap();
            socket.read_u8().await.unwrap();
            socket.write_all(b"HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n").await.unwrap();
            sockets.push(socket);
        }
        sockets
    });
    let client = client.with_deadline(Duration::from_secs(600));
    for bytes in [8 << 20, 1] {
        let options = PutOptions::default();
        let sent =
            timeout(Duration::from_secs(20), client.put(KEY, vec![0; bytes].into(), &options));
        assert!(sent.await.unwrap().unwrap_err().to_string().contains("413"));
    }
}

#[tokio::test]
async fn large_puts_that_stall_on_a_fast_link_do_not_block_others() {
    let node = MockNode::start("n1").await;
    node.reply(|request, _| match request.path.contains("stalled") {
        true => Reply::Hang,
        false => Reply::Respond(acknowledged("n1", 7)),
    });
    let client = Client::new(&[node.address.parse().unwrap()], options())
        .with_deadline(Duration::from_secs(60));
    let (value, options) = (Bytes::from(vec![0; 2 << 20]), PutOptions::default());
    let put = |key: &'static [u8]| client.put(key, value.clone(), &options);
    put(KEY).await.unwrap();
    tokio::select! {
        biased;
        _ = join_all((0..4).map(|_| put(b"stalled"))) => panic!("the stalled puts have ended"),
        healthy = put(KEY) => assert_eq!(healthy.unwrap().version, Some(7)),
    }
}
