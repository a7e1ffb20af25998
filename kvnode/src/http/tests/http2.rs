//! Tests of what HTTP/2 adds: concurrent requests on one connection, resets and flow control.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::bodies::long_timeouts;
use super::fake::FakeNode;
use super::http2_client::{Call, Http2Client};
use super::raw::wait_for;
use super::{ClientLimits, TestServer};

const MIB: usize = 1 << 20;
const LONG_POLL: &str = "GET /v1/ring?after_epoch=1&wait=60s";

async fn start(limits: ClientLimits) -> (TestServer, Http2Client) {
    let server = TestServer::start(FakeNode::bootstrapped(), limits).await;
    let client = Http2Client::connect(&server).await;
    (server, client)
}

fn writes(server: &TestServer) -> usize {
    server.backend().writes.load(Ordering::SeqCst)
}

/// Sends puts that do not finish until the test unblocks the node.
fn blocked_puts(
    server: &TestServer,
    client: &Http2Client,
    count: usize,
    value: &[u8],
) -> Vec<Call> {
    server.backend().blocked.send_replace(true);
    (0..count).map(|number| client.send(&format!("PUT /v1/kv/{number}"), value)).collect()
}

#[tokio::test]
async fn one_connection_runs_a_thousand_small_or_a_hundred_large_puts_at_once() {
    for (count, length) in [(1000, 10), (100, MIB)] {
        let (server, client) = start(long_timeouts()).await;

        let calls = blocked_puts(&server, &client, count, &vec![7; length]);
        wait_for("all puts to start", || writes(&server) == count).await;

        server.backend().blocked.send_replace(false);
        for call in calls {
            assert_eq!(call.status().await, 204);
        }
    }
}

#[tokio::test]
async fn a_small_node_makes_the_client_queue_a_burst_instead_of_rejecting_it() {
    let (server, client) =
        start(ClientLimits { request_buffer_bytes: 32 * MIB, ..long_timeouts() }).await;
    // The client learns the limit on streams.
    assert_eq!(client.send("GET /livez", b"").status().await, 200);

    let calls = blocked_puts(&server, &client, 1000, &vec![7; 64 << 10]);
    wait_for("the first puts to start", || writes(&server) > 300).await;

    server.backend().blocked.send_replace(false);
    for call in calls {
        assert_eq!(call.status().await, 204);
    }
}

#[tokio::test]
async fn requests_beyond_the_request_buffer_are_rejected_but_probes_are_not() {
    let (server, client) =
        start(ClientLimits { request_buffer_bytes: MIB, ..long_timeouts() }).await;

    let mut calls = blocked_puts(&server, &client, 300, b"v");
    assert_eq!(calls.pop().unwrap().response().await.code(), "overloaded");

    assert!((100..200).contains(&writes(&server)), "{} puts have started", writes(&server));
    assert_eq!(client.send("GET /livez", b"").status().await, 200);
}

#[tokio::test]
async fn a_reset_cancels_a_read_but_a_started_batch_finishes() {
    let (server, client) = start(long_timeouts()).await;
    let quotas = server.app.quotas();
    server.backend().blocked.send_replace(true);

    let ops = br#"{"ops":[{"op":"put","key":"a","value":"v"},{"op":"put","key":"b","value":"v"}]}"#;
    let batch = client.begin("POST /v1/batch", &[b"content-type: application/json"]).finish(ops);
    let poll = client.send(LONG_POLL, b"");
    wait_for("both to start", || writes(&server) > 0 && quotas.long_polls.used() == 1).await;

    batch.reset();
    poll.reset();
    wait_for("the poll to end", || quotas.long_polls.used() == 0).await;
    assert_ne!(quotas.bodies.used(), 0, "the batch has released its memory");

    drop(client);
    server.backend().blocked.send_replace(false);
    wait_for("the batch to end", || quotas.bodies.used() == 0).await;
    assert!(server.backend().record(b"a").is_some() && server.backend().record(b"b").is_some());
}

#[tokio::test]
async fn a_client_that_expects_100_continue_may_send_its_body_or_gets_417() {
    let (server, client) = start(long_timeouts()).await;
    let expect: &[&[u8]] = &[b"expect: 100-Continue"];

    let mut slow = client.begin("PUT /v1/kv/slow", expect);
    slow.send_part(b"first, ");
    let waiting = client.begin("PUT /v1/kv/waiting", expect);

    let rejected = waiting.response().await;
    assert_eq!((rejected.status, rejected.code().as_str()), (417, "malformed-request"));
    assert!(server.backend().record(b"waiting").is_none());

    assert_eq!(slow.finish(b"second").status().await, 204);
    assert_eq!(server.backend().record(b"slow").unwrap().value, "first, second");
    assert!(!client.is_closing());
}

#[tokio::test]
async fn java_gets_a_goaway_after_its_417() {
    let (_server, client) = start(long_timeouts()).await;

    let headers: &[&[u8]] = &[b"expect: 100-Continue", b"user-agent: Java-http-client/17.0.15"];
    assert_eq!(client.begin("PUT /v1/kv/a", headers).status().await, 417);

    wait_for("the GOAWAY", || client.is_closing()).await;
}

#[tokio::test]
async fn one_large_body_waits_for_memory_without_blocking_its_connection() {
    let (server, client) = start(long_timeouts()).await;
    let bodies = &server.app.quotas().bodies;
    let full = bodies.take(bodies.limit()).unwrap();
    let value = vec![7; MIB];

    let waiting = client.send("PUT /v1/kv/first", &value);
    wait_for("the body to wait", || bodies.is_contended()).await;

    assert_eq!(client.send("PUT /v1/kv/second", &value).status().await, 503);
    assert_eq!(client.send("PUT /v1/kv/small", b"v").status().await, 204);

    drop(full);
    assert_eq!(waiting.status().await, 204);
}

#[tokio::test]
async fn a_stalled_upload_loses_its_memory_to_a_body_as_large_as_the_buffer() {
    let (server, client) =
        start(ClientLimits { request_buffer_bytes: MIB, ..long_timeouts() }).await;
    let value = vec![7; MIB];

    let mut stalled = client.begin("PUT /v1/kv/stalled", &[]);
    stalled.send_part(&value[..MIB / 2]);
    wait_for("the upload to begin", || server.app.quotas().bodies.used() >= MIB).await;

    assert_eq!(client.send("PUT /v1/kv/a", &value).status().await, 204);
    assert_eq!(stalled.status().await, 408);
}

#[tokio::test]
async fn an_open_request_does_not_protect_an_unread_response() {
    let request_timeout = Duration::from_millis(100);
    let limits = ClientLimits { response_buffer_bytes: MIB, request_timeout, ..long_timeouts() };
    let (server, client) = start(limits).await;
    let responses = server.app.quotas().responses.clone();
    assert_eq!(client.send("PUT /v1/kv/a", &vec![7; MIB]).status().await, 204);

    let _poll = client.send(LONG_POLL, b"");
    let _unread = client.send("GET /v1/kv/a", b"");
    wait_for("the value to be sent", || responses.used() == MIB).await;

    let other = tokio::spawn(async move { responses.reserve(MIB).await });
    wait_for("the memory to be taken back", || other.is_finished()).await;
}

#[tokio::test]
async fn shutdown_finishes_the_requests_in_flight() {
    let (server, client) = start(long_timeouts()).await;
    let calls = blocked_puts(&server, &client, 10, b"v");
    wait_for("the puts to start", || writes(&server) == calls.len()).await;

    server.stop.send_replace(true);
    wait_for("the GOAWAY", || client.is_closing()).await;

    server.backend().blocked.send_replace(false);
    for call in calls {
        assert_eq!(call.status().await, 204);
    }
    server.task.await.unwrap();
}

#[tokio::test]
async fn no_request_outlives_a_shutdown() {
    let drain_timeout = Duration::from_millis(10);
    let (server, client) = start(ClientLimits { drain_timeout, ..long_timeouts() }).await;
    let calls = blocked_puts(&server, &client, 200, b"v");
    wait_for("the puts to start", || writes(&server) == calls.len()).await;

    server.stop.send_replace(true);
    server.task.await.unwrap();

    assert_eq!(Arc::strong_count(&server.app), 1);
}
