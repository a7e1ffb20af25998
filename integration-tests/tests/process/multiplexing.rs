//! The Rust client's concurrent calls share a request.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use anyhow::{Context, ensure};
use futures_util::future::try_join_all;
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE, find_binary};
use integration_tests::plans::kvctl_ok;
use integration_tests::wait::wait_for;
use kvapi::{Client, ClientOptions, GetOptions, IncrementOptions, PutOptions};
use tokio::task::JoinSet;

use crate::larger_than_memory::metric;

const TASKS: usize = 100;
/// More concurrent calls than a client has idle connections.
const BURST: u32 = 500;

/// Lets many tasks write and read their own keys, and increment one counter.
pub async fn check_concurrent_calls(client: &Client, counter: &str) -> anyhow::Result<()> {
    let task = async |number: usize| {
        let key = format!("key {number}");
        // Some values are too large for a stream.
        let value = vec![number as u8; if number.is_multiple_of(25) { 100_000 } else { number }];
        client.put(key.as_bytes(), value.clone().into(), &PutOptions::default()).await?;
        let read = client.get(key.as_bytes(), GetOptions::default()).await?.into_value();
        ensure!(read.context("the key is absent")?.bytes == value, "{key} has another value");
        Ok(client.increment(counter.as_bytes(), 1, &IncrementOptions::default()).await?.0)
    };
    let mut counts = try_join_all((0..TASKS).map(task)).await?;
    counts.sort_unstable();
    ensure!(counts == Vec::from_iter(1..=TASKS as i64), "{counts:?}");
    Ok(())
}

/// Sends concurrent gets. Returns how many gets and new connections the node has counted.
async fn count_burst(cluster: &Cluster, client: &Client) -> anyhow::Result<(f64, f64)> {
    let counts = async || {
        let gets = "ringkv_http_requests_total{operation=\"get\",status=\"200\"";
        let connections = "ringkv_http_connections_accepted_total";
        anyhow::Ok((metric(cluster, 0, gets).await?, metric(cluster, 0, connections).await?))
    };
    let before = counts().await?;
    try_join_all((0..BURST).map(|_| client.get(b"count", GetOptions::default()))).await?;
    let after = counts().await?;
    Ok((after.0 - before.0, after.1 - before.1))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_calls_share_a_connection_and_are_counted_individually() -> anyhow::Result<()> {
    Box::pin(check_shared_connection(find_binary("kvnode", "KVNODE")?)).await
}

mod from_268dc24 {
    use integration_tests::cluster::released_binary;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn calls_to_an_older_node_share_a_connection() -> anyhow::Result<()> {
        Box::pin(super::check_shared_connection(released_binary("kvnode", "268dc24")?)).await
    }
}

async fn check_shared_connection(kvnode: PathBuf) -> anyhow::Result<()> {
    let options =
        ClusterOptions { nodes: 1, binary: Some(kvnode), is_secure: true, ..Default::default() };
    let cluster = Cluster::start(options).await?;
    // The node would count a repeated attempt too, so each get has only one.
    let options = ClientOptions {
        deadline: READY_DEADLINE,
        read_attempt_timeout: READY_DEADLINE,
        ..Default::default()
    };
    let client = cluster.connect(options).await?;
    check_concurrent_calls(&client, "count").await?;
    // Calls get connections of their own after large values.
    let started = Instant::now();
    loop {
        let (gets, connections) = count_burst(&cluster, &client).await?;
        ensure!(gets == f64::from(BURST), "{gets} gets were counted");
        if connections < 5.0 {
            break;
        }
        ensure!(started.elapsed() < READY_DEADLINE, "the gets opened {connections} connections");
    }

    let bench = ["bench", "--client", "multiplexed", "--duration", "200ms", "-o", "json"];
    let report: serde_json::Value = serde_json::from_str(&kvctl_ok(&cluster, &bench).await?)?;
    ensure!(report["result"]["operations"].as_u64() > Some(0), "{report}");
    let log = cluster.node(0).log();
    ensure!(!log.contains("checksums may be slow"), "{log}");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn increments_are_applied_once_while_nodes_stop_and_die() -> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions::default()).await?;
    let client = cluster.routing_client(READY_DEADLINE).await?;
    let (mut tasks, is_over) = (JoinSet::new(), Arc::new(AtomicBool::new(false)));
    for number in 0..32 {
        let (client, is_over) = (client.clone(), Arc::clone(&is_over));
        tasks.spawn(async move {
            let (key, mut count) = (format!("count {number}"), 0);
            while !is_over.load(Ordering::Relaxed) {
                count += 1;
                let (stored, _) = client.increment(key.as_bytes(), 1, &Default::default()).await?;
                ensure!(stored == count, "{key} is {stored} after {count} increments");
            }
            Ok(())
        });
    }
    let wait_for_increments = async |node: usize| {
        wait_for("increments", READY_DEADLINE, async || {
            let name = "ringkv_http_request_duration_seconds_count{operation=\"incr\"";
            match metric(&cluster, node, name).await {
                Ok(count) if count > 100.0 => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await
    };
    wait_for_increments(0).await?;
    cluster.node(0).terminate(READY_DEADLINE).await?;
    cluster.restart(0).await?;
    wait_for_increments(1).await?;
    cluster.node(1).kill()?;
    is_over.store(true, Ordering::Relaxed);
    tasks.join_all().await.into_iter().collect::<anyhow::Result<()>>()?;
    cluster.finish()
}
