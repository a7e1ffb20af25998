//! Tests of `POST /v1/txn`: what the frontend rejects, and how it reports outcomes.

use std::sync::atomic::Ordering;

use serde_json::{Value, json};

use super::TestServer;
use super::raw::RawResponse;

/// Sends a JSON request, and returns the response with its parsed body.
pub(super) async fn post(
    server: &TestServer,
    path: &str,
    headers: &str,
    body: &Value,
) -> (RawResponse, Value) {
    let headers = format!("Content-Type: application/json\r\n{headers}");
    let (line, body) = (format!("POST {path}"), body.to_string());
    let response = server.connect().await.request(&line, &headers, body.as_bytes()).await;
    let body = serde_json::from_slice(&response.body).unwrap();
    (response, body)
}

async fn txn(server: &TestServer, headers: &str, ops: Value) -> (RawResponse, Value) {
    post(server, "/v1/txn", headers, &json!({"ops": ops})).await
}

fn put(key: &str) -> Value {
    json!({"op": "put", "key": key, "value": "v"})
}

#[tokio::test]
async fn a_transaction_takes_any_tags_and_returns_a_result_for_each_operation() {
    let server = TestServer::bootstrapped().await;
    let ops = json!([
        put("{a}"),
        {"op": "incr", "key": "{b}", "by": 2},
        {"op": "check", "key": "c", "if_none_match": "*"},
        {"op": "get", "key": "{a}"},
        {"op": "get", "key": "c"},
    ]);
    let (response, body) = txn(&server, "", ops).await;
    assert_eq!(response.status, 200, "{body}");
    let results = body["results"].as_array().unwrap().iter();
    let results: Value = results.map(|it| json!([it["status"], it["value"]])).collect();
    assert_eq!(results, json!([[204, null], [200, "2"], [204, null], [200, "v"], [404, null]]));

    let (response, body) = txn(&server, "", json!([])).await;
    assert_eq!((response.status, body), (200, json!({"results": []})));
}

#[tokio::test]
async fn an_idempotency_key_does_not_lower_the_size_limit() {
    let server = TestServer::bootstrapped().await;
    for (excess, status) in [(0, 200), (1, 413)] {
        // Each operation counts 48 bytes more than its key and value.
        let value = "v".repeat((64 << 10) - 48 - 2 + excess);
        let put = |number| json!({"op": "put", "key": format!("{number:02}"), "value": value});

        let (response, _) =
            txn(&server, "Idempotency-Key: k\r\n", (0..64).map(put).collect()).await;
        assert_eq!(response.status, status);
    }
}

#[tokio::test]
async fn a_failed_operation_is_named_and_nothing_changes() {
    let server = TestServer::bootstrapped().await;
    let ops = json!([put("a"), {"op": "check", "key": "b", "if_match": "*"}]);
    let (response, body) = txn(&server, "", ops).await;
    assert_eq!(response.code(), "precondition-failed");
    assert_eq!((&body["operation"], &body["outcome"]), (&json!(1), &json!("not_applied")));
    assert_eq!(server.backend().record(b"a"), None);
}

#[tokio::test]
async fn an_invalid_body_is_rejected_before_anything_is_executed() {
    let server = TestServer::bootstrapped().await;
    let after_put = |op: Value| json!({"ops": [put("a"), op]});
    for (request, detail) in [
        (json!([]), "JSON object"),
        (json!({}), "`ops`"),
        (json!({"ops": [], "atomic": true}), "`atomic`"),
        (json!({"ops": vec![put("a"); 1001]}), "at most 1000 operations"),
        (after_put(json!({"op": "scan", "key": "b"})), "`scan`"),
        (after_put(json!({"op": "get"})), "operation 1: `key` or `key_b64` is missing"),
        (after_put(put("")), "operation 1: a key must be"),
        (after_put(json!({"op": "check", "key": "b"})), "operation 1: `check` requires"),
        (after_put(json!({"op": "touch", "key": "b", "ttl": -1})), "operation 1: `ttl` must be"),
    ] {
        let (response, body) = post(&server, "/v1/txn", "", &request).await;
        assert_eq!(response.code(), "malformed-request", "{detail}");
        assert!(body["detail"].as_str().unwrap().contains(detail), "{detail}: {body}");
    }
    let large = json!({"op": "put", "key": "a", "value": "v".repeat(1 << 20)});
    let (response, body) = txn(&server, "", json!(vec![large; 4])).await;
    assert_eq!(response.code(), "value-too-large");
    assert!(body["detail"].as_str().unwrap().starts_with("the transaction is "), "{body}");
    assert_eq!(server.backend().writes.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn invalid_headers_and_parameters_are_rejected_before_anything_is_executed() {
    let server = TestServer::bootstrapped().await;
    let request = json!({"ops": [put("a")]});
    for (path, headers, code) in [
        ("/v1/txn", "If-Match: *\r\n", "malformed-condition"),
        ("/v1/txn", "Content-Encoding: gzip\r\n", "unsupported-media-type"),
        ("/v1/txn", "KV-Timeout-Ms: soon\r\n", "malformed-request"),
        ("/v1/txn", "Idempotency-Key: a b\r\n", "malformed-request"),
        ("/v1/txn?consistency=stale", "", "malformed-request"),
    ] {
        let (response, _) = post(&server, path, headers, &request).await;
        assert_eq!(response.code(), code, "{path} {headers}");
    }
    let body = request.to_string();
    let untyped = server.connect().await.request("POST /v1/txn", "", body.as_bytes()).await;
    assert_eq!(untyped.code(), "unsupported-media-type");
    assert_eq!(server.connect().await.request("GET /v1/txn", "", b"").await.status, 405);
    assert_eq!(server.backend().writes.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn an_unknown_outcome_may_be_retried_only_with_an_idempotency_key() {
    let server = TestServer::bootstrapped().await;
    for (key, headers, expected) in [
        ("!overloaded", "", json!([503, "not_applied", "safe"])),
        ("!unknown", "", json!([504, "unknown", "read_first"])),
        ("!unknown", "Idempotency-Key: k\r\n", json!([504, "unknown", "same_idempotency_key"])),
    ] {
        let (_, body) = txn(&server, headers, json!([put(key), put("b")])).await;
        assert_eq!(json!([body["status"], body["outcome"], body["retry"]]), expected, "{body}");
    }
}

#[tokio::test]
async fn a_large_value_travels_as_raw_bytes_in_both_directions() {
    const RAW: &str = "application/vnd.ringkv.raw-values";
    let server = TestServer::bootstrapped().await;
    let json = json!({"ops": [{"op": "put", "key": "k"}, {"op": "get", "key": "k"}]}).to_string();
    let length = u32::try_from(json.len()).unwrap().to_be_bytes();
    let value = [0xff; 256];
    let body = [&length[..], json.as_bytes(), &[0, 0, 0, 0, 0, 0, 1, 0], &value].concat();
    let headers = format!("Content-Type: {RAW}\r\nAccept: {RAW}, application/json\r\n");

    for line in ["POST /v1/txn", "POST /v1/batch"] {
        let response = server.connect().await.request(line, &headers, &body).await;
        assert_eq!((response.status, response.header("content-type")), (200, Some(RAW)));
        assert!(response.body.ends_with(&[&[0, 0, 0, 1, 0, 0, 1, 0][..], &value].concat()));

        let truncated =
            server.connect().await.request(line, &headers, &body[..body.len() - 1]).await;
        assert_eq!(truncated.code(), "malformed-request");
    }
}
