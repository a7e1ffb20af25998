//! Expiry times survive moves, rollbacks and restarts.

use std::time::Duration;

use anyhow::ensure;
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::plans::{PLAN_DEADLINE, kvctl_ok, serve, wait_plan};
use integration_tests::wait::{hold, wait_for};
use integration_tests::wire::{Exchange, Reply, Request, Wire};
use kvapi::plans::PlanRecord;

const KEYS: u32 = 40;
const TIMEOUT: Duration = Duration::from_secs(5);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_expire_when_they_should_through_a_rollback_and_a_restart_of_all_nodes()
-> anyhow::Result<()> {
    let mut cluster = Cluster::start(ClusterOptions::default()).await?;
    cluster.add_spare("z1").await?;
    put_all(&cluster, "hour", 3600).await?;
    let expiries = expiry_times(&cluster, 0, "hour").await?;
    ensure!(expiries.iter().all(Option::is_some), "a value has no expiry time");
    kvctl_ok(&cluster, &["join", "n4"]).await?;
    let plan = serve(&cluster, 0).await?;
    ensure!(
        expiry_times(&cluster, 3, "hour").await? == expiries,
        "the move changed when values expire"
    );
    kvctl_ok(&cluster, &["migrate", "rollback", "--yes"]).await?;
    wait_plan(&cluster, "the rollback", plan.id, PLAN_DEADLINE, PlanRecord::is_serving).await?;
    put_all(&cluster, "moment", 2).await?;
    for node in cluster.nodes() {
        node.kill()?;
    }
    hold(Duration::from_secs(3)).await;
    for node in cluster.nodes() {
        node.start()?;
    }
    cluster.wait_ready().await?;
    for node in 0..4 {
        ensure!(
            expiry_times(&cluster, node, "hour").await? == expiries,
            "the restart changed an expiry time"
        );
        let left = expiry_times(&cluster, node, "moment").await?;
        ensure!(left.iter().all(Option::is_none), "{left:?} should have expired");
    }
    cluster.finish()
}

async fn put_all(cluster: &Cluster, stem: &str, seconds: u32) -> anyhow::Result<()> {
    for number in 0..KEYS {
        let path = format!("/v1/kv/{stem}-{number}?ttl={seconds}");
        let reply = send_with_retry(cluster, 0, &Request::put(path, stem.to_owned())).await?;
        ensure!(reply.status == 204, "{reply}");
    }
    Ok(())
}

/// Returns the `KV-Expires-At` header of each key, or `None` if the key is absent.
async fn expiry_times(
    cluster: &Cluster,
    node: usize,
    stem: &str,
) -> anyhow::Result<Vec<Option<String>>> {
    let mut expiries = Vec::new();
    for number in 0..KEYS {
        let request = Request::get(format!("/v1/kv/{stem}-{number}"));
        let reply = send_with_retry(cluster, node, &request).await?;
        ensure!(reply.status == 404 || reply.body == stem.as_bytes(), "{reply}");
        expiries.push(reply.header("kv-expires-at").map(str::to_owned));
    }
    Ok(expiries)
}

/// Retries a request until the partition has a leader, and returns the response.
async fn send_with_retry(
    cluster: &Cluster,
    node: usize,
    request: &Request,
) -> anyhow::Result<Reply> {
    let mut wire = Wire::new(cluster.node(node).client_address());
    wait_for("a response", READY_DEADLINE, async || match wire.exchange(request, TIMEOUT).await {
        Exchange::Responded(reply) if reply.status < 500 => Ok(reply),
        Exchange::Responded(reply) => Err(reply.to_string()),
        Exchange::NotSent(why) | Exchange::Lost(why) => Err(why.to_string()),
    })
    .await
}
