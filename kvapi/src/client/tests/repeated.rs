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
    let mut answer = acknowledged(name, 9);
    let header = crate::headers::KV_IDEMPOTENT_REPLAY;
    answer.headers_mut().insert(header, http::HeaderValue::from_static("true"));
    answer
}

#[tokio::test]
async fn a_conditional_write_that_lost_its_answer_is_sent_again_under_the_same_name() {
    let cluster = MockCluster::start().await;
    let client = cluster.client().await;
    let [primary, second, third] = cluster.by_ring(KEY);
    primary.reply(|_, _| Reply::Reset);
    second.reply(|_, _| Reply::Answer(problem(ProblemCode::OutcomeUnknown)));
    let name = third.name;
    third.reply(move |_, _| Reply::Answer(replayed(name)));
    let answer = create(&client).await.expect("the third node replays the result");
    assert_eq!((answer.version, answer.is_repeat), (Some(9), true));
    let names: Vec<_> = [primary, second, third]
        .iter()
        .flat_map(|node| node.seen())
        .map(|seen| seen.headers[crate::headers::IDEMPOTENCY_KEY].clone())
        .collect();
    assert!(names.len() == 3 && names.iter().all(|name| *name == names[0]), "{names:?}");
    create(&client).await.expect("a second write");
    let other = third.seen().pop().expect("the node received a request").headers;
    assert_ne!(other[crate::headers::IDEMPOTENCY_KEY], names[0]);
}

#[tokio::test]
async fn a_write_is_unknown_only_once_the_deadline_has_passed() {
    let cluster = MockCluster::start().await;
    let short = ClientOptions { deadline: Duration::from_millis(300), ..options() };
    let client = Client::connect(&cluster.endpoints(), short).await.expect("up");
    let [primary, second, third] = cluster.by_ring(KEY);
    primary.reply(|_, _| Reply::Reset);
    // These rejections do not show whether the first attempt was applied.
    second.reply(|_, _| Reply::Answer(problem(ProblemCode::NoLeader)));
    third.reply(|_, _| Reply::Answer(problem(ProblemCode::NoLeader)));
    let error =
        client.increment(KEY, 1, &IncrementOptions::default()).await.expect_err("no leader");
    assert!(matches!(error, ClientError::Unknown { .. }), "{error}");
    assert!(cluster.calls() > 3);
}

#[tokio::test]
async fn a_refusal_says_nothing_of_an_attempt_before_it() {
    let cluster = MockCluster::start().await;
    let client = cluster.client().await;
    let [primary, second, _] = cluster.by_ring(KEY);
    primary.reply(|_, _| Reply::Reset);
    for code in [ProblemCode::DiskFull, ProblemCode::Forbidden] {
        second.reply(move |_, _| Reply::Answer(problem(code)));
        let error = create(&client).await.expect_err("the write is rejected");
        assert!(matches!(error, ClientError::Unknown { .. }), "{error}");
    }
    second.reply(|_, _| Reply::Answer(problem(ProblemCode::PreconditionFailed)));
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
    let answer = client.batch(&three()).await.expect("the batch gets a response");
    answer.results.iter().map(|result| result.outcome).collect()
}

fn three() -> BatchRequest {
    let op = |kind| BatchOp { key: Some("k".to_owned()), ..BatchOp::new(kind) };
    let ops = vec![op(OpKind::Incr), op(OpKind::Incr), op(OpKind::Get)];
    BatchRequest { ops, atomic: false }
}

#[tokio::test]
async fn a_batch_with_an_unknown_outcome_in_it_is_sent_again() {
    let cluster = MockCluster::start().await;
    for node in &cluster.nodes {
        node.reply(|_, before| match before {
            0 => Reply::Answer(results(&["unknown"; 3])),
            _ => Reply::Answer(results(&["applied"; 3])),
        });
    }
    let client = cluster.client().await;
    assert_eq!(batch_of_three(&client).await, [Outcome::Applied; 3]);
    assert!(cluster.calls() >= 2);
}

#[tokio::test]
async fn a_batch_that_is_sent_again_keeps_to_its_deadline() {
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
    let cluster = MockCluster::start().await;
    for node in &cluster.nodes {
        node.reply(|_, _| Reply::Answer(results(&["applied"])));
    }
    let error = cluster.client().await.batch(&three()).await.expect_err("two are missing");
    assert!(matches!(error, ClientError::Unexpected { .. }), "{error}");
}

#[tokio::test]
async fn what_an_attempt_did_not_execute_may_have_taken_effect_before() {
    use Outcome::{Applied, NotApplied, Unknown};
    let short = || ClientOptions { deadline: Duration::from_millis(300), ..options() };
    // The response to the first attempt is lost, and all retries find no leader.
    let cluster = MockCluster::start().await;
    let count = Arc::new(AtomicUsize::new(0));
    for node in &cluster.nodes {
        let count = Arc::clone(&count);
        node.reply(move |_, _| match count.fetch_add(1, Ordering::Relaxed) {
            0 => Reply::Reset,
            _ => Reply::Answer(results(&["not_applied"; 3])),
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
            0 => Reply::Answer(results(&["applied", "unknown", "not_applied"])),
            _ => Reply::Answer(results(&["not_applied"; 3])),
        });
    }
    let client = Client::connect(&cluster.endpoints(), short()).await.expect("up");
    assert_eq!(batch_of_three(&client).await, [Applied, Unknown, NotApplied]);
}

#[tokio::test]
async fn an_older_cluster_is_asked_without_a_name() {
    let cluster = MockCluster::start().await;
    for node in &cluster.nodes {
        let name = node.name;
        node.reply(move |seen, _| match seen.headers.get(crate::headers::IDEMPOTENCY_KEY) {
            Some(_) => {
                let detail = "the header `Idempotency-Key`: not implemented in this version";
                let problem = Problem::new(ProblemCode::NotImplemented, detail);
                Reply::Answer(problem.to_response(1))
            }
            None => Reply::Answer(acknowledged(name, 4)),
        });
    }
    let client = cluster.client().await;
    for calls in [2, 3] {
        assert_eq!(create(&client).await.expect("acknowledged").version, Some(4));
        assert_eq!(cluster.calls(), calls);
    }
}
