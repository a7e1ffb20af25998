//! Transactions with an `Idempotency-Key`.

use anyhow::{Context, ensure};
use futures_util::future::try_join_all;
use integration_tests::cluster::Cluster;
use integration_tests::wire::{Reply, Request};
use kvapi::ProblemCode;
use kvapi::batch::BATCH_PATH;
use kvapi::paths::kv_path;
use serde_json::json;

use super::session::{Session, get, idempotent, increments, key, numbers, put, results_of, txn};

fn is_replay(reply: &Reply) -> bool {
    reply.header("kv-idempotent-replay") == Some("true")
}

/// Checks that every node replays a success, even though its conditions no longer hold.
pub async fn check_replay(cluster: &Cluster) -> anyhow::Result<()> {
    let mut session = Session::new(cluster, 0);
    let keys = [1, 5, 9].map(|partition| key(partition, "replay"));
    let create = |key: &str| json!({"op": "incr", "key": key, "if_none_match": "*"});
    let request = idempotent(txn(&[create(&keys[0]), get(&keys[1]), create(&keys[2])]));
    let first = session.results(&request).await?;
    ensure!(numbers(&first)? == [1, 0, 1], "{first:?}");
    let home_version = session.get(&keys[2]).await?.version();
    session.commit(&increments(&keys)).await?;

    for node in cluster.running() {
        let reply = Session::new(cluster, node).call(&request).await?;
        let again = results_of(&reply)?;
        ensure!(is_replay(&reply) && numbers(&again)? == [1, 0, 1], "{reply}");
        ensure!((again[0].version, again[2].version) == (None, home_version), "{reply}");
    }
    // Only an operation of a participant differs, which the home does not execute.
    let other = txn(&[put(&keys[0], "9"), get(&keys[1]), create(&keys[2])]);
    let reuse = Request { body: other.body, ..request };
    let problem = session.expect_problem(&reuse, ProblemCode::IdempotencyKeyReused).await?;
    ensure!(problem.detail.contains("different operations"), "{}", problem.detail);
    let counters = session.counters(&keys).await?;
    ensure!(counters == [2, 1, 2], "{counters:?}");
    Ok(())
}

/// Checks that a failure in a participant or in the home is replayed, even though the condition
/// holds by then.
pub async fn check_failed_replay(cluster: &Cluster) -> anyhow::Result<()> {
    let mut session = Session::new(cluster, 1);
    for (checked, written) in [(2, 6), (7, 3)] {
        let keys = [key(written, "failed-replay"), key(checked, "failed-replay")];
        let check = json!({"op": "check", "key": keys[1], "if_match": "*"});
        let request = idempotent(txn(&[put(&keys[0], "9"), check]));
        session.expect_problem(&request, ProblemCode::PreconditionFailed).await?;
        session.increment(&keys[1]).await?;

        let reply = Session::new(cluster, 2).call(&request).await?;
        let problem = reply.problem().with_context(|| format!("no error: {reply}"))?;
        let is_same = (problem.status, problem.operation) == (412, Some(1));
        ensure!(is_replay(&reply) && is_same, "{reply}");
        let counters = session.counters(&keys).await?;
        ensure!(counters == [0, 1], "{counters:?}");
    }
    Ok(())
}

/// Sends each transaction to all nodes concurrently.
pub async fn check_concurrent_duplicates(cluster: &Cluster) -> anyhow::Result<()> {
    let mut sessions: Vec<_> =
        cluster.running().into_iter().map(|node| Session::new(cluster, node)).collect();
    let keys = [0, 4, 8].map(|partition| key(partition, "duplicates"));
    for count in 1..=10 {
        let request = idempotent(txn(&increments(&keys)));
        for results in try_join_all(sessions.iter_mut().map(|it| it.results(&request))).await? {
            ensure!(numbers(&results)? == [count; 3], "transaction {count}: {results:?}");
        }
    }
    let counters = sessions[0].counters(&keys).await?;
    ensure!(counters == [10; 3], "{counters:?}");
    Ok(())
}

/// Checks that a worker who takes jobs gets them again in a replay, or learns that they are missing.
pub async fn check_replayed_reads(cluster: &Cluster) -> anyhow::Result<()> {
    let (mut session, large) = (Session::new(cluster, 0), "x".repeat(5000));
    for partitions in [[1, 5], [3, 3]] {
        let jobs = [key(partitions[0], "job/small"), key(partitions[1], "job/large")];
        session.commit(&[put(&jobs[0], "payload"), put(&jobs[1], &large)]).await?;
        let take = |job: &String| [get(job), json!({"op": "delete", "key": job, "if_match": "*"})];
        let ops: Vec<_> = jobs.iter().flat_map(take).collect();
        let request = idempotent(match partitions[0] == partitions[1] {
            true => Request::post_json(BATCH_PATH, &json!({"ops": ops, "atomic": true})),
            false => txn(&ops),
        });
        let (first, again) = (session.results(&request).await?, session.results(&request).await?);
        ensure!(again[0].value.as_deref() == Some("payload"), "{again:?}");
        ensure!((again[2].status, again[2].version) == (503, first[2].version), "{again:?}");
    }
    Ok(())
}

/// Sends each tenant's order as a single write, a batch and a transaction, all with one tag and with
/// idempotency keys that the tenants share. Checks that each takes effect once, and that the `retrying`
/// tenants get replays.
pub async fn check_tenants(
    cluster: &Cluster,
    new: &[&str],
    retrying: &[&str],
) -> anyhow::Result<()> {
    let mut session = Session::new(cluster, 0);
    for tenant in retrying.iter().chain(new) {
        let keys = ["single", "batch", "txn"].map(|name| format!("{tenant}/{{event1}}/{name}"));
        let single = Request::new("POST", format!("{}?op=incr", kv_path(keys[0].as_bytes())));
        let batch = json!({"ops": increments(&keys[1..2]), "atomic": true});
        // The retry's condition fails before the tenant's other operation.
        let claim =
            json!({"op": "incr", "key": format!("{tenant}/{{claims}}"), "if_none_match": "*"});
        let orders = [
            single.header("idempotency-key", "order-1001"),
            Request::post_json(BATCH_PATH, &batch).header("idempotency-key", "order-1001"),
            txn(&[claim, json!({"op": "incr", "key": keys[2]})])
                .header("idempotency-key", "order-1002"),
        ];

        for order in &orders {
            let reply = session.call(order).await?;
            let is_expected = is_replay(&reply) || !retrying.contains(tenant);
            ensure!(reply.status == 200 && is_expected, "{tenant}, {}: {reply}", order.path);
        }
        let counters = session.counters(&keys).await?;
        ensure!(counters == [1; 3], "{tenant}: {counters:?}");
    }
    Ok(())
}
