//! Tests that idempotent writes are retried until their outcome is known.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::mock::{MockCluster, Reply, acknowledged, options, problem};
use super::*;
use crate::batch::{BatchOp, BatchRequest, OpKind};

const CONDITION: PutOptions =
    PutOptions { precondition: Precondition::Absent, content_type: None, ttl: None, once: false };

async fn create(client: &Client) -> Result<WriteAnswer, ClientError> {
    client.put(KEY, Bytes::from_static(b"v"), &CONDITION).await
}

fn replayed(name: &'static str) -> http::Response<Bytes> {
    let mut response = acknowledged(name, 9);
    let header = crate::headers::KV_IDEMPOTENT_REPLAY;
    response.headers_mut().insert(header, http::HeaderValue::from_static("true"));
    response
}

#[tokio::test]
async fn a_conditional_write_with_a_lost_response_is_retried_with_the_same_key() {
    let _clock = TestClock::idle_time();

    let cluster = MockCluster::start().await;
    let client = cluster.client().await;
    let [primary, second, third] = cluster.owners_of(KEY);
    primary.reply(|_, _| Reply::Reset);
    second.reply(|_, _| Reply::Respond(problem(ProblemCode::OutcomeUnknown)));
    let name = third.name;
    third.reply(move |_, _| Reply::Respond(replayed(name)));
    let response = create(&client).await.expect("the third node replays the result");
    assert_eq!((response.version, response.is_repeat), (Some(9), true));
    let names: Vec<_> = [primary, second, third]
        .iter()
        .flat_map(|node| node.requests())
        .map(|seen| seen.headers[crate::headers::IDEMPOTENCY_KEY].clone())
        .collect();
    assert!(names.len() == 3 && names.iter().all(|name| *name == names[0]), "{names:?}");
    create(&client).await.expect("a second write");
    let other = third.requests().pop().expect("the node received a request").headers;
    assert_ne!(other[crate::headers::IDEMPOTENCY_KEY], names[0]);
}

#[tokio::test]
async fn a_write_is_unknown_only_once_the_deadline_has_passed() {
    let _clock = TestClock::idle_time();

    let cluster = MockCluster::start().await;
    let short = ClientOptions { deadline: Duration::from_millis(300), ..options() };
    let client = Client::connect(&cluster.endpoints(), short).await.expect("up");
    let [primary, second, third] = cluster.owners_of(KEY);
    primary.reply(|_, _| Reply::Reset);
    // These rejections do not show whether the first attempt was applied.
    second.reply(|_, _| Reply::Respond(problem(ProblemCode::NoLeader)));
    third.reply(|_, _| Reply::Respond(problem(ProblemCode::NoLeader)));
    let error =
        client.increment(KEY, 1, &IncrementOptions::default()).await.expect_err("no leader");
    assert!(matches!(error, ClientError::Unknown { .. }), "{error}");
    assert!(cluster.calls() > 3);
}

#[tokio::test]
async fn a_rejection_does_not_resolve_an_earlier_unknown_outcome() {
    let _clock = TestClock::idle_time();

    let cluster = MockCluster::start().await;
    let client = cluster.client().await;
    let [primary, second, _] = cluster.owners_of(KEY);
    primary.reply(|_, _| Reply::Reset);
    for code in [ProblemCode::DiskFull, ProblemCode::Forbidden] {
        second.reply(move |_, _| Reply::Respond(problem(code)));
        let error = create(&client).await.expect_err("the write is rejected");
        assert!(matches!(error, ClientError::Unknown { .. }), "{error}");
    }
    second.reply(|_, _| Reply::Respond(problem(ProblemCode::PreconditionFailed)));
    let error = create(&client).await.expect_err("the write is rejected");
    assert!(matches!(error, ClientError::Problem(_)), "{error}");
}

/// Builds a batch response with these outcomes.
fn results(outcomes: &[&str]) -> http::Response<Bytes> {
    let result = |outcome: &&str| {
        let status = if *outcome == "applied" { 204 } else { 503 };
        format!("{{\"status\":{status},\"outcome\":\"{outcome}\"}}")
    };
    let results: Vec<String> = outcomes.iter().map(result).collect();
    let json = format!("{{\"results\":[{}]}}", results.join(","));
    http::Response::new(Bytes::from(json))
}

async fn batch_of_three(client: &Client) -> Vec<Outcome> {
    let response = client.batch(&three_ops()).await.expect("the batch gets a response");
    response.results.iter().map(|result| result.outcome).collect()
}

fn three_ops() -> BatchRequest {
    let op = |kind| BatchOp { key: Some("k".to_owned()), ..BatchOp::new(kind) };
    let ops = vec![op(OpKind::Incr), op(OpKind::Incr), op(OpKind::Get)];
    BatchRequest { ops, atomic: false }
}

#[tokio::test]
async fn a_batch_with_an_unknown_outcome_is_retried() {
    let _clock = TestClock::idle_time();

    let cluster = MockCluster::start().await;
    for node in &cluster.nodes {
        node.reply(|_, before| match before {
            0 => Reply::Respond(results(&["unknown"; 3])),
            _ => Reply::Respond(results(&["applied"; 3])),
        });
    }
    let client = cluster.client().await;
    assert_eq!(batch_of_three(&client).await, [Outcome::Applied; 3]);
    assert!(cluster.calls() >= 2);
}

#[tokio::test]
async fn a_retried_batch_respects_its_deadline() {
    let _clock = TestClock::idle_time();

    let cluster = MockCluster::start().await;
    let count = Arc::new(AtomicUsize::new(0));
    for node in &cluster.nodes {
        let count = Arc::clone(&count);
        node.reply(move |_, _| match count.fetch_add(1, Ordering::Relaxed) {
            0 => Reply::AtDeadline(results(&["unknown"; 3])),
            _ => Reply::Hang,
        });
    }
    let options = ClientOptions { read_attempt_timeout: Duration::from_secs(2), ..options() };
    let (client, deadline) = (
        Client::connect(&cluster.endpoints(), options.clone()).await.expect("up"),
        options.deadline,
    );
    let started = Instant::now();
    assert_eq!(batch_of_three(&client).await, [Outcome::Unknown; 3]);
    assert!(
        cluster.calls() >= 2 && started.elapsed() < deadline * 3 / 2,
        "{:?}",
        started.elapsed()
    );
}

#[tokio::test]
async fn a_batch_needs_a_result_for_each_operation() {
    let _clock = TestClock::idle_time();

    let cluster = MockCluster::start().await;
    for node in &cluster.nodes {
        node.reply(|_, _| Reply::Respond(results(&["applied"])));
    }
    let error = cluster.client().await.batch(&three_ops()).await.expect_err("two are missing");
    assert!(matches!(error, ClientError::Unexpected { .. }), "{error}");
}

#[tokio::test]
async fn an_operation_rejected_on_a_retry_may_have_been_applied_earlier() {
    let _clock = TestClock::idle_time();

    use Outcome::{Applied, NotApplied, Unknown};
    let short = || ClientOptions { deadline: Duration::from_millis(300), ..options() };
    // The response to the first attempt is lost, and all retries find no leader.
    let cluster = MockCluster::start().await;
    let count = Arc::new(AtomicUsize::new(0));
    for node in &cluster.nodes {
        let count = Arc::clone(&count);
        node.reply(move |_, _| match count.fetch_add(1, Ordering::Relaxed) {
            0 => Reply::Reset,
            _ => Reply::Respond(results(&["not_applied"; 3])),
        });
    }
    let client = Client::connect(&cluster.endpoints(), short()).await.expect("up");
    assert_eq!(batch_of_three(&client).await, [Unknown, Unknown, NotApplied]);

    // The first attempt gets a response, and the retries find no leader.
    let cluster = MockCluster::start().await;
    let count = Arc::new(AtomicUsize::new(0));
    for node in &cluster.nodes {
        let count = Arc::clone(&count);
        node.reply(move |_, _| match count.fetch_add(1, Ordering::Relaxed) {
            0 => Reply::Respond(results(&["applied", "unknown", "not_applied"])),
            _ => Reply::Respond(results(&["not_applied"; 3])),
        });
    }
    let client = Client::connect(&cluster.endpoints(), short()).await.expect("up");
    assert_eq!(batch_of_three(&client).await, [Applied, Unknown, NotApplied]);
}
