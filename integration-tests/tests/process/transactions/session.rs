//! Builds transactions, and sends them to one node.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use integration_tests::cluster::{Cluster, READY_DEADLINE};
use integration_tests::measure::key_in;
use integration_tests::wait::wait_for;
use integration_tests::wire::{Exchange, Reply, Request, Wire};
use kvapi::batch::{BatchAnswer, OpResult};
use kvapi::paths::kv_path;
use kvapi::txn::TXN_PATH;
use kvapi::{Outcome, Problem, ProblemCode, Retry};
use placement::PartitionId;
use serde_json::{Value, json};

/// The partition count that [`key`] assumes.
pub const PARTITIONS: u32 = 16;
/// Timeout of a request with all its retries.
const CALL_DEADLINE: Duration = Duration::from_secs(60);

/// Returns a key in `partition` that starts with `name` and a slash, and ends with its tag.
pub fn key(partition: u32, name: &str) -> String {
    format!("{name}/{{{}}}", key_in(PartitionId::new(partition), PARTITIONS, "tag"))
}

pub fn txn(ops: &[Value]) -> Request {
    Request::post_json(TXN_PATH, &json!({"ops": ops}))
}

pub fn get(key: &str) -> Value {
    json!({"op": "get", "key": key})
}

pub fn put(key: &str, value: &str) -> Value {
    json!({"op": "put", "key": key, "value": value})
}

pub fn increments(keys: &[String]) -> Vec<Value> {
    keys.iter().map(|key| json!({"op": "incr", "key": key})).collect()
}

/// Adds a new idempotency key, so that [`Session::call`] can retry an unknown outcome.
pub fn idempotent(request: Request) -> Request {
    request.header("idempotency-key", format!("{:x}", rand::random::<u128>()))
}

/// A connection to one node.
pub struct Session(Wire);

impl Session {
    pub fn new(cluster: &Cluster, node: usize) -> Self {
        Self(Wire::new(cluster.node(node).client_address()))
    }

    /// Sends a request once.
    pub async fn send(&mut self, request: &Request) -> anyhow::Result<Reply> {
        match self.0.exchange(request, READY_DEADLINE).await {
            Exchange::Responded(reply) => Ok(reply),
            Exchange::NotSent(why) | Exchange::Lost(why) => bail!("{}: {why}", request.path),
        }
    }

    /// Sends a request, and retries it after a 503 or 504 whenever that is safe.
    pub async fn call(&mut self, request: &Request) -> anyhow::Result<Reply> {
        let may_retry = |problem: Problem| {
            let is_safe = matches!(problem.retry, Retry::Safe | Retry::SameIdempotencyKey);
            matches!(problem.status, 503 | 504) && (is_safe || request.method == "GET")
        };
        let what = format!("a final response to {} {}", request.method, request.path);
        wait_for(&what, CALL_DEADLINE, async || match self.send(request).await {
            Ok(reply) if reply.problem().is_some_and(may_retry) => Err(reply.to_string()),
            reply => Ok(reply),
        })
        .await?
    }

    /// Returns the results of a transaction or a batch that must succeed.
    pub async fn results(&mut self, request: &Request) -> anyhow::Result<Vec<OpResult>> {
        results_of(&self.call(request).await?)
    }

    /// Commits a transaction exactly once.
    pub async fn commit(&mut self, ops: &[Value]) -> anyhow::Result<Vec<OpResult>> {
        self.results(&idempotent(txn(ops))).await
    }

    /// Sends a request that must fail with this code, and must not be applied.
    pub async fn expect_problem(
        &mut self,
        request: &Request,
        code: ProblemCode,
    ) -> anyhow::Result<Problem> {
        let reply = self.call(request).await?;
        let problem = reply.problem().filter(|it| it.code == code);
        let problem = problem.with_context(|| format!("expected {code:?}, got {reply}"))?;
        ensure!(problem.outcome == Outcome::NotApplied, "{reply}");
        Ok(problem)
    }

    /// Reads one key, which need not exist.
    pub async fn get(&mut self, key: &str) -> anyhow::Result<Reply> {
        let reply = self.call(&Request::get(kv_path(key.as_bytes()))).await?;
        ensure!(matches!(reply.status, 200 | 404), "{key}: {reply}");
        Ok(reply)
    }

    /// Increments one key exactly once, without a transaction.
    pub async fn increment(&mut self, key: &str) -> anyhow::Result<()> {
        let path = format!("{}?op=incr", kv_path(key.as_bytes()));
        let reply = self.call(&idempotent(Request::new("POST", path))).await?;
        ensure!(reply.status == 200, "{key}: {reply}");
        Ok(())
    }

    /// Reads counters in one transaction. An absent key counts as 0.
    pub async fn counters(&mut self, keys: &[String]) -> anyhow::Result<Vec<u64>> {
        let gets: Vec<Value> = keys.iter().map(|key| get(key)).collect();
        numbers(&self.results(&txn(&gets)).await?)
    }
}

pub fn results_of(reply: &Reply) -> anyhow::Result<Vec<OpResult>> {
    ensure!(reply.status == 200, "expected 200, got {reply}");
    Ok(serde_json::from_slice::<BatchAnswer>(&reply.body)?.results)
}

/// Returns the values of increments and of reads of counters. An absent key counts as 0.
pub fn numbers(results: &[OpResult]) -> anyhow::Result<Vec<u64>> {
    let number = |result: &OpResult| -> anyhow::Result<u64> {
        match (result.status, &result.value) {
            (200, Some(value)) => Ok(value.parse()?),
            (404, None) => Ok(0),
            _ => bail!("not a counter: {result:?}"),
        }
    };
    results.iter().map(number).collect()
}

/// A client that keeps incrementing its keys in transactions.
pub struct Writer {
    pub keys: Vec<String>,
    pub commits: Cell<u64>,
}

impl Writer {
    pub fn new(keys: Vec<String>) -> Self {
        Self { keys, commits: Cell::new(0) }
    }

    pub async fn run(&self, mut session: Session, is_over: &Cell<bool>) -> anyhow::Result<()> {
        while !is_over.get() {
            session.commit(&increments(&self.keys)).await?;
            self.commits.set(self.commits.get() + 1);
        }
        Ok(())
    }

    /// Waits until each writer has committed `count` more transactions.
    pub async fn wait_commits(writers: &[Self], count: u64) -> anyhow::Result<()> {
        let commits = || writers.iter().map(|it| it.commits.get()).collect::<Vec<_>>();
        let before = commits();
        wait_for("every writer to make progress", CALL_DEADLINE, async || {
            let is_done = commits().iter().zip(&before).all(|(now, it)| *now >= it + count);
            is_done.then_some(()).ok_or_else(|| format!("{:?} after {before:?}", commits()))
        })
        .await
    }
}
