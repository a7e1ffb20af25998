//! Tests of the admin requests for upgrades, read-only mode and compactions.

use std::sync::atomic::Ordering;

use kvadmin::test_cluster::first_view;
use kvcore::Level;

use super::TestServer;
use crate::service::KeyService;

const FINISH: &str = "POST /v1/admin/upgrade/finish";
const JSON: &str = "Content-Type: application/json\r\n";

#[tokio::test]
async fn an_upgrade_finishes_although_the_last_node_has_just_restarted() {
    let server = TestServer::bootstrapped().await;
    let mut state = (*first_view().state).clone();
    state.level = Level::INITIAL;
    server.backend().publish_state(state.into());

    server.backend().level_query_failures.store(2, Ordering::Relaxed);
    let response = server.connect().await.request(FINISH, JSON, b"{}").await;
    assert_eq!(response.status, 200, "{}", String::from_utf8_lossy(&response.body));
    assert_eq!(server.backend().view().unwrap().state.level, Level::NEWEST);
}

#[tokio::test]
async fn a_partly_applied_read_only_command_has_an_unknown_outcome() {
    let server = TestServer::bootstrapped().await;
    server.backend().blocked.send_replace(true);
    let response =
        server.connect().await.request("POST /v1/admin/read-only", JSON, br#"{"on":true}"#).await;
    assert_eq!(response.code(), "no-leader");
    let problem: serde_json::Value = serde_json::from_slice(&response.body).unwrap();
    assert_eq!(problem["outcome"], "unknown");
}

#[tokio::test]
async fn a_compaction_rejects_an_unknown_field() {
    const START: &str = "POST /v1/admin/compaction";
    let server = TestServer::bootstrapped().await;
    assert_eq!(server.connect().await.request(START, JSON, b"{}").await.status, 200);
    // A misspelled field must not select all nodes.
    let response = server.connect().await.request(START, JSON, br#"{"node":["n1"]}"#).await;
    assert_eq!(response.code(), "malformed-request");
}
