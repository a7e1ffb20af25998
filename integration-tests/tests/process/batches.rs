//! Non-atomic batches, whose operations share commands and requests.

use anyhow::ensure;
use integration_tests::cluster::{Cluster, ClusterOptions};
use integration_tests::metrics;
use integration_tests::wire::Request;
use kvapi::batch::OpResult;
use serde_json::{Value, json};

use crate::transactions::session::{Session, get, increments, numbers, put};

pub fn batch(ops: &[Value]) -> Request {
    Request::post_json("/v1/batch", &json!({ "ops": ops }))
}

pub fn statuses(results: &[OpResult]) -> Vec<u16> {
    results.iter().map(|result| result.status).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_needs_one_call_for_each_partition() -> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions::default()).await?;
    let mut session = Session::new(&cluster, 0);
    let keys: Vec<_> = (0..1000).map(|number| number.to_string()).collect();

    let puts: Vec<_> = keys.iter().map(|key| put(key, key)).collect();
    ensure!(statuses(&session.results(&batch(&puts)).await?) == [204; 1000]);

    let forwarded = metrics::total(&cluster, "ringkv_forwarded_requests_total").await?;
    ensure!(forwarded <= cluster.partitions().into(), "{forwarded} calls were forwarded");

    let gets: Vec<_> = keys.iter().map(|key| get(key)).collect();
    ensure!(numbers(&session.results(&batch(&gets)).await?)?.into_iter().eq(0..1000));
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operation_fails_no_other_operation_of_its_partition() -> anyhow::Result<()> {
    let arguments = vec!["--value-bytes-max=64KiB".to_owned()];
    let cluster = Cluster::start(ClusterOptions { arguments, ..ClusterOptions::default() }).await?;
    let mut session = Session::new(&cluster, 0);

    let too_large = put("{t}b", &"v".repeat(70_000));
    let conditional = json!({"op": "put", "key": "{t}b", "value": "v", "if_match": "*"});
    for (failing, status) in [(too_large, 413), (conditional, 412)] {
        let ops = [put("{t}a", "v"), failing, put("{t}c", "v"), get("{t}d")];
        let results = session.results(&batch(&ops)).await?;
        ensure!(statuses(&results) == [204, status, 204, 404], "{results:?}");
    }
    cluster.finish()
}

/// Increments long keys through each node, always with the same idempotency key.
pub async fn check_applied_once(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    let keys: Vec<_> = (0..100).map(|number| format!("{name}/{number:0200}")).collect();
    let request = batch(&increments(&keys)).header("idempotency-key", name);
    let request = request.header("kv-idempotency-window", "600");

    for node in cluster.running() {
        let counters = numbers(&Session::new(cluster, node).results(&request).await?)?;
        ensure!(counters == [1; 100], "{counters:?}");
    }
    Ok(())
}
