//! Tests of expiry, counters, appends, idempotent retries and batches.

use std::sync::atomic::Ordering;

use serde_json::{Value, json};

use super::TestServer;
use super::raw::RawClient;

async fn batch(connection: &mut RawClient, headers: &str, request: &Value) -> (u16, Value) {
    let headers = format!("Content-Type: application/json\r\n{headers}");
    let response =
        connection.request("POST /v1/batch", &headers, request.to_string().as_bytes()).await;
    (response.status, serde_json::from_slice(&response.body).unwrap())
}

#[tokio::test]
async fn a_value_expires_and_a_read_returns_its_expiry_time() {
    let server = TestServer::bootstrapped().await;
    let mut connection = server.connect().await;
    assert_eq!(connection.request("PUT /v1/kv/a?ttl=1.5", "", b"v").await.status, 204);
    let got = connection.request("GET /v1/kv/a", "", b"").await;
    assert_eq!(got.header("kv-expires-at"), Some("1500"));
    server.backend().advance_clock(1000);
    assert_eq!(connection.request("PUT /v1/kv/a?ttl=keep", "", b"w").await.status, 204);
    let touched = connection.request("POST /v1/kv/a?op=touch&ttl=1", "", b"").await;
    assert_eq!((touched.status, touched.header("etag")), (204, Some("\"2\"")));
    let got = connection.request("HEAD /v1/kv/a", "", b"").await;
    assert_eq!((got.status, got.header("kv-expires-at")), (200, Some("2000")));
    server.backend().advance_clock(1000);
    assert_eq!(connection.request("GET /v1/kv/a", "", b"").await.status, 404);
    assert_eq!(connection.request("POST /v1/kv/a?op=touch&ttl=none", "", b"").await.status, 404);
}

#[tokio::test]
async fn the_ttl_header_applies_to_writes_and_is_ignored_by_reads_and_deletes() {
    let server = TestServer::bootstrapped().await;
    let mut connection = server.connect().await;

    for (request, ttl, status, expires_at_ms) in [
        ("POST /v1/kv/a?op=incr", "1", 200, Some(1000)),
        ("PUT /v1/kv/a", "2", 204, Some(2000)),
        ("PUT /v1/kv/a", "keep", 204, Some(2000)),
        ("PUT /v1/kv/a?ttl=3.0", "3", 204, Some(3000)),
        ("PUT /v1/kv/a?ttl=4", "5", 400, Some(3000)),
        ("PUT /v1/kv/a", "soon", 400, Some(3000)),
        ("POST /v1/kv/a?op=append", "6", 400, Some(3000)),
        ("POST /v1/kv/a?op=touch", "@7000", 204, Some(7000)),
        ("GET /v1/kv/a", "soon", 200, Some(7000)),
        ("DELETE /v1/kv/a", "8", 204, None),
    ] {
        let response = connection.request(request, &format!("KV-TTL: {ttl}\r\n"), b"").await;

        let stored = server.backend().record(b"a").and_then(|record| record.expires_at_ms);
        assert_eq!((response.status, stored), (status, expires_at_ms), "{request} {ttl}");
    }

    let headers = "Content-Type: application/json\r\nKV-TTL: 1\r\n";
    for request in ["POST /v1/batch", "POST /v1/txn"] {
        for (op, status) in [("get", 200), ("delete", 200), ("incr", 400)] {
            let body = json!({"ops": [{"op": op, "key": "a"}]}).to_string();
            let response = connection.request(request, headers, body.as_bytes()).await;
            assert_eq!(response.status, status, "{request} {op}");
        }
    }
}

#[tokio::test]
async fn if_match_takes_lists_and_weak_tags_and_works_on_reads() {
    let server = TestServer::bootstrapped().await;
    let mut connection = server.connect().await;
    for (request, tags, status, etag) in [
        ("PUT /v1/kv/a", r#""1", "2""#, 412, None),
        ("PUT /v1/kv/a", "", 204, Some(r#""1""#)),
        ("PUT /v1/kv/a", r#"W/"1""#, 204, Some(r#""2""#)),
        ("GET /v1/kv/a", r#""1", W/"2""#, 200, Some(r#""2""#)),
        ("GET /v1/kv/a", r#""1""#, 412, Some(r#""2""#)),
        ("GET /v1/kv/a", r#", "2","#, 200, Some(r#""2""#)),
        ("DELETE /v1/kv/a", r#""other""#, 412, Some(r#""2""#)),
        ("GET /v1/kv/b", "*", 404, None),
        ("PUT /v1/kv/a", r#""1", "9""#, 412, Some(r#""2""#)),
        ("PUT /v1/kv/a", r#""9", "other", "2", "1""#, 204, Some(r#""3""#)),
        ("DELETE /v1/kv/a", r#""1", "3""#, 204, None),
        ("GET /v1/kv/a", "", 404, None),
    ] {
        let headers = if tags.is_empty() { String::new() } else { format!("If-Match: {tags}\r\n") };
        let got = connection.request(request, &headers, b"").await;
        assert_eq!((got.status, got.header("etag")), (status, etag), "{request} {tags}");
    }
}

#[tokio::test]
async fn a_write_with_a_list_of_versions_and_a_quoted_hash_as_its_key_is_applied_once() {
    let server = TestServer::bootstrapped().await;
    let mut connection = server.connect().await;
    assert_eq!(connection.request("PUT /v1/kv/n", "", b"0").await.status, 204);
    // The list also includes the version that the write creates.
    let (tags, hash) = (r#"If-Match: "0", "1", "2", "3", "4""#, "ab".repeat(32));
    for (key, replay) in [(format!("\"{hash}\""), None), (hash, Some("true"))] {
        let headers = format!("{tags}\r\nIdempotency-Key: {key}\r\n");
        let got = connection.request("POST /v1/kv/n?op=incr", &headers, b"").await;
        assert_eq!((&got.body[..], got.header("kv-idempotent-replay")), (&b"1"[..], replay));
    }
    for headers in ["Idempotency-Key: \"short\"\r\n", "Idempotency-Key: short\r\n"] {
        assert_eq!(connection.request("POST /v1/kv/n?op=incr", headers, b"").await.body, b"2");
    }
}

#[tokio::test]
async fn incr_and_append_update_values_and_reject_invalid_results() {
    let server = TestServer::bootstrapped().await;
    let mut connection = server.connect().await;
    let counted = connection.request("POST /v1/kv/n?op=incr&by=-5", "", b"").await;
    assert_eq!((counted.status, &counted.body[..]), (200, &b"-5"[..]));
    assert_eq!(counted.header("content-type"), Some("text/plain"));
    let counted = connection.request("POST /v1/kv/n?op=incr", "If-Match: \"1\"\r\n", b"").await;
    assert_eq!((&counted.body[..], counted.header("etag")), (&b"-4"[..], Some("\"2\"")));
    let grown = connection.request("POST /v1/kv/n?op=append", "", b"2").await;
    assert_eq!((grown.status, grown.header("etag")), (204, Some("\"3\"")));
    assert_eq!(connection.request("GET /v1/kv/n", "", b"").await.body, b"-42");

    connection.request("PUT /v1/kv/text", "", b"many").await;
    let rejected = connection.request("POST /v1/kv/text?op=incr", "", b"").await;
    assert_eq!((rejected.status, rejected.code().as_str()), (422, "not-a-number"));
    connection.request("PUT /v1/kv/n", "", i64::MAX.to_string().as_bytes()).await;
    let rejected = connection.request("POST /v1/kv/n?op=incr", "", b"").await;
    assert_eq!((rejected.status, rejected.code().as_str()), (422, "overflow"));
    let long = vec![7; 1 << 20];
    let rejected = connection.request("POST /v1/kv/n?op=append", "", &long).await;
    assert_eq!((rejected.status, rejected.code().as_str()), (413, "value-too-large"));
}

#[tokio::test]
async fn a_retried_write_gets_the_original_response() {
    let server = TestServer::bootstrapped().await;
    let mut connection = server.connect().await;
    let key_header = "Idempotency-Key: order-7\r\n";
    for replay in [None, Some("true")] {
        let counted = connection.request("POST /v1/kv/n?op=incr", key_header, b"").await;
        assert_eq!(
            (&counted.body[..], counted.header("kv-idempotent-replay")),
            (&b"1"[..], replay)
        );
    }
    let other = connection.request("POST /v1/kv/n?op=incr&by=2", key_header, b"").await;
    assert_eq!((other.status, other.code().as_str()), (422, "idempotency-key-reused"));

    // A failed condition is replayed too, and is not evaluated again.
    let key_header = "Idempotency-Key: c\r\nIf-None-Match: *\r\n";
    for replay in [None, Some("true")] {
        let rejected = connection.request("PUT /v1/kv/n", key_header, b"v").await;
        assert_eq!((rejected.status, rejected.header("kv-idempotent-replay")), (412, replay));
    }
    let key_header = "Idempotency-Key: d\r\nKV-Idempotency-Window: 1\r\n";
    assert_eq!(connection.request("DELETE /v1/kv/n", key_header, b"").await.status, 204);
    server.backend().advance_clock(1000);
    let again = connection.request("DELETE /v1/kv/n", key_header, b"").await;
    assert_eq!((again.status, again.header("kv-idempotent-replay")), (204, None));
}

/// Invalid input for each parameter and header, with the expected error message.
#[tokio::test]
async fn invalid_input_is_rejected_and_has_no_effect() {
    let server = TestServer::bootstrapped().await;
    let mut connection = server.connect().await;
    let long = format!("Idempotency-Key: {}\r\n", "k".repeat(65));
    let rows = [
        ("PUT /v1/kv/a?ttl=0", "", "a number of seconds from 0.001 to 315360000, or `keep`"),
        ("PUT /v1/kv/a?ttl=-1", "", "a number of seconds"),
        ("PUT /v1/kv/a?ttl=1e3", "", "a number of seconds"),
        ("PUT /v1/kv/a?ttl=400000000", "", "a number of seconds"),
        ("PUT /v1/kv/a?ttl=none", "", "a number of seconds"),
        ("PUT /v1/kv/a?ttl=", "", "a number of seconds"),
        ("PUT /v1/kv/a?tttl=5", "", "unknown field"),
        ("POST /v1/kv/a", "", "use PUT"),
        ("POST /v1/kv/a?op=fly", "", "unknown variant"),
        ("POST /v1/kv/a?op=incr&by=x", "", "invalid digit"),
        ("POST /v1/kv/a?op=incr&by=9223372036854775808", "", "number too large"),
        ("POST /v1/kv/a?op=incr&ttl=keep", "", "a number of seconds"),
        ("POST /v1/kv/a?op=append&ttl=5", "", "`ttl` does not apply"),
        ("POST /v1/kv/a?op=touch&by=5&ttl=5", "", "`by` does not apply"),
        ("POST /v1/kv/a?op=touch", "", "`touch` requires the `ttl` parameter"),
        ("POST /v1/kv/a?op=touch&ttl=keep", "", "or `none`"),
        ("PUT /v1/kv/a", "Idempotency-Key: \r\n", "1 to 64 visible ASCII characters"),
        ("PUT /v1/kv/a", "Idempotency-Key: a b\r\n", "1 to 64 visible ASCII characters"),
        ("PUT /v1/kv/a", &long, "1 to 64 visible ASCII characters"),
        (
            "PUT /v1/kv/a",
            "Idempotency-Key: a\r\nIdempotency-Key: b\r\n",
            "invalid `idempotency-key` header",
        ),
        ("PUT /v1/kv/a", "KV-Idempotency-Window: 5\r\n", "requires an `idempotency-key`"),
        (
            "PUT /v1/kv/a",
            "Idempotency-Key: a\r\nKV-Idempotency-Window: 0\r\n",
            "between 1 and 86400 seconds",
        ),
    ];
    for (line, headers, message) in rows {
        let rejected = connection.request(line, headers, b"").await;
        let text = String::from_utf8_lossy(&rejected.body).into_owned();
        assert_eq!(rejected.status, 400, "{line} {headers}: {text}");
        assert!(text.contains(message), "{line} {headers}: {text}");
    }
    let rejected = connection.request("POST /v1/kv/a?op=incr", "", b"5").await;
    assert_eq!((rejected.status, rejected.code().as_str()), (400, "malformed-request"));
    assert!(server.backend().record(b"a").is_none());
}

#[tokio::test]
async fn a_batch_has_a_result_for_each_operation() {
    let server = TestServer::bootstrapped().await;
    let mut connection = server.connect().await;
    let request = json!({"ops": [
        {"op": "put", "key": "a", "value": "1", "ttl": 5, "content_type": "text/csv"},
        {"op": "incr", "key": "a", "by": 4},
        {"op": "get", "key": "a"},
        {"op": "put", "key_b64": "/w==", "value_b64": "_w", "if_none_match": "*"},
        {"op": "get", "key_b64": "_w"},
        {"op": "put", "key": "a", "value": "x", "if_match": 9},
        {"op": "append", "key": "a", "value": "0"},
        {"op": "touch", "key": "b", "ttl": "none"},
        // The fake node has one version counter, and writes the other key's partition first.
        {"op": "delete", "key": "a", "if_match": "\"4\""},
        {"op": "get", "key": "a"},
    ]});
    let (status, response) = batch(&mut connection, "", &request).await;
    assert_eq!(status, 200, "{response}");
    let results = response["results"].as_array().unwrap();
    let statuses: Vec<u64> = results.iter().map(|it| it["status"].as_u64().unwrap()).collect();
    assert_eq!(statuses, [204, 200, 200, 204, 200, 412, 204, 404, 204, 404], "{response}");
    assert_eq!((&results[1]["value"], &results[2]["value"]), (&json!("5"), &json!("5")));
    assert_eq!(results[2]["content_type"], "text/csv");
    assert_eq!(results[2]["expires_at_ms"], 5000);
    assert_eq!(results[4]["value_b64"], "/w==");
    assert_eq!(results[5]["problem"]["code"], "precondition-failed");
    assert_eq!(results[5]["outcome"], "not_applied");
}

#[tokio::test]
async fn writes_to_one_key_are_one_command_up_to_the_next_read() {
    let server = TestServer::bootstrapped().await;
    let mut connection = server.connect().await;
    let incr = json!({"op": "incr", "key": "n"});
    let mut ops = vec![incr; 500];
    ops[300] = json!({"op": "get", "key": "n"});
    let (_, response) = batch(&mut connection, "", &json!({"ops": ops})).await;
    for (index, expected) in [(0, "1"), (299, "300"), (300, "300"), (301, "301"), (499, "499")] {
        assert_eq!(response["results"][index]["value"], expected);
    }
    assert_eq!(server.backend().writes.load(Ordering::SeqCst), 2);
}

#[tokio::test]
async fn an_atomic_batch_changes_all_or_nothing() {
    let server = TestServer::bootstrapped().await;
    let mut connection = server.connect().await;
    let request = json!({"atomic": true, "ops": [
        {"op": "put", "key": "{u}/order", "value": "1", "if_none_match": "*"},
        {"op": "incr", "key": "{u}/count"},
        {"op": "get", "key": "{u}/count"},
    ]});
    let (status, response) = batch(&mut connection, "", &request).await;
    assert_eq!((status, &response["results"][2]["value"]), (200, &json!("1")), "{response}");
    let (status, rejected) = batch(&mut connection, "", &request).await;
    assert_eq!((status, &rejected["code"]), (412, &json!("precondition-failed")), "{rejected}");
    assert_eq!((&rejected["operation"], &rejected["etag"]), (&json!(0), &json!("\"1\"")));
    assert_eq!(server.backend().record(b"{u}/count").unwrap().value, "1");

    // A version that the failed batch itself wrote was never committed, so it is not reported.
    let twice = json!({"op": "put", "key": "{u}/new", "value": "1", "if_none_match": "*"});
    let (status, rejected) =
        batch(&mut connection, "", &json!({"atomic": true, "ops": [twice, twice]})).await;
    assert_eq!((status, &rejected["etag"]), (412, &Value::Null), "{rejected}");
    assert_eq!(rejected["detail"], "operation 1: an earlier operation in the batch writes the key");

    let apart = json!({"atomic": true, "ops": [
        {"op": "delete", "key": "{u}/order"}, {"op": "delete", "key": "{v}/order"},
    ]});
    let (status, rejected) = batch(&mut connection, "", &apart).await;
    assert_eq!((status, &rejected["code"]), (400, &json!("keys-apart")), "{rejected}");
}

#[tokio::test]
async fn an_atomic_batch_checks_the_version_and_expiry_of_a_key_without_writing_it() {
    let server = TestServer::bootstrapped().await;
    let mut connection = server.connect().await;
    connection.request("PUT /v1/kv/{u}a", "", b"1").await;
    let check = |at_ms: u64| json!({"op": "check", "key": "{u}a", "if_match": 1, "if_expires_at_ms": at_ms});
    let count =
        |check: Value| json!({"atomic": true, "ops": [{"op": "incr", "key": "{u}n"}, check]});
    assert_eq!(batch(&mut connection, "", &count(check(0))).await.0, 200);

    let touch =
        json!({"ops": [{"op": "touch", "key": "{u}a", "ttl": 100}, {"op": "get", "key": "{u}a"}]});
    let (_, touched) = batch(&mut connection, "", &touch).await;
    let at_ms = touched["results"][1]["expires_at_ms"].as_u64().unwrap();
    let cases = [
        (count(check(0)), 412),
        (count(check(at_ms)), 200),
        (count(json!({"op": "check", "key": "{u}a", "if_none_match": "*"})), 412),
        (count(json!({"op": "check", "key": "{u}a"})), 400),
        (count(json!({"op": "check", "key": "{u}a", "if_match": "*", "if_expires_at_ms": 0})), 400),
        (json!({"ops": [check(at_ms)]}), 400),
    ];
    for (request, expected) in cases {
        assert_eq!(batch(&mut connection, "", &request).await.0, expected, "{request}");
    }
    assert_eq!(server.backend().record(b"{u}n").unwrap().value, "2");
    assert_eq!(server.backend().record(b"{u}a").unwrap().version.get(), 1);
}

#[tokio::test]
async fn a_batch_reads_no_more_than_fits_in_its_response() {
    let server = TestServer::bootstrapped().await;
    let mut connection = server.connect().await;
    connection.request("PUT /v1/kv/{x}long", "", &vec![b'x'; 1 << 20]).await;
    for atomic in [false, true] {
        let mut ops = vec![json!({"op": "get", "key": "{x}long"}); 30];
        ops.push(json!({"op": "put", "key": "{x}last", "value": "v"}));
        let request = json!({"ops": ops, "atomic": atomic});
        let (_, response) = batch(&mut connection, "", &request).await;
        let results = response["results"].as_array().unwrap();
        let read = results.iter().filter(|result| result["status"] == 200).count();
        assert!((15..=16).contains(&read), "{read}");
        assert_eq!(results[29]["problem"]["code"], "value-too-large");
        assert_eq!(results[30]["status"], 204);
    }
}

#[tokio::test]
async fn reads_of_a_leaderless_partition_do_not_block_the_rest_of_a_batch() {
    let server = TestServer::bootstrapped().await;
    let mut connection = server.connect().await;
    let get = |tag, number| json!({"op": "get", "key": format!("{{{tag}}}{number}")});
    let ops: Vec<_> = (0..900).map(|it| get("!electing", it)).chain([get("well", 0)]).collect();
    let (_, response) =
        batch(&mut connection, "KV-Timeout-Ms: 1500\r\n", &json!({"ops": ops})).await;
    assert_eq!(response["results"][899]["status"], 503);
    assert_eq!(response["results"][900]["status"], 404);
}

#[tokio::test]
async fn reads_that_do_not_fit_in_the_response_do_not_split_the_writes_around_them() {
    let server = TestServer::bootstrapped().await;
    let mut connection = server.connect().await;
    connection.request("PUT /v1/kv/long", "", &vec![b'x'; 1 << 20]).await;
    let before = server.backend().writes.load(Ordering::SeqCst);
    let pair = [json!({"op": "get", "key": "long"}), json!({"op": "incr", "key": "long"})];
    let (_, response) = batch(&mut connection, "", &json!({"ops": vec![pair; 500].concat()})).await;
    let results = response["results"].as_array().unwrap();
    assert_eq!(results[998]["problem"]["code"], "value-too-large");
    assert!(results.iter().skip(1).step_by(2).all(|result| result["status"] == 422));
    let writes = server.backend().writes.load(Ordering::SeqCst) - before;
    assert!(writes <= 17, "{writes}");
}

#[tokio::test]
async fn a_retried_atomic_batch_replays_its_rejection() {
    let server = TestServer::bootstrapped().await;
    let mut connection = server.connect().await;
    let request = json!({"atomic": true, "ops": [{"op": "touch", "key": "a", "ttl": 5}]});
    let headers = "Content-Type: application/json\r\nIdempotency-Key: t\r\n";
    for replay in [None, Some("true")] {
        let body = request.to_string();
        let rejected = connection.request("POST /v1/batch", headers, body.as_bytes()).await;
        assert_eq!((rejected.status, rejected.header("kv-idempotent-replay")), (404, replay));
    }
    for (header, status) in [("Content-Encoding: gzip", 415), ("If-Match: *", 400)] {
        let (found, _) = batch(&mut connection, &format!("{header}\r\n"), &request).await;
        assert_eq!(found, status, "{header}");
    }
}

#[tokio::test]
async fn a_retried_batch_is_applied_once() {
    let server = TestServer::bootstrapped().await;
    let mut connection = server.connect().await;
    for atomic in [false, true] {
        let count = json!({"op": "incr", "key": format!("{{{atomic}}}")});
        let request = json!({"atomic": atomic, "ops": [count, count]});
        for replayed in [Value::Null, json!(true)] {
            let key_header = "Idempotency-Key: b\r\n";
            let (_, response) = batch(&mut connection, key_header, &request).await;
            assert_eq!(response["results"][1]["value"], "2", "{response}");
            assert_eq!(response["results"][1]["replayed"], replayed);
        }
    }
}

#[tokio::test]
async fn an_invalid_batch_is_rejected_as_a_whole() {
    let server = TestServer::bootstrapped().await;
    let mut connection = server.connect().await;
    let good = json!({"op": "put", "key": "a", "value": "v"});
    let rows = [
        (json!({"op": "put", "key": "a"}), "operation 1: `value` or `value_b64` is missing"),
        (json!({"op": "put", "value": "v"}), "`key` or `key_b64` is missing"),
        (json!({"op": "put", "key": "", "value": "v"}), "a key must be 1 to 4096 bytes"),
        (json!({"op": "put", "key": "a", "key_b64": "YQ", "value": "v"}), "mutually exclusive"),
        (json!({"op": "get", "key_b64": "*"}), "`key_b64` is not valid base64"),
        (json!({"op": "get", "key": "a", "value": "v"}), "`value` does not apply"),
        (json!({"op": "get", "key": "a", "if_match": 1}), "`if_match` does not apply"),
        (json!({"op": "touch", "key": "a"}), "`touch` requires `ttl`"),
        (json!({"op": "touch", "key": "a", "ttl": 0}), "a number of seconds"),
        (json!({"op": "touch", "key": "a", "ttl": true}), "a number of seconds, \"keep\" or"),
        (json!({"op": "get", "key": "a", "if_match": [1]}), "invalid version: expected a number"),
        (json!({"op": "incr", "key": "a", "by": 1.5}), "`ops[1].by`: invalid type"),
        (
            json!({"op": "delete", "key": "a", "if_match": "x"}),
            "`if_match` must be a version number",
        ),
        (json!({"op": "fly", "key": "a"}), "unknown variant"),
        (
            json!({"op": "put", "key": "a", "value": "v", "content_type": "é"}),
            "`content_type` is not a valid media type",
        ),
        (json!({"op": "get", "key": "a", "speed": 9}), "unknown field"),
    ];
    for (wrong, message) in rows {
        let (status, rejected) = batch(&mut connection, "", &json!({"ops": [good, wrong]})).await;
        let detail = rejected["detail"].as_str().unwrap();
        assert!(status == 400 && detail.contains(message), "{wrong}: {status} {detail}");
    }
    let many = json!({"ops": vec![good; 1001]});
    let (status, rejected) = batch(&mut connection, "", &many).await;
    assert!(status == 400 && rejected["detail"].as_str().unwrap().contains("at most 1000"));
    assert!(server.backend().record(b"a").is_none());
}

#[tokio::test]
async fn no_operation_overtakes_one_on_the_same_key_that_may_still_take_effect() {
    let server = TestServer::bootstrapped().await;
    let mut connection = server.connect().await;
    let put = |key: &str| json!({"op": "put", "key": key, "value": "v"});
    for (key, first) in [("!unknown", 504), ("!no-leader", 503), ("!disk-full", 507)] {
        let get = json!({"op": "get", "key": key});
        let ops = json!({"ops": [put(key), put(key), get, put(key), put("other")]});
        let (status, response) = batch(&mut connection, "Idempotency-Key: n\r\n", &ops).await;
        let field = |name: &str| -> Vec<Value> {
            response["results"].as_array().unwrap().iter().map(|it| it[name].clone()).collect()
        };
        // The first two puts are one command.
        let later = if first == 504 { 503 } else { first };
        let statuses = [first, first, later, later, 204].map(Value::from);
        assert_eq!((status, field("status")), (200, statuses.to_vec()));
        assert_eq!(field("outcome")[2..4], ["not_applied", "not_applied"]);
    }
    // For each of the three keys: one command for the first two puts, and one for `other`.
    let writes = server.backend().writes.load(Ordering::SeqCst);
    assert_eq!(writes, 6);
}
