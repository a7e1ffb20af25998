//! Tests of scan requests.

use serde_json::{Value, json};

use super::TestServer;
use super::raw::RawClient;

async fn list(connection: &mut RawClient, query: &str) -> (u16, Value) {
    let response = connection.request(&format!("GET /v1/kv{query}"), "", b"").await;
    (response.status, serde_json::from_slice(&response.body).unwrap())
}

#[tokio::test]
async fn a_page_has_the_cursor_for_the_next_page() {
    let server = TestServer::bootstrapped().await;
    let mut connection = server.connect().await;
    for key in ["a", "b%2F1", "b%2F2", "b%FF"] {
        connection
            .request(&format!("PUT /v1/kv/{key}"), "Content-Type: text/plain\r\n", b"v")
            .await;
    }
    let item = |key: &str, version: u64| json!({"key": key, "version": version, "value": "v", "content_type": "text/plain"});
    let (status, page) = list(&mut connection, "?prefix=b&limit=1").await;
    assert_eq!((status, page), (200, json!({"items": [item("b/1", 2)], "next": "b/1"})));
    let (_, page) = list(&mut connection, "?prefix=b&after=b%2F1&limit=1").await;
    assert_eq!(page, json!({"items": [item("b/2", 3)], "next": "b/2"}));
    let (_, page) = list(&mut connection, "?prefix=b&after=b%2F2&keys_only=true").await;
    assert_eq!(page, json!({"items": [{"key_b64": "Yv8=", "version": 4}]}));
    let (_, page) = list(&mut connection, "?prefix_b64=Yg&after_b64=Yv8").await;
    assert_eq!(page, json!({"items": []}));

    let (_, page) = list(&mut connection, "?reverse=true&limit=1&keys_only=true").await;
    assert_eq!(page, json!({"items": [{"key_b64": "Yv8=", "version": 4}], "next_b64": "Yv8="}));
    let (_, page) = list(&mut connection, "?reverse=true&before_b64=Yv8&limit=1").await;
    assert_eq!(page, json!({"items": [item("b/2", 3)], "next": "b/2"}));
    let (_, page) = list(&mut connection, "?reverse=true&before=b%2F2&after=a").await;
    assert_eq!(page, json!({"items": [item("b/1", 2)]}));
}

#[tokio::test]
async fn invalid_scan_parameters_are_rejected() {
    let server = TestServer::bootstrapped().await;
    let mut connection = server.connect().await;
    let long = "k".repeat(4097);
    for query in [
        "?limit=0",
        "?limit=1001",
        "?limit=many",
        "?keys_only=perhaps",
        "?order=value",
        "?consistency=stale",
        "?prefix=a&prefix_b64=YQ",
        "?after_b64=*",
        "?before_b64=*",
        "?before=a&before_b64=YQ",
        "?reverse=perhaps",
        &format!("?before={long}"),
        "?prefix=%f",
        "?prefix=%ff",
        &format!("?prefix={long}"),
    ] {
        let (status, problem) = list(&mut connection, query).await;
        assert_eq!((status, &problem["code"]), (400, &json!("malformed-request")), "{query}");
    }
    let (status, problem) = list(&mut connection, "?prefix=!no-leader").await;
    assert_eq!((status, &problem["code"]), (503, &json!("no-leader")));
}
