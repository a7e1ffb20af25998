//! Tests of `update` and of handle options that need scripted failures or inspect the requests.

use std::assert_matches;
use std::collections::HashSet;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::mock::{MockCluster, ReceivedRequest, Reply, acknowledged, problem, value};
use super::*;
use crate::headers::{IDEMPOTENCY_KEY, KV_IDEMPOTENCY_WINDOW, KV_TIMEOUT_MS};

/// Starts a cluster in which the key exists. `script` receives the number of each write and returns
/// its reply.
pub async fn cluster_with(script: fn(usize) -> Reply) -> MockCluster {
    let (cluster, writes) = (MockCluster::start().await, Arc::new(AtomicUsize::new(0)));
    for node in &cluster.nodes {
        let (name, writes) = (node.name, Arc::clone(&writes));
        node.reply(move |seen, _| match seen.method {
            Method::GET => Reply::Respond(value(name, b"old")),
            _ => script(writes.fetch_add(1, Ordering::Relaxed)),
        });
    }
    cluster
}

pub fn writes(cluster: &MockCluster) -> Vec<ReceivedRequest> {
    let seen = cluster.nodes.iter().flat_map(MockNode::requests);
    seen.filter(|seen| seen.method != Method::GET).collect()
}

pub fn idempotency_keys(cluster: &MockCluster) -> usize {
    let keys = writes(cluster).into_iter().map(|seen| seen.headers[IDEMPOTENCY_KEY].clone());
    keys.collect::<HashSet<_>>().len()
}

/// Runs an update, and counts the calls of its function.
async fn update(client: &Client) -> (Result<Updated, ClientError>, usize) {
    let mut calls = 0;
    let function = |_: Option<&Value>| {
        calls += 1;
        Update::Put("new".into())
    };
    let result = client.update(KEY, function).await;
    (result, calls)
}

#[tokio::test]
async fn a_conflict_runs_the_function_again_and_a_lost_response_does_not() {
    let cluster = cluster_with(|number| match number {
        0 => Reply::Respond(problem(ProblemCode::PreconditionFailed)),
        1 => Reply::Reset,
        2 => Reply::Respond(problem(ProblemCode::OutcomeUnknown)),
        _ => Reply::Respond(acknowledged("n1", 9)),
    })
    .await;
    let (updated, calls) = update(&cluster.client().await).await;
    assert_eq!((updated.unwrap().version, calls), (Some(9), 2));
    assert_eq!((writes(&cluster).len(), idempotency_keys(&cluster)), (4, 2));
}

#[tokio::test]
async fn an_update_ends_with_an_outcome_that_stays_unknown() {
    let cluster = cluster_with(|number| match number {
        0 => Reply::Reset,
        _ => Reply::Respond(problem(ProblemCode::NoLeader)),
    })
    .await;
    let (result, calls) = update(&cluster.client().await).await;
    assert_matches!(result, Err(ClientError::Unknown { .. }));
    assert_eq!((calls, idempotency_keys(&cluster)), (1, 1));
}

#[tokio::test]
async fn endless_conflicts_back_off_and_end_at_the_deadline() {
    let cluster = cluster_with(|_| Reply::Respond(problem(ProblemCode::PreconditionFailed))).await;
    let (result, calls) = update(&cluster.client().await).await;
    let error = result.unwrap_err();
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::Conflict, Outcome::NotApplied));
    // The update lasts 1.5 s, and the backoff grows to at least 10 ms.
    assert!((2..160).contains(&calls), "{calls} attempts");
}

#[tokio::test]
async fn a_handle_sends_its_own_key_window_and_deadline() {
    let cluster = cluster_with(|_| Reply::Respond(acknowledged("n1", 9))).await;
    let key = IdempotencyKey::new("order-1").unwrap();
    let short = key.clone().with_window(Duration::from_secs(1)).unwrap();
    let client = cluster.client().await.with_deadline(Duration::from_secs(100));
    for key in [key, short] {
        put(&client.with_idempotency_key(key)).await.unwrap();
    }
    let mut windows = Vec::new();
    for ReceivedRequest { headers, .. } in writes(&cluster) {
        assert_eq!(headers[IDEMPOTENCY_KEY], "order-1");
        assert!(headers[KV_TIMEOUT_MS].to_str().unwrap().parse::<u64>().unwrap() > 50_000);
        windows.push(headers[KV_IDEMPOTENCY_WINDOW].clone());
    }
    windows.sort();
    assert_eq!(windows, ["200", "600"]);
}

#[tokio::test]
async fn options_that_cannot_apply_are_rejected_before_any_request() {
    for text in ["", "two words", "caf\u{e9}", &"k".repeat(65)] {
        assert!(IdempotencyKey::new(text).is_err(), "{text:?}");
    }
    let key = IdempotencyKey::new("k".repeat(64)).unwrap();
    for seconds in [0, 86_401] {
        assert!(key.clone().with_window(Duration::from_secs(seconds)).is_err());
    }
    let cluster = MockCluster::start().await;
    let client = cluster.client().await;
    let conditional = client.if_version_in(&[1, 2]);
    for error in [
        update(&client.with_idempotency_key(key)).await.0.err(),
        update(&conditional).await.0.err(),
        conditional.delete(KEY, Precondition::Exists).await.err(),
        conditional.batch(&Default::default()).await.err(),
        put(&client.if_version_in(&[])).await.err(),
    ] {
        assert_matches!(error, Some(ClientError::Argument { .. }));
    }
    assert_eq!(cluster.calls(), 0);
}
