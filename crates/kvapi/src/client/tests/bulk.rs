//! Tests which failures a bulk write retries.

use super::*;
use crate::batch::{BatchAnswer, BatchOp, OpKind, OpResult};
use crate::bulk::{execute_with_retries, op};
use crate::headers::{IDEMPOTENCY_KEY, KV_TIMEOUT_MS};

/// Builds the response to a batch of one operation, which fails with `code` if there is one.
fn result(code: Option<ProblemCode>) -> Reply {
    let problem = code.map(|code| Problem::new(code, "as scripted"));
    let (status, outcome) =
        problem.as_ref().map_or((204, Outcome::Applied), |it| (it.status, it.outcome));
    let results = vec![OpResult { status, outcome, problem, ..OpResult::default() }];
    let json = serde_json::to_vec(&BatchAnswer { results }).expect("a response serialises");
    Reply::Respond(Response::new(json.into()))
}

async fn write(node: &MockNode) -> Result<(), ClientError> {
    let client = Client::new(&[node.address.parse().expect("an endpoint")], options());
    let put = BatchOp { value: Some("v".to_owned()), ..op(OpKind::Put, KEY) };
    execute_with_retries(&client, vec![put]).await
}

#[tokio::test]
async fn temporary_failures_are_retried_with_the_same_idempotency_key() {
    let node = MockNode::start("n1").await;
    let failures = [ProblemCode::Overloaded, ProblemCode::NoLeader];
    node.reply(move |_, before| result(failures.get(before).copied()));
    write(&node).await.expect("the third attempt succeeds");
    let keys: Vec<_> =
        node.requests().iter().map(|request| request.headers[IDEMPOTENCY_KEY].clone()).collect();
    assert!(keys.len() >= 3 && keys.iter().all(|key| *key == keys[0]), "{keys:?}");
}

#[tokio::test]
async fn failures_that_need_an_operator_are_not_retried() {
    for code in [ProblemCode::DiskFull, ProblemCode::ReadOnly, ProblemCode::ValueTooLarge] {
        let node = MockNode::start("n1").await;
        node.reply(move |_, before| result((before == 0).then_some(code)));
        let error = write(&node).await.expect_err("the first attempt fails");
        assert_eq!(error.problem().map(|problem| problem.code), Some(code));
    }
}

#[tokio::test]
async fn a_write_waits_longer_after_an_overload() {
    let node = MockNode::start("n1").await;
    node.reply(|_, before| result((before == 0).then_some(ProblemCode::Overloaded)));
    write(&node).await.expect("the second attempt succeeds");

    let requests = node.requests();
    let timeout = requests[1].headers[KV_TIMEOUT_MS].to_str().expect("it is text");
    assert!(timeout.parse::<u64>().is_ok_and(|millis| millis > 20_000), "{timeout}");
}

#[tokio::test]
async fn a_batch_that_is_queued_on_an_overloaded_node_is_not_sent_again() {
    let node = MockNode::start("n1").await;
    node.reply(|_, before| match (before, result(None)) {
        (0, _) => Reply::Respond(problem(ProblemCode::Overloaded)),
        (2, Reply::Respond(response)) => Reply::AtDeadline(response),
        (_, reply) => reply,
    });
    let client = Client::new(&[node.address.parse().expect("an endpoint")], options())
        .with_deadline(Duration::from_secs(4));

    for _ in 0..2 {
        execute_with_retries(&client, vec![op(OpKind::Delete, KEY)]).await.expect("it succeeds");
    }
    assert_eq!(node.requests().len(), 3);
}
