//! A transaction at a limit succeeds. Beyond it, the error names the limit and nothing changes.

use anyhow::ensure;
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::list_append::wait_no_intents;
use integration_tests::measure::key_in;
use integration_tests::wait::wait_for;
use kvapi::batch::{ATOMIC_BYTES_MAX, BATCH_OPS_MAX};
use kvapi::{ProblemCode, VALUE_BYTES_MAX_DEFAULT};
use kvcore::partition::Limits;
use placement::PartitionId;
use serde_json::{Value, json};

use super::session::{PARTITIONS, Session, get, increments, key, put, txn};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_over_a_thousand_partitions_is_atomic() -> anyhow::Result<()> {
    let partitions = 1024;
    let cluster =
        Cluster::start(ClusterOptions { partitions, ..ClusterOptions::default() }).await?;
    let keys = (0..).map(|partition| key_in(PartitionId::new(partition), partitions, "wide"));
    check_many_keys(&cluster, keys).await?;
    wait_no_intents(&cluster).await?;
    cluster.finish()
}

pub async fn check_operation_limit(cluster: &Cluster) -> anyhow::Result<()> {
    let keys = (0..).map(|number| key(number % PARTITIONS, &format!("many/{number}")));
    check_many_keys(cluster, keys).await
}

/// Sends transactions with one key too many, with a last operation that fails, and with as many
/// keys as allowed.
async fn check_many_keys(
    cluster: &Cluster,
    keys: impl Iterator<Item = String>,
) -> anyhow::Result<()> {
    let mut session = Session::new(cluster, 0);
    let mut keys: Vec<String> = keys.take(BATCH_OPS_MAX + 1).collect();
    let too_many = txn(&increments(&keys));
    let problem = session.expect_problem(&too_many, ProblemCode::MalformedRequest).await?;
    ensure!(problem.detail.contains("at most 1000 operations"), "{}", problem.detail);

    keys.pop();
    let mut failing = increments(&keys);
    failing[BATCH_OPS_MAX - 1]["if_match"] = json!("*");
    let problem = session.expect_problem(&txn(&failing), ProblemCode::PreconditionFailed).await?;
    ensure!(problem.operation == Some(999), "{problem:?}");

    session.commit(&increments(&keys)).await?;
    let counters = session.counters(&keys).await?;
    ensure!(counters == [1; BATCH_OPS_MAX], "{counters:?}");
    Ok(())
}

pub async fn check_write_limit(cluster: &Cluster) -> anyhow::Result<()> {
    let mut session = Session::new(cluster, 1);
    let keys = [0, 1, 2, 3].map(|partition| key(partition, "written"));
    let puts = |bytes: usize| keys.each_ref().map(|key| put(key, &"v".repeat(bytes)));
    // The keys count too.
    let too_large = txn(&puts(ATOMIC_BYTES_MAX / keys.len()));
    let problem = session.expect_problem(&too_large, ProblemCode::ValueTooLarge).await?;
    ensure!(problem.detail.contains(&ATOMIC_BYTES_MAX.to_string()), "{}", problem.detail);
    let large = put(&keys[1], &"v".repeat(VALUE_BYTES_MAX_DEFAULT + 1));
    let too_large = txn(&[put(&keys[0], "1"), large]);
    let problem = session.expect_problem(&too_large, ProblemCode::ValueTooLarge).await?;
    ensure!(problem.detail.starts_with("operation 1: "), "{}", problem.detail);
    ensure!(session.counters(&keys).await? == [0; 4], "a key was written");

    let bytes = ATOMIC_BYTES_MAX / keys.len() - 1024;
    session.commit(&puts(bytes)).await?;
    for key in &keys {
        ensure!(session.get(key).await?.body.len() == bytes, "{key} has another length");
    }
    Ok(())
}

/// Checks that a timeout that is too short is not reported as an outage.
pub async fn check_short_timeout(cluster: &Cluster) -> anyhow::Result<()> {
    let (mut session, mut attempt) = (Session::new(cluster, 0), 0);
    let problem = wait_for("a transaction to time out", READY_DEADLINE, async || {
        attempt += 1;
        let keys = [3, 7].map(|partition| key(partition, &format!("hurried/{attempt}")));
        let request = txn(&increments(&keys)).header("kv-timeout-ms", "1");
        let reply = session.send(&request).await.map_err(|error| format!("{error:#}"))?;
        reply.problem().filter(|it| it.status == 503).ok_or_else(|| reply.to_string())
    })
    .await?;
    ensure!(problem.detail.contains("timed out"), "{problem:?}");
    Ok(())
}

/// Checks reads that exceed the limit only together, with and without writes.
pub async fn check_read_limit(cluster: &Cluster) -> anyhow::Result<()> {
    let mut session = Session::new(cluster, 2);
    let large = [key(4, "large"), key(8, "large")];
    let value = "v".repeat(VALUE_BYTES_MAX_DEFAULT);
    session.commit(&large.each_ref().map(|key| put(key, &value))).await?;
    let counters = [key(2, "read"), key(8, "read")];
    let gets = |count: usize| (0..count).map(|it| get(&large[it % 2])).collect::<Vec<Value>>();
    let fitting = Limits::BATCH_READ_BYTES_MAX / VALUE_BYTES_MAX_DEFAULT - 1;

    for writes in [Vec::new(), increments(&counters)] {
        let request = txn(&[writes, gets(fitting + 2)].concat());
        let problem = session.expect_problem(&request, ProblemCode::ValueTooLarge).await?;
        let limit = Limits::BATCH_READ_BYTES_MAX.to_string();
        ensure!(problem.detail.contains(&limit), "{}", problem.detail);
    }
    session.commit(&[increments(&counters), gets(fitting)].concat()).await?;
    let found = session.counters(&counters).await?;
    ensure!(found == [1, 1], "{found:?} after one successful transaction");
    Ok(())
}
