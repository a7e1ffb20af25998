//! Tests of `/v1/admin/cuts`.

use kvapi::cuts::{CUTS_PATH, RELEASE_CUT_PATH, RENEW_CUT_PATH};
use serde_json::json;

use super::TestServer;
use super::txn::post;

/// The ID of the fake node's cut.
const ID: &str = "0000000000000007";

#[tokio::test]
async fn a_cut_is_taken_unless_it_is_not_needed_and_is_renewed_and_released_by_its_id() {
    let server = TestServer::bootstrapped().await;
    let taken = json!({"id": ID, "hold_ms": 12});
    for (path, request, expected) in [
        (CUTS_PATH, json!({}), &taken),
        (CUTS_PATH, json!({"instant": true, "if_needed": true}), &taken),
        (CUTS_PATH, json!({"if_needed": true}), &json!({"id": null, "hold_ms": 0})),
        (RENEW_CUT_PATH, json!({"id": ID}), &json!({"id": ID})),
        (RELEASE_CUT_PATH, json!({"id": ID}), &json!({"id": ID})),
    ] {
        let (response, body) = post(&server, path, "", &request).await;
        assert_eq!((response.status, &body), (200, expected), "{path} {request}");
    }
}

#[tokio::test]
async fn invalid_requests_for_cuts_are_rejected() {
    let server = TestServer::bootstrapped().await;
    for (path, headers, request) in [
        (CUTS_PATH, "", json!({"instant": "yes"})),
        (CUTS_PATH, "KV-Timeout-Ms: 0\r\n", json!({})),
        (RENEW_CUT_PATH, "", json!({})),
        (RENEW_CUT_PATH, "", json!({"id": "7"})),
        (RELEASE_CUT_PATH, "", json!({"id": 7})),
        (RELEASE_CUT_PATH, "", json!({"id": "000000000000000g"})),
    ] {
        let (response, _) = post(&server, path, headers, &request).await;
        assert_eq!(response.code(), "malformed-request", "{path} {headers} {request}");
    }
}
