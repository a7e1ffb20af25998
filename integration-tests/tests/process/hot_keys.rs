//! Many clients read the same key.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::plans::kvctl_ok;
use integration_tests::wait::wait_for;
use integration_tests::wire::{Exchange, Request, Wire};
use kvapi::hot_keys::{HOT_KEYS_PATH, HotKeys};
use kvapi::{Client, ClientOptions, GetOptions, IncrementOptions, Routing};
use tokio::task::JoinSet;

const KEY: &[u8] = b"everybody";
const READERS_PER_NODE: usize = 8;

/// Reads the key until `is_over` is set, and checks that each read sees every write acknowledged
/// before it. Adds the nodes that serve the reads to `servers`.
async fn read(
    client: Client,
    acknowledged: Arc<AtomicI64>,
    is_over: Arc<AtomicBool>,
    servers: Arc<Mutex<BTreeSet<String>>>,
) -> anyhow::Result<()> {
    while !is_over.load(Ordering::Relaxed) {
        let at_least = acknowledged.load(Ordering::SeqCst);
        let value = client.get(KEY, GetOptions::default()).await?.into_value().context("absent")?;
        let number: i64 = std::str::from_utf8(&value.bytes)?.parse()?;
        ensure!(number >= at_least, "{number} was read after {at_least}: {:?}", value.meta);
        let server = value.meta.served_by.context("the response names no node")?;
        servers.lock().expect("no reader panics").insert(server);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn all_replicas_serve_a_hot_key_and_never_a_stale_value() -> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions::default()).await?;
    let writer = cluster.routing_client(Duration::from_secs(5)).await?;
    writer.increment(KEY, 1, &IncrementOptions::default()).await?;
    let (acknowledged, is_over) = (Arc::new(AtomicI64::new(1)), Arc::new(AtomicBool::new(false)));
    let servers = Arc::new(Mutex::new(BTreeSet::new()));
    let mut readers = JoinSet::new();
    for node in cluster.nodes() {
        let options = ClientOptions { routing: Routing::Any, ..ClientOptions::default() };
        let client = Client::new(&[node.client_address().parse()?], options);
        for _ in 0..READERS_PER_NODE {
            let (acknowledged, is_over) = (Arc::clone(&acknowledged), Arc::clone(&is_over));
            readers.spawn(read(client.clone(), acknowledged, is_over, Arc::clone(&servers)));
        }
    }
    for _ in 0..300 {
        let (number, _) = writer.increment(KEY, 1, &IncrementOptions::default()).await?;
        acknowledged.store(number, Ordering::SeqCst);
    }
    // Once writes stop, no read has to wait for a follower to catch up.
    let served_by_all = wait_for("reads from all three replicas", READY_DEADLINE, async || {
        let seen = servers.lock().expect("no reader panics").clone();
        if seen.len() == 3 { Ok(()) } else { Err(format!("{seen:?}")) }
    })
    .await;
    is_over.store(true, Ordering::Relaxed);
    while let Some(read) = readers.join_next().await {
        read??;
    }
    served_by_all?;

    let found: HotKeys = serde_json::from_str(&kvctl_ok(&cluster, &["hot", "-o", "json"]).await?)?;
    for (kind, keys) in [("reads", &found.reads), ("writes", &found.writes)] {
        let hottest = keys.first().context(kind)?;
        ensure!(hottest.key.as_deref() == Some("everybody"), "{kind}: {found:?}");
    }
    ensure!(found.silent.is_empty(), "{found:?}");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hot_key_is_shown_only_to_tokens_that_may_read_it() -> anyhow::Result<()> {
    let options = ClusterOptions { nodes: 1, is_secure: true, ..ClusterOptions::default() };
    let cluster = Cluster::start(options).await?;
    let create = ["token", "create", "viewer", "--view", "--read", "public/"];
    let bearer = format!("Bearer {}", kvctl_ok(&cluster, &create).await?.trim());
    for _ in 0..100 {
        for key in [&b"public/page"[..], b"session/secret", b"public/\xff"] {
            cluster.client().increment(key, 1, &IncrementOptions::default()).await?;
        }
    }
    for prefix in ["public/page", "session/secret"] {
        kvctl_ok(&cluster, &["limit", "set", prefix, "--reads", "1000"]).await?;
    }
    for path in [HOT_KEYS_PATH, "/ui/", kvapi::rate_limits::RATE_LIMITS_PATH] {
        let request = Request::get(path).header("authorization", &bearer);
        let body = wait_for("the hot keys", READY_DEADLINE, async || {
            match Wire::new(cluster.node(0).client_address())
                .exchange(&request, READY_DEADLINE)
                .await
            {
                Exchange::Responded(reply) => {
                    let body = String::from_utf8_lossy(&reply.body).into_owned();
                    if body.contains("public/page") { Ok(body) } else { Err(body) }
                }
                other => Err(format!("{other:?}")),
            }
        })
        .await?;
        ensure!(!body.contains("secret"), "{path}: {body}");
    }
    let table = kvctl_ok(&cluster, &["hot"]).await?;
    let scanned = kvctl_ok(&cluster, &["scan"]).await?;
    ensure!(
        scanned.lines().count() == 3 && scanned.lines().all(|key| table.contains(key)),
        "{table}{scanned}"
    );
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread")]
async fn each_reader_of_a_hot_key_has_its_own_timeout() -> anyhow::Result<()> {
    const SHORT: &str = "300";
    const LONG: &str = "4000";
    let cluster = Cluster::start(ClusterOptions::default()).await?;
    let client = cluster.routing_client(Duration::from_secs(5)).await?;
    let mut key = String::new();
    for number in 0.. {
        key = format!("key{number}");
        if client.increment(key.as_bytes(), 1, &IncrementOptions::default()).await?.1.meta.served_by
            != Some("n1".to_owned())
        {
            break;
        }
    }
    for node in &cluster.nodes()[1..] {
        node.pause()?;
    }
    let mut readers = JoinSet::new();
    for number in 0..20 {
        let time = if number % 2 == 0 { LONG } else { SHORT };
        let (mut wire, path) =
            (Wire::new(cluster.node(0).client_address()), format!("/v1/kv/{key}"));
        readers.spawn(async move {
            let request = Request::new("GET", &path).header("KV-Timeout-Ms", time);
            (time, wire.exchange(&request, Duration::from_secs(10)).await)
        });
    }
    let mut order = Vec::new();
    while let Some(read) = readers.join_next().await {
        let (time, response) = read?;
        ensure!(matches!(&response, Exchange::Responded(it) if it.status == 503), "{response:?}");
        order.push(time);
    }
    ensure!(order[..10] == [SHORT; 10], "responses arrived in this order: {order:?}");
    for node in &cluster.nodes()[1..] {
        node.resume()?;
    }
    cluster.finish()
}
