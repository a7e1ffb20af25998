//! Clients that request too much, read nothing, or keep retrying a dead partition harm no other
//! client.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures_util::future::try_join_all;
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE, ports};
use integration_tests::outage::peak_resident_bytes;
use integration_tests::redis::Redis;
use integration_tests::wait::{hold, wait_for};
use integration_tests::wire::{Connection, Exchange, Reply, Request, Wire};
use serde_json::{Value, json};
use tokio::task::JoinSet;

const MIB: usize = 1 << 20;
const MEMORY_BYTES: u64 = 512 << 20;
/// Longer than a node ever takes to respond.
const TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_requests_wait_for_memory_and_stalled_clients_lose_theirs() -> anyhow::Result<()> {
    let port = ports::reserve()?;
    let redis = port.address();
    let arguments =
        ["--memory-bytes", "512MiB", "--value-bytes-max", "16MiB", "--redis-addr", &redis];
    let arguments = arguments.map(str::to_owned).to_vec();
    let options =
        ClusterOptions { nodes: 1, is_secure: false, arguments, ..ClusterOptions::default() };
    let cluster = Cluster::start(options).await?;
    let address = cluster.node(0).client_address();
    let put = Request::put("/v1/kv/large", vec![b'v'; 16 * MIB]);
    let get = Request::get("/v1/kv/large");

    // Two clients fill the request buffer and stop in mid-request. Two others fill the response
    // buffer.
    let mut stalled = Vec::new();
    for _ in 0..2 {
        let mut connection = Connection::open(&address).await?;
        connection.send(&put.bytes(&address)[..15 * MIB]).await?;
        stalled.push(connection);
    }
    succeed(&address, &put).await?;
    for _ in 0..2 {
        let mut connection = Connection::open(&address).await?;
        connection.send(&get.bytes(&address)).await?;
        stalled.push(connection);
    }
    let replies = try_join_all((0..4).map(|_| succeed(&address, &get))).await?;
    ensure!(replies.iter().all(|reply| reply.body.len() == 16 * MIB));

    // Each script needs more memory than a script gets when several run concurrently.
    let script = "local t = {} for i = 1, 20 do t[i] = string.rep('x', 1048576 + i) end return #t";
    let mut clients = Vec::new();
    for keys in ["0", "1", "0", "1"] {
        let mut client = Redis::connect(&redis).await?;
        client.send(&["EVAL", script, keys, "key"].map(str::as_bytes)).await?;
        clients.push(client);
    }
    for client in &mut clients {
        let reply = client.reply().await?;
        ensure!(reply == ":20", "{reply}");
    }

    let peak = peak_resident_bytes(cluster.node(0))?;
    ensure!(peak < MEMORY_BYTES, "the node has used {} MiB", peak >> 20);
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_connections_keep_no_large_buffer_after_a_large_request() -> anyhow::Result<()> {
    /// Below the common limit of 1,024 descriptors.
    const CONNECTIONS: u64 = 800;
    /// Half of a large read buffer.
    const BYTES_PER_CONNECTION_MAX: u64 = 64 << 10;
    let arguments = ["--memory-bytes", "128MiB"].map(str::to_owned).to_vec();
    let options =
        ClusterOptions { nodes: 1, is_secure: false, arguments, ..ClusterOptions::default() };
    let cluster = Cluster::start(options).await?;
    let address = cluster.node(0).client_address();
    // Parsed and rejected, so that the store's memory does not grow.
    let batch = Request { body: vec![b' '; 200_000].into(), ..Request::new("POST", "/v1/batch") };
    let batch = batch.header("Content-Type", "application/json").bytes(&address);
    let (before, mut idle) = (cluster.node(0).resident_bytes()?, Vec::new());
    for _ in 0..CONNECTIONS {
        let mut connection = Connection::open(&address).await?;
        connection.send(&batch).await?;
        let reply = connection.receive(false).await?;
        ensure!(reply.status == 400 && reply.header("connection").is_none(), "{reply}");
        idle.push(connection);
    }
    let each = cluster.node(0).resident_bytes()?.saturating_sub(before) / CONNECTIONS;
    ensure!(each < BYTES_PER_CONNECTION_MAX, "each idle connection takes {} KiB", each >> 10);
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_a_dead_partition_block_no_other_partition() -> anyhow::Result<()> {
    /// Clients per request type: more than the request buffer or the limit on concurrent scans
    /// admits.
    const CLIENTS: usize = 36;
    let options =
        ClusterOptions { nodes: 5, zones: 5, is_secure: false, ..ClusterOptions::default() };
    let mut cluster = Cluster::start(options).await?;
    let port = ports::reserve()?;
    let redis = port.address();
    let settings = ["--memory-bytes", "512MiB", "--redis-addr", &redis];
    let gateway = cluster.add_spare_with("z1", &settings).await?;
    let address = cluster.node(gateway).client_address();

    let dead = owners(&cluster, "dead").await?;
    let mut healthy = None;
    for tag in (0..200).map(|number| format!("t{number}")) {
        let owners = owners(&cluster, &tag).await?;
        if !(owners.contains(&dead[0]) && owners.contains(&dead[1])) {
            healthy = Some(tag);
            break;
        }
    }
    let healthy = healthy.context("all partitions have the same owners")?;
    cluster.node(dead[0]).kill()?;
    cluster.node(dead[1]).kill()?;
    wait_for("the healthy partition to serve", READY_DEADLINE, async || {
        use_all_features(&address, &redis, &healthy).await.map_err(|error| format!("{error:#}"))
    })
    .await?;

    let (mut clients, failures) = (JoinSet::new(), Arc::new(AtomicUsize::new(0)));
    let [put, scan, _] = requests("dead");
    for request in [put, scan] {
        for _ in 0..CLIENTS {
            clients.spawn(retry(address.clone(), request.clone(), Arc::clone(&failures)));
        }
    }
    wait_for("the clients to fail", READY_DEADLINE, async || {
        let count = failures.load(Ordering::Relaxed);
        if count >= 2 * CLIENTS { Ok(()) } else { Err(format!("{count} failures")) }
    })
    .await?;
    for _ in 0..5 {
        use_all_features(&address, &redis, &healthy).await?;
    }
    clients.shutdown().await;
    cluster.finish()
}

/// Returns the indexes of the nodes that own a tag.
async fn owners(cluster: &Cluster, tag: &str) -> anyhow::Result<Vec<usize>> {
    let located = cluster.locate(0, format!("{{{tag}}}").as_bytes()).await?;
    located.owners.iter().map(|owner| cluster.index_of(owner.name.as_str())).collect()
}

/// Returns a large write, a scan and a batch.
fn requests(tag: &str) -> [Request; 3] {
    let put = Request::put(format!("/v1/kv/%7B{tag}%7Dlarge"), vec![b'v'; MIB]);
    let scan = Request::get(format!("/v1/kv?prefix=%7B{tag}%7D&keys_only=true"));
    let ops = json!({"ops": [{"op": "put", "key": format!("{{{tag}}}small"), "value": "v"}]});
    let batch = Request { body: ops.to_string().into(), ..Request::new("POST", "/v1/batch") };
    [put, scan, batch.header("Content-Type", "application/json")]
}

async fn use_all_features(address: &str, redis: &str, tag: &str) -> anyhow::Result<()> {
    let [put, scan, batch] = requests(tag);
    succeed(address, &put).await?;
    succeed(address, &scan).await?;
    let results: Value = serde_json::from_slice(&succeed(address, &batch).await?.body)?;
    ensure!(results["results"][0]["status"] == 204, "{results}");
    let (script, key) = ("return redis.call('get', KEYS[1])", format!("{{{tag}}}small"));
    let reply = Redis::connect(redis).await?.call(&["EVAL", script, "1", &key]).await?;
    ensure!(reply == "v", "{reply}");
    Ok(())
}

async fn succeed(address: &str, request: &Request) -> anyhow::Result<Reply> {
    match Wire::new(address).exchange(request, TIMEOUT).await {
        Exchange::Responded(reply) if reply.status < 300 => Ok(reply),
        Exchange::Responded(reply) => bail!("{} {}: {reply}", request.method, request.path),
        Exchange::NotSent(why) | Exchange::Lost(why) => bail!("{}: {why}", request.path),
    }
}

/// Repeats a request that fails, with a short backoff.
async fn retry(address: String, request: Request, failures: Arc<AtomicUsize>) {
    let mut wire = Wire::new(address);
    loop {
        let _ = wire.exchange(&request, TIMEOUT).await;
        failures.fetch_add(1, Ordering::Relaxed);
        hold(Duration::from_millis(250)).await;
    }
}
