//! Multiplexing, against a mock node whose streams the test reads and writes frame by frame.

use std::convert::Infallible;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::join_all;
use futures_util::stream;
use http::Response;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Incoming;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::mock::{MockNode, Reply, acknowledged, options, value};
use crate::client::{Client, ClientError, ClientOptions, GetOptions, PutOptions, Routing};
use crate::multiplex::{Frame, Kind, PART_BYTES_MAX, encode_control, encode_response};

/// The node's end of a stream. Dropping it ends the response.
pub struct MockStream {
    incoming: Incoming,
    input: BytesMut,
    outgoing: mpsc::UnboundedSender<Bytes>,
}

impl MockStream {
    pub fn new(incoming: Incoming) -> (Self, Response<BoxBody<Bytes, Infallible>>) {
        let (outgoing, mut receiver) = mpsc::unbounded_channel();
        let body = stream::poll_fn(move |context| {
            receiver.poll_recv(context).map(|it| Some(Ok(hyper::body::Frame::data(it?))))
        });
        let response = Response::new(StreamBody::new(body).boxed());
        (Self { incoming, input: BytesMut::new(), outgoing }, response)
    }

    /// Returns the next frame, or `None` at the end of the request.
    async fn next(&mut self) -> Option<Frame> {
        loop {
            if let Some(frame) = Frame::take(&mut self.input, PART_BYTES_MAX).unwrap() {
                return Some(frame);
            }
            self.input.extend_from_slice(self.incoming.frame().await?.ok()?.data_ref()?);
        }
    }

    async fn echo_ping(&mut self) {
        assert_eq!(self.next().await.unwrap().kind, Kind::Ping);
        self.control(Kind::Ping, 0);
    }

    fn control(&self, kind: Kind, id: u64) {
        let mut frame = BytesMut::new();
        encode_control(&mut frame, kind, id, "");
        self.outgoing.send(frame.freeze()).unwrap();
    }

    fn respond(&self, id: u64, response: &Response<Bytes>) {
        let mut frame = BytesMut::new();
        encode_response(&mut frame, id, response);
        self.outgoing.send(frame.freeze()).unwrap();
    }
}

async fn start() -> (MockNode, Client) {
    let node = MockNode::start("n1").await;
    node.reply(|request, _| match request.method.as_str() {
        "GET" => Reply::Respond(value("n1", b"single")),
        _ => Reply::Respond(acknowledged("n1", 1)),
    });
    let deadline = Duration::from_secs(20);
    let options = ClientOptions { routing: Routing::Any, deadline, ..options() };
    let client = Client::new(&[node.address.parse().unwrap()], options);
    (node, client)
}

/// Returns a client with an open stream, and a node without recorded requests.
async fn start_with_stream() -> (MockNode, Client, MockStream) {
    let (node, client) = start().await;
    let mut streams = node.accept_stream();
    let gets = [get(&client, "a"), get(&client, "b")];
    let mut stream = streams.recv().await.unwrap();
    stream.echo_ping().await;
    stream.echo_ping().await;
    // A call may have fallen back to a single request, so repeat calls until one is multiplexed.
    let mut gets = Box::pin(join_all(gets));
    let mut is_used = false;
    loop {
        tokio::select! {
            frame = stream.next() => {
                stream.respond(frame.unwrap().id, &value("n1", b""));
                is_used = true;
            }
            _ = &mut gets => match is_used {
                true => break,
                false => gets = Box::pin(join_all([get(&client, "a"), get(&client, "b")])),
            },
        }
    }
    node.clear_requests();
    (node, client, stream)
}

fn get(client: &Client, key: &'static str) -> JoinHandle<Result<Bytes, ClientError>> {
    let client = client.clone();
    tokio::spawn(async move {
        Ok(client.get(key.as_bytes(), GetOptions::default()).await?.into_value().unwrap().bytes)
    })
}

fn put(client: &Client, bytes: usize, once: bool) -> JoinHandle<Result<(), ClientError>> {
    let (client, options) = (client.clone(), PutOptions { once, ..PutOptions::default() });
    tokio::spawn(async move { client.put(b"k", vec![0; bytes].into(), &options).await.map(drop) })
}

#[tokio::test]
async fn sequential_calls_and_a_client_without_multiplexing_open_no_stream() {
    let (node, client) = start().await;
    let mut streams = node.accept_stream();
    for _ in 0..3 {
        get(&client, "a").await.unwrap().unwrap();
    }
    let single = client.with_multiplexing(false);
    join_all((0..10).map(|_| get(&single, "a"))).await;
    assert_eq!((node.requests().len(), streams.try_recv().is_err()), (13, true));
}

#[tokio::test]
async fn responses_arrive_in_any_order_and_a_get_never_joins_an_earlier_one() {
    let (node, client, mut stream) = start_with_stream().await;
    let first = get(&client, "a");
    let first_id = stream.next().await.unwrap().id;
    let second = get(&client, "a");
    let second_id = stream.next().await.unwrap().id;
    stream.respond(second_id, &value("n1", b"new"));
    assert_eq!(second.await.unwrap().unwrap(), "new");
    stream.respond(first_id, &value("n1", b"old"));
    assert_eq!(first.await.unwrap().unwrap(), "old");
    assert!(node.requests().is_empty());
}

#[tokio::test]
async fn after_a_broken_stream_only_reads_and_idempotent_writes_are_resent() {
    let (node, client, mut stream) = start_with_stream().await;
    let (plain, once, read) = (put(&client, 1, false), put(&client, 2, true), get(&client, "a"));
    for _ in 0..3 {
        stream.next().await.unwrap();
    }
    drop(stream);
    assert!(matches!(plain.await.unwrap(), Err(ClientError::Unknown { .. })));
    once.await.unwrap().unwrap();
    assert_eq!(read.await.unwrap().unwrap(), "single");
    let mut sizes: Vec<_> = node.requests().iter().map(|it| it.body.len()).collect();
    sizes.sort_unstable();
    assert_eq!(sizes, [0, 2]);
}

#[tokio::test]
async fn a_write_that_the_node_has_not_read_is_sent_again() {
    let (node, client, mut stream) = start_with_stream().await;
    let (read, unread) = (put(&client, 1, false), put(&client, 2, false));
    let id = stream.next().await.unwrap().id;
    stream.next().await.unwrap();
    stream.control(Kind::GoAway, id);
    unread.await.unwrap().unwrap();
    stream.respond(id, &acknowledged("n1", 1));
    read.await.unwrap().unwrap();
    assert_eq!(Vec::from_iter(node.requests().iter().map(|it| it.body.len())), [2]);
}

#[tokio::test]
async fn large_values_get_requests_of_their_own() {
    let (node, client, mut stream) = start_with_stream().await;
    put(&client, PART_BYTES_MAX + 1, false).await.unwrap().unwrap();
    node.reply(|_, _| Reply::Respond(value("n1", &[0; PART_BYTES_MAX + 1])));
    let read = get(&client, "large");
    let frame = stream.next().await.unwrap();
    assert!(frame.head.starts_with(b"GET"), "{frame:?}");
    stream.control(Kind::TooLarge, frame.id);
    assert_eq!(read.await.unwrap().unwrap().len(), PART_BYTES_MAX + 1);
    // The next value is probably large too.
    get(&client, "other").await.unwrap().unwrap();
    assert_eq!(node.requests().len(), 3);
}

#[tokio::test]
async fn a_burst_of_gets_after_a_large_value_still_shares_the_stream() {
    let (node, client, mut stream) = start_with_stream().await;
    node.reply(|_, _| Reply::Respond(value("n1", &[0; PART_BYTES_MAX + 1])));
    let large = get(&client, "large");
    let id = stream.next().await.unwrap().id;
    stream.control(Kind::TooLarge, id);
    large.await.unwrap().unwrap();

    node.reply(|_, _| Reply::Respond(value("n1", b"single")));
    let mut gets = Box::pin(join_all((0..50).map(|_| get(&client, "a"))));
    let values = loop {
        tokio::select! {
            frame = stream.next() => stream.respond(frame.unwrap().id, &value("n1", b"shared")),
            values = &mut gets => break values,
        }
    };
    let values = values.into_iter().map(|value| value.unwrap().unwrap());
    assert_eq!(values.filter(|value| value == "single").count(), 8);
}

#[tokio::test]
async fn a_silent_stream_is_abandoned() {
    let (_node, client, mut stream) = start_with_stream().await;
    let lost = put(&client.with_deadline(Duration::from_millis(50)), 1, false).await.unwrap();
    assert!(matches!(lost, Err(ClientError::Unknown { .. })));
    assert_eq!(get(&client, "a").await.unwrap().unwrap(), "single");
    while let Some(frame) = stream.next().await {
        assert!(frame.head.starts_with(b"PUT"), "{frame:?}");
    }
}

#[tokio::test]
async fn a_stream_that_stops_flowing_after_its_first_ping_gets_no_request() {
    let (node, client) = start().await;
    let mut streams = node.accept_stream();
    let puts: Vec<_> = (0..10).map(|_| put(&client, 1, false)).collect();
    let mut stream = streams.recv().await.unwrap();
    stream.echo_ping().await;
    assert!(join_all(puts).await.into_iter().all(|put| put.unwrap().is_ok()));
    assert_eq!(node.requests().len(), 10);
    while let Some(frame) = stream.next().await {
        assert_eq!(frame.kind, Kind::Ping);
    }
}
