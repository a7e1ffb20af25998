//! Tests of `/v1/multiplex`, frame by frame.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::{Request, Response};
use hyper_util::rt::TokioIo;
use kvapi::multiplex::{
    CALLS_MAX, Frame, Kind, MULTIPLEX_PATH, PART_BYTES_MAX, PROTOCOL, encode_control,
    encode_request,
};
use kvapi::stream::Stream;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::TestServer;
use super::fake::FakeNode;
use super::raw::wait_for;
use crate::frontend::limits::ClientLimits;

const TIMEOUT: Duration = Duration::from_secs(20);

/// The client's end of a stream.
pub(super) struct TestStream {
    outgoing: mpsc::UnboundedSender<Bytes>,
    incoming: Box<dyn AsyncRead + Send + Unpin>,
    input: BytesMut,
    last_id: u64,
}

impl TestStream {
    async fn open(server: &TestServer) -> Self {
        Self::open_on(Stream::Plain(TcpStream::connect(server.address).await.unwrap()), &[]).await
    }

    pub(super) async fn open_on(socket: Stream, headers: &[(&str, &str)]) -> Self {
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(socket)).await.unwrap();
        tokio::spawn(connection.with_upgrades());
        let own =
            [("host", "127.0.0.1"), ("connection", "keep-alive, Upgrade"), ("upgrade", PROTOCOL)];
        let request = own
            .iter()
            .chain(headers)
            .fold(Request::get(MULTIPLEX_PATH), |it, (name, value)| it.header(*name, *value));
        let response = sender.send_request(request.body(String::new()).unwrap()).await.unwrap();
        assert_eq!(response.status(), 101);
        let socket = TokioIo::new(hyper::upgrade::on(response).await.unwrap());
        let (incoming, mut writer) = tokio::io::split(socket);
        let (outgoing, mut receiver) = mpsc::unbounded_channel::<Bytes>();
        tokio::spawn(async move {
            while let Some(frame) = receiver.recv().await {
                let _ = writer.write_all(&frame).await.and(writer.flush().await);
            }
        });
        Self { outgoing, incoming: Box::new(incoming), input: BytesMut::new(), last_id: 0 }
    }

    /// Sends a request, and returns its ID.
    fn send(&mut self, request: http::request::Builder, body: impl Into<Bytes>) -> u64 {
        let mut frame = BytesMut::new();
        self.last_id += 1;
        encode_request(&mut frame, self.last_id, &request.body(body.into()).unwrap());
        self.outgoing.send(frame.freeze()).unwrap();
        self.last_id
    }

    pub(super) async fn call(&mut self, method: &str, uri: &str, body: &str) -> Response<Bytes> {
        let id = self.send(Request::builder().method(method).uri(uri), body.to_owned());
        self.expect(Kind::Response, id).await.into_response().unwrap()
    }

    async fn expect(&mut self, kind: Kind, id: u64) -> Frame {
        let frame = self.next().await.expect("the stream continues");
        assert_eq!((frame.kind, frame.id), (kind, id), "{frame:?}");
        frame
    }

    /// Returns `None` at the end of the response.
    async fn next(&mut self) -> Option<Frame> {
        loop {
            if let Some(frame) = Frame::take(&mut self.input, usize::MAX).unwrap() {
                return Some(frame);
            }
            let read = timeout(TIMEOUT, self.incoming.read_buf(&mut self.input)).await;
            if read.expect("a frame in time").unwrap() == 0 {
                return None;
            }
        }
    }
}

fn writes(server: &TestServer) -> usize {
    server.backend().writes.load(Ordering::SeqCst)
}

#[tokio::test]
async fn a_multiplexed_request_gets_the_response_of_a_single_request() {
    let (single, multiplexed) =
        (TestServer::bootstrapped().await, TestServer::bootstrapped().await);
    let (mut client, mut stream) = (single.connect().await, TestStream::open(&multiplexed).await);
    for (method, uri, body) in [
        ("GET", "/v1/kv/a", ""),
        ("PUT", "/v1/kv/a?ttl=100", "41"),
        ("POST", "/v1/kv/a?op=incr", ""),
        ("GET", "/v1/kv64/YQ?consistency=stale", ""),
        ("HEAD", "/v1/kv/a", ""),
        ("PUT", "/v1/kv/empty", ""),
        ("GET", "/v1/kv/empty", ""),
        ("GET", "/v1/kv/a?unknown=1", ""),
        ("PATCH", "/v1/kv/a", ""),
        ("DELETE", "/v1/kv/a", ""),
    ] {
        let expected = client.request(&format!("{method} {uri}"), "", body.as_bytes()).await;
        let actual = stream.call(method, uri, body).await;
        assert_eq!(
            (actual.status().as_u16(), &actual.body()[..]),
            (expected.status, &expected.body[..])
        );
        let omitted = [
            "date",
            "content-security-policy",
            "x-content-type-options",
            "cache-control",
            "accept-ranges",
        ];
        for (name, value) in expected.headers.iter().filter(|it| !omitted.contains(&&*it.0)) {
            if name != "content-length" || method == "HEAD" {
                assert_eq!(actual.headers()[name], value, "{name} of {method} {uri}");
            }
        }
    }
}

#[tokio::test]
async fn an_overloaded_stream_sheds_only_writes_without_enough_time() {
    let server = TestServer::bootstrapped().await;
    let mut stream = TestStream::open(&server).await;
    assert_eq!(stream.call("PUT", "/v1/kv/!overloaded", "").await.status(), 503);
    for (method, uri, timeout_ms, status) in [
        ("PUT", "/v1/kv/%21slow?ttl=5", "250", 503),
        ("DELETE", "/v1/kv/!slow", "250", 503),
        ("GET", "/v1/kv/!slow", "250", 404),
        ("PUT", "/v1/kv/!slow", "soon", 400),
        ("PUT", "/v1/kv/!slow", "3000", 204),
        ("PUT", "/v1/kv/other", "250", 204),
    ] {
        let id = stream.send(
            Request::builder().method(method).uri(uri).header("kv-timeout-ms", timeout_ms),
            "",
        );
        let response = stream.expect(Kind::Response, id).await.into_response().unwrap();
        assert_eq!(response.status(), status, "{method} {uri} within {timeout_ms}");
        if status == 503 {
            let problem: kvapi::Problem = serde_json::from_slice(response.body()).unwrap();
            assert_eq!(response.headers()["kv-partition"], problem.partition.unwrap().to_string());
            assert!(response.headers().contains_key("kv-served-by"));
        }
    }
    assert_eq!(writes(&server), 3);
}

#[tokio::test]
async fn only_requests_beyond_the_limit_are_rejected_when_a_backlog_is_late() {
    let server = TestServer::bootstrapped().await;
    let mut stream = TestStream::open(&server).await;
    server.backend().blocked.send_replace(true);

    // The backend reports no overload, and has too little time for the requests in the socket.
    for _ in 0..2 * CALLS_MAX {
        stream.send(Request::put("/v1/kv/a").header("kv-timeout-ms", "2000"), "v");
    }

    for id in CALLS_MAX + 1..=2 * CALLS_MAX {
        let excess = stream.expect(Kind::Response, id as u64).await;
        assert_eq!(excess.into_response().unwrap().status(), 503);
    }
    assert_eq!(writes(&server), CALLS_MAX);

    server.backend().blocked.send_replace(false);
    for _ in 0..CALLS_MAX {
        assert_eq!(stream.next().await.unwrap().into_response().unwrap().status(), 204);
    }
    assert_eq!(stream.call("PUT", "/v1/kv/a", "v").await.status(), 204);
}

#[tokio::test]
async fn a_slow_request_delays_no_other_and_has_its_own_timeout() {
    let server = TestServer::bootstrapped().await;
    let mut stream = TestStream::open(&server).await;
    server.backend().blocked.send_replace(true);
    let blocked = stream.send(Request::put("/v1/kv/a"), "v");
    let electing = Request::get("/v1/kv/%7B!electing%7D").header("kv-timeout-ms", 50);
    let electing = stream.send(electing, "");
    assert_eq!(
        stream.expect(Kind::Response, electing).await.into_response().unwrap().status(),
        503
    );
    assert_eq!(stream.call("GET", "/v1/kv/b", "").await.status(), 404);
    server.backend().blocked.send_replace(false);
    stream.expect(Kind::Response, blocked).await;
}

#[tokio::test]
async fn a_large_value_is_left_to_a_single_request_and_its_read_is_refunded() {
    let server = TestServer::bootstrapped().await;
    let mut stream = TestStream::open(&server).await;
    stream.call("PUT", "/v1/kv/a", &"v".repeat(PART_BYTES_MAX)).await;
    assert_eq!(stream.call("GET", "/v1/kv/a", "").await.body().len(), PART_BYTES_MAX);
    stream.call("POST", "/v1/kv/a?op=append", "v").await;
    let id = stream.send(Request::get("/v1/kv/a"), "");
    assert_eq!(stream.expect(Kind::TooLarge, id).await.head, "16385");
    assert_eq!(*server.backend().refunded.lock().unwrap(), [b"a"]);
    assert_eq!(stream.call("HEAD", "/v1/kv/a", "").await.status(), 200);

    let id = stream.send(Request::get("/v1/kv/a").header("range", "bytes=0-"), "");
    stream.expect(Kind::TooLarge, id).await;
}

#[tokio::test]
async fn an_invalid_request_fails_alone_and_an_invalid_frame_ends_the_stream() {
    let server = TestServer::bootstrapped().await;
    let mut repeated_id = BytesMut::new();
    encode_control(&mut repeated_id, Kind::Request, 2, "PUT\n/v1/kv/a");
    for invalid in [Bytes::from(r#"{"ops": [{"op": "get"}]}"#), repeated_id.freeze()] {
        let mut stream = TestStream::open(&server).await;
        assert_eq!(stream.call("GET", "/v1/admin/status", "").await.status(), 400);
        assert_eq!(stream.call("GET", "/v1/kv/a", "").await.status(), 404);
        stream.outgoing.send(invalid).unwrap();
        assert!(!stream.expect(Kind::GoAway, 2).await.head.is_empty());
        assert_eq!((stream.next().await, writes(&server)), (None, 0));
    }
}

#[tokio::test]
async fn a_stopping_node_completes_the_requests_that_it_has_read_and_executes_no_others() {
    let server = TestServer::bootstrapped().await;
    let mut stream = TestStream::open(&server).await;
    server.backend().blocked.send_replace(true);
    for _ in 0..10 * CALLS_MAX {
        stream.send(Request::put("/v1/kv/a"), "v");
    }
    wait_for("a full stream", || writes(&server) >= CALLS_MAX).await;
    server.stop.send_replace(true);
    stream.expect(Kind::GoAway, CALLS_MAX as u64).await;
    server.backend().blocked.send_replace(false);
    for _ in 0..CALLS_MAX {
        assert_eq!(stream.next().await.unwrap().into_response().unwrap().status(), 204);
    }
    assert_eq!((stream.next().await, writes(&server)), (None, CALLS_MAX));
}

#[tokio::test]
async fn a_stream_ends_at_its_maximum_age() {
    let limits = ClientLimits { stream_age_max: Duration::from_millis(50), ..Default::default() };
    let server = TestServer::start(FakeNode::bootstrapped(), limits).await;
    let mut stream = TestStream::open(&server).await;
    assert!(stream.expect(Kind::GoAway, 0).await.head.ends_with(b"maximum age"));
    assert_eq!(stream.next().await, None);
}

#[tokio::test]
async fn a_ping_is_echoed() {
    let server = TestServer::bootstrapped().await;
    let mut stream = TestStream::open(&server).await;
    let mut ping = BytesMut::new();
    encode_control(&mut ping, Kind::Ping, 7, "");
    stream.outgoing.send(ping.freeze()).unwrap();
    stream.expect(Kind::Ping, 7).await;
    assert_eq!(stream.call("PUT", "/v1/kv/a", "v").await.status(), 204);
}

#[tokio::test]
async fn a_post_opens_no_stream() {
    let server = TestServer::bootstrapped().await;
    let response = server.connect().await.request("POST /v1/multiplex", "", b"").await;
    assert_eq!(response.status, 405);
}

#[tokio::test]
async fn an_incomplete_upgrade_is_rejected_and_its_connection_stays_usable() {
    let server = TestServer::bootstrapped().await;
    let mut client = server.connect().await;
    for headers in
        ["", "upgrade: ringkv-multiplex\r\n", "connection: upgrade\r\nupgrade: websocket\r\n"]
    {
        assert_eq!(
            client.request("GET /v1/multiplex", headers, b"").await.status,
            400,
            "{headers}"
        );
    }
}

#[tokio::test]
async fn an_idle_stream_ends() {
    let limits = ClientLimits { idle_timeout: Duration::from_millis(50), ..Default::default() };
    let server = TestServer::start(FakeNode::bootstrapped(), limits).await;
    let mut stream = TestStream::open(&server).await;
    stream.expect(Kind::GoAway, 0).await;
    assert_eq!(stream.next().await, None);
}

#[tokio::test]
async fn a_client_that_does_not_read_is_disconnected_and_its_memory_is_released() {
    let limits = ClientLimits { body_pause_max: Duration::from_millis(200), ..Default::default() };
    let server = TestServer::start(FakeNode::bootstrapped(), limits).await;
    let mut stream = TestStream::open(&server).await;
    stream.call("PUT", "/v1/kv/a", &"v".repeat(PART_BYTES_MAX)).await;
    // The responses would take 160 MiB.
    for _ in 0..10_000 {
        stream.send(Request::get("/v1/kv/a"), "");
    }
    let used = || server.app.quotas().responses.used();
    wait_for("a backlog", || used() > 0).await;
    wait_for("the end of the stream", || {
        // One batch of responses is being written, one is queued, and one is being collected.
        assert!(used() <= 3 * CALLS_MAX * (PART_BYTES_MAX + 1024), "{} bytes", used());
        used() == 0 && server.app.quotas().bodies.used() == 0
    })
    .await;
}
