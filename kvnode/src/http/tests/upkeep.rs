//! Tests of the admin requests for upgrades, read-only mode and compactions.

use std::sync::atomic::Ordering;

use kvcore::Level;

use super::TestServer;
use super::fake::first_view;
use crate::service::KeyService;

const FINISH: &str = "POST /v1/admin/upgrade/finish";
const JSON: &str = "Content-Type: application/json\r\n";

#[tokio::test]
async fn an_upgrade_is_finished_although_the_last_node_was_restarted_a_moment_ago() {
    let server = TestServer::founded().await;
    let mut state = (*first_view().state).clone();
    state.level = Level::INITIAL;
    server.backend().publish_state(state.into());

    server.backend().asked_in_vain.store(2, Ordering::Relaxed);
    let answer = server.connect().await.ask(FINISH, JSON, b"{}").await;
    assert_eq!(answer.status, 200, "{}", String::from_utf8_lossy(&answer.body));
    assert_eq!(server.backend().view().unwrap().state.level, Level::NEWEST);
}

#[tokio::test]
async fn an_order_to_be_read_only_that_missed_a_partition_does_not_claim_to_have_done_nothing() {
    let server = TestServer::founded().await;
    server.backend().held.send_replace(true);
    let answer =
        server.connect().await.ask("POST /v1/admin/read-only", JSON, br#"{"on":true}"#).await;
    assert_eq!(answer.code(), "no-leader");
    let problem: serde_json::Value = serde_json::from_slice(&answer.body).unwrap();
    assert_eq!(problem["outcome"], "unknown");
}

#[tokio::test]
async fn compactions_need_feature_level_7() {
    const START: &str = "POST /v1/admin/compaction";
    let server = TestServer::founded().await;
    let mut state = (*first_view().state).clone();
    state.level = Level::OVERLAPPING_PLAN_RECOVERY;
    server.backend().publish_state(state.into());
    for (call, body) in [(START, &b"{}"[..]), ("GET /v1/admin/compaction", b"")] {
        let answer = server.connect().await.ask(call, JSON, body).await;
        assert_eq!(answer.code(), "not-implemented");
        assert!(String::from_utf8_lossy(&answer.body).contains("kvctl upgrade finish"));
    }
    assert_eq!(server.connect().await.ask(FINISH, JSON, b"{}").await.status, 200);
    assert_eq!(server.connect().await.ask(START, JSON, b"{}").await.status, 200);
    // A misspelled field must not select all nodes.
    let answer = server.connect().await.ask(START, JSON, br#"{"node":["n1"]}"#).await;
    assert_eq!(answer.code(), "malformed-request");
}
