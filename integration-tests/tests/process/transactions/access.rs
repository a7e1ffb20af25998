//! Tokens and rate limits apply to every key of a transaction.

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::plans::kvctl_ok;
use integration_tests::wait::wait_for;
use integration_tests::wire::Request;
use kvapi::ProblemCode;
use serde_json::{Value, json};

use super::options;
use super::session::{Session, get, idempotent, increments, key, put, txn};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_forbidden_or_rate_limited_key_rejects_the_whole_transaction() -> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions { nodes: 1, is_secure: true, ..options() }).await?;
    check_tokens(&cluster).await.context("tokens")?;
    check_rate_limits(&cluster).await.context("rate limits")?;
    cluster.finish()
}

async fn check_tokens(cluster: &Cluster) -> anyhow::Result<()> {
    let create = ["token", "create", "app", "--read", "app/", "--write", "app/own/"];
    let bearer = format!("Bearer {}", kvctl_ok(cluster, &create).await?.trim());
    let as_app = |ops: &[Value]| txn(ops).header("authorization", &bearer);
    let mut session = Session::new(cluster, 0);
    let own = [key(1, "app/own"), key(9, "app/own")];
    let (shared, foreign) = (key(5, "app/shared"), key(5, "other"));
    let with_writes = |op: Value| as_app(&[increments(&own), vec![op]].concat());
    let check = |key: &str| json!({"op": "check", "key": key, "if_none_match": "*"});
    wait_for("the token to be accepted", READY_DEADLINE, async || {
        session.results(&as_app(&[get(&shared)])).await.map_err(|error| format!("{error:#}"))
    })
    .await?;

    for op in [put(&shared, "v"), put(&foreign, "v"), get(&foreign), check(&foreign)] {
        let problem = session.expect_problem(&with_writes(op), ProblemCode::Forbidden).await?;
        ensure!(problem.detail.starts_with("operation 2: "), "{}", problem.detail);
    }
    for op in [get(&shared), check(&shared)] {
        session.results(&idempotent(with_writes(op))).await?;
    }
    let counters = session.counters(&own).await?;
    ensure!(counters == [2, 2], "{counters:?} after two permitted transactions");
    Ok(())
}

async fn check_rate_limits(cluster: &Cluster) -> anyhow::Result<()> {
    let mut session = Session::new(cluster, 0);
    let keys = [key(1, "modest"), key(9, "greedy")];
    let (reads, writes) = (txn(&[get(&keys[0]), get(&keys[1])]), txn(&increments(&keys)));
    kvctl_ok(cluster, &["limit", "set", "greedy/", "--writes", "0"]).await?;
    // A probe with its own key, because it succeeds until the node knows the limit.
    wait_limited(&mut session, &txn(&increments(&[key(9, "greedy/probe")]))).await?;
    session.expect_problem(&writes, ProblemCode::RateLimited).await?;
    // A get counts as a read, even beside writes.
    session.commit(&[put(&keys[0], "5"), get(&keys[1])]).await?;
    let counters = session.counters(&keys).await?;
    ensure!(counters == [5, 0], "{counters:?}");

    kvctl_ok(cluster, &["limit", "set", "greedy/", "--reads", "0", "--writes", "0"]).await?;
    wait_limited(&mut session, &reads).await
}

async fn wait_limited(session: &mut Session, request: &Request) -> anyhow::Result<()> {
    wait_for("the limit to apply", READY_DEADLINE, async || match session.send(request).await {
        Ok(reply) if reply.status == 429 => Ok(()),
        Ok(reply) => Err(reply.to_string()),
        Err(error) => Err(format!("{error:#}")),
    })
    .await
}
