//! Tests of the methods and content types that each path accepts.

use super::TestServer;

#[tokio::test]
async fn a_wrong_method_is_reported_before_any_other_error() {
    let server = TestServer::bootstrapped().await;
    for line in ["POST /v1/admin/status", "PATCH /v1/kv64/0"] {
        let response = server.connect().await.request(line, "", b"").await;
        assert_eq!(response.status, 405, "{line}");
        assert!(response.header("allow").is_some(), "{line}");
    }
}

#[tokio::test]
async fn every_admin_post_accepts_only_json_and_documents_that() {
    let server = TestServer::bootstrapped().await;
    let api = server.connect().await.request("GET /openapi.json", "", b"").await;
    let api: serde_json::Value = serde_json::from_slice(&api.body).unwrap();
    for (path, item) in api["paths"].as_object().unwrap() {
        if !path.starts_with("/v1/admin/") || item["post"].is_null() {
            continue;
        }
        assert!(item["post"]["requestBody"]["content"]["application/json"].is_object(), "{path}");
        for (kind, status) in [("text/plain", 415), ("application/json", 400)] {
            let (line, headers) = (format!("POST {path}"), format!("Content-Type: {kind}\r\n"));
            let response =
                server.connect().await.request(&line, &headers, br#"{"unknown":1}"#).await;
            assert_eq!(response.status, status, "{path} {kind}");
        }
    }
}
