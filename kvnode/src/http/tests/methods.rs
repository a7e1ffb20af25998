//! Tests of the methods and content types that each path accepts.

use super::TestServer;

#[tokio::test]
async fn a_wrong_method_is_named_before_anything_else_that_is_wrong() {
    let server = TestServer::founded().await;
    for line in ["POST /v1/admin/status", "PATCH /v1/kv64/0"] {
        let answer = server.connect().await.ask(line, "", b"").await;
        assert_eq!(answer.status, 405, "{line}");
        assert!(answer.header("allow").is_some(), "{line}");
    }
}

#[tokio::test]
async fn every_post_of_an_operator_takes_json_alone_and_is_described_so() {
    let server = TestServer::founded().await;
    let api = server.connect().await.ask("GET /openapi.json", "", b"").await;
    let api: serde_json::Value = serde_json::from_slice(&api.body).unwrap();
    for (path, item) in api["paths"].as_object().unwrap() {
        if !path.starts_with("/v1/admin/") || item["post"].is_null() {
            continue;
        }
        assert!(item["post"]["requestBody"]["content"]["application/json"].is_object(), "{path}");
        for (kind, status) in [("text/plain", 415), ("application/json", 400)] {
            let (line, headers) = (format!("POST {path}"), format!("Content-Type: {kind}\r\n"));
            let answer = server.connect().await.ask(&line, &headers, br#"{"unknown":1}"#).await;
            assert_eq!(answer.status, status, "{path} {kind}");
        }
    }
}
