//! Tests of connections: ordering, limits, timeouts, malformed input, both protocols and graceful
//! shutdown.

use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{Request, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use test_clock::TestClock;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use super::fake::FakeNode;
use super::raw::wait_for;
use super::{ClientLimits, TestServer};
use crate::frontend::limits::HEADERS_MAX;

/// Type of the first frame that a server sends.
const HTTP2_SETTINGS: u8 = 4;

/// Returns timeouts that are short enough to fire during a test.
fn short_timeouts() -> ClientLimits {
    ClientLimits {
        head_timeout: Duration::from_millis(200),
        idle_timeout: Duration::from_millis(400),
        body_pause_max: Duration::from_millis(400),
        drain_timeout: Duration::from_millis(300),
        ..ClientLimits::default()
    }
}

#[tokio::test]
async fn pipelined_requests_get_responses_in_order() {
    let server = TestServer::bootstrapped().await;
    let mut connection = server.connect().await;
    let mut requests = String::new();
    for number in 0..50 {
        requests += &format!(
            "PUT /v1/kv/k{number} HTTP/1.1\r\nHost: t\r\nContent-Length: 3\r\n\r\n{number:03}"
        );
        requests += &format!("GET /v1/kv/k{number} HTTP/1.1\r\nHost: t\r\n\r\n");
    }
    connection.send(requests).await;
    for number in 0..50 {
        let put = connection.response(false).await;
        assert_eq!((put.status, put.header("etag")), (204, Some(&*format!("\"{}\"", number + 1))));
        let got = connection.response(false).await;
        assert_eq!(got.body, format!("{number:03}").into_bytes());
    }
}

#[tokio::test]
async fn a_raw_fragment_in_a_target_is_rejected_and_never_selects_another_key() {
    let server = TestServer::bootstrapped().await;
    let mut connection = server.connect().await;
    connection.send("PUT /v1/kv/order HTTP/1.1\r\nHost: t\r\nContent-Length: 3\r\n\r\n#17").await;
    assert_eq!(connection.response(false).await.status, 204, "a `#` in a value is not a fragment");
    for parts in
        [&["PUT /v1/kv/order#17 HTTP/1.1\r\n"][..], &["PUT /v1/kv/or", "der#17 HTTP/1.1\r\n"]]
    {
        let mut connection = server.connect().await;
        for part in parts {
            connection.send(*part).await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        connection.send("Host: t\r\nContent-Length: 1\r\n\r\nv").await;
        let response = connection.response(false).await;
        assert_eq!(response.status, 400);
        assert!(String::from_utf8_lossy(&response.body).contains("malformed-key"), "{response:?}");
    }
    let mut connection = server.connect().await;
    connection.send("GET /v1/kv/order HTTP/1.1\r\nHost: t\r\n\r\n").await;
    assert_eq!(connection.response(false).await.body, b"#17");
}

#[tokio::test]
async fn a_value_without_a_length_is_rejected_over_http_1_0() {
    let server = TestServer::bootstrapped().await;
    let mut connection = server.connect().await;
    connection.send("PUT /v1/kv/a HTTP/1.0\r\n\r\nvalue").await;
    let response = connection.response(false).await;
    assert_eq!(response.status, 400, "{response:?}");
    let mut connection = server.connect().await;
    connection.send("PUT /v1/kv/a HTTP/1.0\r\nContent-Length: 5\r\n\r\nvalue").await;
    assert_eq!(connection.response(false).await.status, 204);
}

#[tokio::test]
async fn a_half_closed_connection_still_gets_its_response() {
    let server = TestServer::bootstrapped().await;
    server.backend().blocked.send_replace(true);
    let mut connection = server.connect().await;
    connection.send("PUT /v1/kv/a HTTP/1.1\r\nHost: t\r\nContent-Length: 1\r\n\r\nv").await;
    connection.stream.shutdown().await.unwrap();
    tokio::task::yield_now().await;
    server.backend().blocked.send_replace(false);
    assert_eq!(connection.response(false).await.status, 204);
}

#[tokio::test]
async fn headers_have_a_limit() {
    let server = TestServer::bootstrapped().await;
    let mut connection = server.connect().await;
    let filler = format!("X-Filler: {}\r\n", "a".repeat(30_000));
    assert_eq!(connection.request("GET /livez", &filler, b"").await.status, 200);
    let filler = format!("X-Filler: {}\r\n", "a".repeat(70_000));
    let response = connection.request("GET /livez", &filler, b"").await;
    assert_eq!(response.status, 431);
    let many = "X: y\r\n".repeat(200);
    let mut connection = server.connect().await;
    assert_eq!(connection.request("GET /livez", &many, b"").await.status, 431);
}

#[tokio::test]
async fn garbage_is_rejected_or_disconnected_and_has_no_effect() {
    let server = TestServer::bootstrapped().await;
    for garbage in [
        &b"\0\x01\x02\x03\xff\xfe\r\n\r\n"[..],
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n",
        b"GET\r\n\r\n",
        b"GET /v1/kv/a b HTTP/1.1\r\n\r\n",
        b"GET /v1/kv/\xff HTTP/1.1\r\n\r\n",
        b"PUT /v1/kv/a HTTP/1.1\r\nContent-Length: -1\r\n\r\n",
        b"PUT /v1/kv/a HTTP/1.1\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nab",
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\nnot a frame at all",
    ] {
        let mut connection = server.connect().await;
        connection.send(garbage).await;
        connection.stream.shutdown().await.unwrap();
        let rest = connection.read_until_closed().await;
        let shown = String::from_utf8_lossy(&rest);
        assert!(
            rest.is_empty() || shown.starts_with("HTTP/1.1 400") || rest[3] == HTTP2_SETTINGS,
            "{shown:?}"
        );
    }
    assert_eq!(server.backend().writes.load(std::sync::atomic::Ordering::SeqCst), 0);
    assert_eq!(server.connect().await.request("GET /livez", "", b"").await.status, 200);
}

#[tokio::test]
async fn silent_slow_and_idle_connections_time_out() {
    let _clock = TestClock::idle_time();

    let server = TestServer::start(FakeNode::bootstrapped(), short_timeouts()).await;
    let before = Instant::now();
    let mut silent = server.connect().await;
    let mut slow = server.connect().await;
    let mut slow_second = server.connect().await;
    let mut idle = server.connect().await;
    slow.send("GET /livez HTTP/1.1\r\nHost:").await;
    assert_eq!(slow_second.request("GET /livez", "", b"").await.status, 200);
    slow_second.send("GET /li").await;
    assert_eq!(idle.request("GET /livez", "", b"").await.status, 200);
    for connection in [&mut silent, &mut slow, &mut slow_second, &mut idle] {
        assert!(connection.read_until_closed().await.is_empty());
    }
    assert!(
        before.elapsed() >= short_timeouts().idle_timeout,
        "an idle connection ended too early"
    );
    let text = server.app.metrics().render(&[]);
    for line in [r#"{reason="slow_head"} 3"#, r#"{reason="idle"} 1"#] {
        assert!(text.contains(line), "{line} is not in\n{text}");
    }
}

#[tokio::test]
async fn an_active_connection_never_times_out() {
    let _clock = TestClock::idle_time();

    let server = TestServer::start(FakeNode::bootstrapped(), short_timeouts()).await;
    let mut connection = server.connect().await;
    let before = Instant::now();
    while before.elapsed() < 2 * short_timeouts().idle_timeout {
        assert_eq!(connection.request("GET /v1/kv/a", "", b"").await.status, 404);
        tokio::time::sleep(short_timeouts().head_timeout / 4).await;
    }
    server.backend().blocked.send_replace(true);
    connection.send("PUT /v1/kv/a HTTP/1.1\r\nHost: t\r\nContent-Length: 1\r\n\r\nv").await;
    tokio::time::sleep(2 * short_timeouts().idle_timeout).await;
    server.backend().blocked.send_replace(false);
    assert_eq!(connection.response(false).await.status, 204);
}

#[tokio::test]
async fn a_client_that_does_not_read_its_response_is_disconnected() {
    let _clock = TestClock::idle_time();

    let server = TestServer::start(FakeNode::bootstrapped(), short_timeouts()).await;
    let mut connection = server.connect().await;
    let value = vec![7; 1 << 20];
    assert_eq!(connection.request("PUT /v1/kv/a", "", &value).await.status, 204);
    let many = "GET /v1/kv/a HTTP/1.1\r\nHost: t\r\n\r\n".repeat(64);
    connection.send(many).await;
    let metrics = server.app.metrics();
    wait_for("the stalled connection to be closed", || {
        metrics.render(&[]).contains(r#"{reason="stalled"} 1"#)
    })
    .await;
}

#[tokio::test]
async fn silent_connections_are_closed_to_admit_active_ones() {
    let limits = ClientLimits { connections_max: 4, ..ClientLimits::default() };
    let server = TestServer::start(FakeNode::bootstrapped(), limits).await;
    let mut busy = server.connect().await;
    assert_eq!(busy.request("GET /livez", "", b"").await.status, 200);
    let mut silent = Vec::new();
    for _ in 0..20 {
        silent.push(server.connect().await);
    }
    let mut other = server.connect().await;
    assert_eq!(other.request("GET /livez", "", b"").await.status, 200);
    assert_eq!(busy.request("GET /livez", "", b"").await.status, 200);
}

#[tokio::test]
async fn idle_connections_are_closed_at_the_connection_limit() {
    let _clock = TestClock::idle_time();

    let limits = ClientLimits {
        connections_max: 4,
        idle_timeout: Duration::from_secs(60),
        ..short_timeouts()
    };
    let server = TestServer::start(FakeNode::bootstrapped(), limits).await;
    let mut busy = server.connect().await;
    busy.send("GET /v1/ring?after_epoch=1&wait=2s HTTP/1.1\r\nHost: t\r\n\r\n").await;
    wait_for("the poll to wait", || server.app.quotas().long_polls.used() == 1).await;
    let mut idle = Vec::new();
    for _ in 0..3 {
        let mut connection = server.connect().await;
        assert_eq!(connection.request("GET /livez", "", b"").await.status, 200);
        idle.push(connection);
    }
    tokio::time::sleep(short_timeouts().head_timeout).await;
    // The first attempt may find no free slot, but it causes one to be freed.
    let mut statuses = Vec::new();
    for _ in 0..4 {
        statuses.push(server.connect().await.request("GET /v1/kv/k", "", b"").await.status);
    }
    assert!(statuses.contains(&404), "{statuses:?}");
    assert!(idle[0].read_until_closed().await.is_empty());
    assert_eq!(busy.response(false).await.status, 304, "a connection in use stays");
}

#[tokio::test]
async fn connections_over_the_limit_get_503() {
    let limits = ClientLimits { connections_max: 2, ..ClientLimits::default() };
    let server = TestServer::start(FakeNode::bootstrapped(), limits).await;
    let mut first = server.connect().await;
    assert_eq!(first.request("GET /livez", "", b"").await.status, 200);
    let mut second = server.connect().await;
    assert_eq!(second.request("GET /livez", "", b"").await.status, 200);
    let mut third = server.connect().await;
    let rejected = third.request("GET /v1/kv/k", "", b"").await;
    assert_eq!((rejected.status, rejected.code().as_str()), (503, "overloaded"));
    assert!(third.read_until_closed().await.is_empty());
    drop(second);
    let metrics = server.app.metrics();
    wait_for("the second connection to end", || {
        metrics.render(&[]).contains("ringkv_http_connections 1\n")
    })
    .await;
    // The slot may be released shortly after the gauge drops.
    let deadline = Instant::now() + Duration::from_secs(10);
    loop {
        let status = server.connect().await.request("GET /v1/kv/k", "", b"").await.status;
        if status == 404 {
            break;
        }
        assert_eq!(status, 503);
        assert!(Instant::now() < deadline, "the closed connection did not release its slot");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn probes_and_operators_are_served_while_clients_hold_all_connections() {
    let _clock = TestClock::idle_time();

    let limits = ClientLimits { connections_max: 1, ..ClientLimits::default() };
    let server = TestServer::start(FakeNode::bootstrapped(), limits).await;
    let mut busy = server.connect().await;
    busy.send("GET /v1/ring?after_epoch=1&wait=60s HTTP/1.1\r\nHost: t\r\n\r\n").await;
    wait_for("the poll to wait", || server.app.quotas().long_polls.used() == 1).await;

    let mut silent = Vec::new();
    for _ in 0..crate::frontend::limits::CONCURRENT_REJECTIONS_MAX {
        silent.push(server.connect().await);
    }

    for probe in ["GET /livez", "GET /readyz", "GET /metrics", "GET /v1/admin/status"] {
        assert_eq!(server.connect().await.request(probe, "", b"").await.status, 200, "{probe}");
    }
    assert_eq!(server.connect().await.request("GET /v1/kv/k", "", b"").await.status, 503);
}

#[tokio::test]
async fn shutdown_finishes_requests_in_flight_and_stops_accepting() {
    let server = TestServer::start(FakeNode::bootstrapped(), ClientLimits::default()).await;
    server.backend().blocked.send_replace(true);
    let mut idle = server.connect().await;
    assert_eq!(idle.request("GET /readyz", "", b"").await.status, 200);
    let mut fresh = server.connect().await;
    let mut polling = server.connect().await;
    polling.send("GET /v1/ring?after_epoch=1&wait=30s HTTP/1.1\r\nHost: t\r\n\r\n").await;
    let mut busy = server.connect().await;
    busy.send("PUT /v1/kv/a HTTP/1.1\r\nHost: t\r\nContent-Length: 1\r\n\r\nv").await;
    wait_for("the requests to be in flight", || {
        let writes = server.backend().writes.load(std::sync::atomic::Ordering::SeqCst);
        writes == 1 && server.app.quotas().long_polls.used() == 1
    })
    .await;

    server.stop.send_replace(true);
    assert_eq!(polling.response(false).await.status, 304);
    assert!(idle.read_until_closed().await.is_empty());
    let response = fresh.request("GET /v1/kv/a", "", b"").await;
    assert_eq!(response.status, 404, "a client that had already connected is served");
    assert!(TcpStream::connect(server.address).await.is_err(), "the listener is still open");
    server.backend().blocked.send_replace(false);
    assert_eq!(busy.response(false).await.status, 204);
    server.task.await.unwrap();
}

#[tokio::test]
async fn shutdown_does_not_wait_forever() {
    let _clock = TestClock::idle_time();

    let server = TestServer::start(FakeNode::bootstrapped(), short_timeouts()).await;
    server.backend().blocked.send_replace(true);
    let mut busy = server.connect().await;
    busy.send("PUT /v1/kv/a HTTP/1.1\r\nHost: t\r\nContent-Length: 1\r\n\r\nv").await;
    wait_for("the write to be in flight", || {
        server.backend().writes.load(std::sync::atomic::Ordering::SeqCst) == 1
    })
    .await;
    server.stop.send_replace(true);
    server.task.await.unwrap();
    assert!(busy.read_until_closed().await.is_empty());
}

#[tokio::test]
async fn both_protocols_share_a_port() {
    let server = TestServer::bootstrapped().await;
    let stream = TcpStream::connect(server.address).await.unwrap();
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream))
            .await
            .unwrap();
    tokio::spawn(connection);
    let long_key = "%ff".repeat(4096);
    let value = Bytes::from(vec![7; 1 << 20]);
    let mut send = async |method: &str, path: &str, body: Bytes| {
        let uri = format!("http://t{path}");
        let request = Request::builder().method(method).uri(uri).body(Full::new(body)).unwrap();
        sender.ready().await.unwrap();
        let (head, body) = sender.send_request(request).await.unwrap().into_parts();
        (head, body.collect().await.unwrap().to_bytes())
    };
    let path = format!("/v1/kv/{long_key}");
    let (put, _) = send("PUT", &path, value.clone()).await;
    assert_eq!(put.status, StatusCode::NO_CONTENT);
    let (got, body) = send("GET", &path, Bytes::new()).await;
    assert_eq!((got.status, body), (StatusCode::OK, value.clone()));
    let (head, body) = send("HEAD", &path, Bytes::new()).await;
    assert_eq!((head.status, body), (StatusCode::OK, Bytes::new()));
    assert_eq!(head.headers["content-length"], value.len().to_string().as_str());
    let (rejected, _) = send("PUT", "/v1/kv/a", Bytes::from(vec![7; (1 << 20) + 1])).await;
    assert_eq!(rejected.status, StatusCode::PAYLOAD_TOO_LARGE);
    let (got, _) = send("GET", "/v1/kv/a", Bytes::new()).await;
    assert_eq!(got.status, StatusCode::NOT_FOUND);

    // Each header costs the client about one byte, and the node much more.
    let mut many = Request::get("http://t/v1/kv/a");
    for _ in 0..=HEADERS_MAX {
        many = many.header("x", "");
    }
    let rejected = sender.send_request(many.body(Full::default()).unwrap()).await.unwrap();
    assert_eq!(rejected.status(), StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE);
}

#[tokio::test]
async fn a_long_poll_ends_on_a_new_epoch_or_on_its_timeout() {
    let server = TestServer::start(FakeNode::uninitialised(), ClientLimits::default()).await;
    let mut connection = server.connect().await;
    let response = connection.request("GET /v1/ring?after_epoch=0&wait=20ms", "", b"").await;
    assert_eq!((response.status, response.header("kv-ring-epoch")), (304, Some("0")));
    connection.send("GET /v1/ring?after_epoch=0&wait=30s HTTP/1.1\r\nHost: t\r\n\r\n").await;
    wait_for("the poll to wait", || server.app.quotas().long_polls.used() == 1).await;
    server.backend().publish();
    let response = connection.response(false).await;
    assert_eq!((response.status, response.header("etag")), (200, Some("\"1\"")));
    let document: kvapi::RingDocument = serde_json::from_slice(&response.body).unwrap();
    assert_eq!(document.directory.nodes.len(), 3);
    assert_eq!(server.app.quotas().long_polls.used(), 0);
}

#[tokio::test]
async fn long_polls_have_a_limit() {
    let limits = ClientLimits { long_polls_max: 1, ..ClientLimits::default() };
    let server = TestServer::start(FakeNode::bootstrapped(), limits).await;
    let mut first = server.connect().await;
    first.send("GET /v1/ring?after_epoch=1&wait=30s HTTP/1.1\r\nHost: t\r\n\r\n").await;
    wait_for("the poll to wait", || server.app.quotas().long_polls.used() == 1).await;
    let mut second = server.connect().await;
    let rejected = second.request("GET /v1/ring?after_epoch=1&wait=30s", "", b"").await;
    assert_eq!((rejected.status, rejected.code().as_str()), (503, "overloaded"));
    let immediate = second.request("GET /v1/ring?after_epoch=0&wait=30s", "", b"").await;
    assert_eq!(immediate.status, 200);
}

#[tokio::test]
async fn the_ring_is_sent_as_canonical_bytes_on_request() {
    let server = TestServer::bootstrapped().await;
    let mut connection = server.connect().await;
    let accept = "Accept: application/octet-stream\r\n";
    let response = connection.request("GET /v1/ring", accept, b"").await;
    assert_eq!(response.header("content-type"), Some("application/octet-stream"));
    let ring = placement::RingSnapshot::from_canonical_bytes(&response.body).unwrap();
    assert_eq!(ring, kvadmin::test_cluster::first_view().state.ring);
    let accept = "Accept: application/json, application/octet-stream\r\n";
    let response = connection.request("GET /v1/ring", accept, b"").await;
    assert_eq!(response.header("content-type"), Some("application/json"));
}
