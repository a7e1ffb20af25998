//! A majority confirms each linearizable read, unless the cluster has enabled leases.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures_util::future::try_join_all;
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::metrics;
use integration_tests::network::{LinkFault, Links};
use integration_tests::plans::kvctl_ok;
use integration_tests::redis::Redis;
use integration_tests::wait::wait_for;
use integration_tests::wire::{Exchange, Reply, Request, Wire};
use serde_json::json;

const TIMEOUT: Duration = Duration::from_secs(20);
const KEY_PATH: &str = "/v1/kv/k";
/// The values appear like this in base64 too, so that every reply can be searched for them.
const OLD: [&str; 2] = ["before", "YmVmb3Jl"];
const NEW: [&str; 2] = ["after!", "YWZ0ZXIh"];

async fn send(cluster: &Cluster, node: usize, request: &Request) -> anyhow::Result<Reply> {
    let mut wire = Wire::new(cluster.node(node).client_address());
    match wire.exchange(request, TIMEOUT).await {
        Exchange::Responded(reply) => Ok(reply),
        other => bail!("{}: {other:?}", request.path),
    }
}

async fn put(cluster: &Cluster, node: usize, value: &'static str) -> anyhow::Result<()> {
    wait_for("the write", READY_DEADLINE, async || {
        let reply = send(cluster, node, &Request::put(KEY_PATH, value)).await;
        let reply = reply.map_err(|error| error.to_string())?;
        if reply.status == 204 { Ok(()) } else { Err(reply.to_string()) }
    })
    .await
}

/// Reads the key in every way at once. Returns each request with its reply.
async fn read_in_every_way(cluster: &Cluster, node: usize) -> anyhow::Result<Vec<String>> {
    let gets = json!({"ops": [{"op": "get", "key": "k"}, {"op": "get", "key": "{k}other"}]});
    let requests = [
        Request::get(KEY_PATH),
        Request::get(KEY_PATH).header("Range", "bytes=0-5"),
        Request::get("/v1/kv?prefix=k"),
        Request::post_json("/v1/batch", &gets),
        Request::post_json("/v1/txn", &gets),
    ];
    let over_http = async |request: &Request| {
        let reply = send(cluster, node, request).await?;
        anyhow::Ok(format!("{}: {}", request.path, String::from_utf8_lossy(&reply.body)))
    };

    let pipelines: [&[&str]; 5] = [
        &["GET k"],
        &["GETRANGE k 0 5"],
        &["MGET k {k}other"],
        &["MULTI", "GET k", "EXEC"],
        &[r#"EVAL "return redis.call('get', KEYS[1])" 1 k"#],
    ];
    let address = cluster.node(node).redis_address()?;
    let over_redis = async |lines: &[&str]| {
        let replies = Redis::connect(&address).await?.pipeline(lines).await?;
        anyhow::Ok(format!("{lines:?}: {replies:?}"))
    };

    let (http, redis) = tokio::try_join!(
        try_join_all(requests.iter().map(over_http)),
        try_join_all(pipelines.map(over_redis)),
    )?;
    Ok([http, redis].concat())
}

fn shows(reply: &str, value: [&str; 2]) -> bool {
    value.iter().any(|text| reply.contains(text))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_was_paused_with_its_clocks_serves_no_old_value() -> anyhow::Result<()> {
    let options = ClusterOptions {
        partitions: 1,
        serves_redis: true,
        has_own_clocks: true,
        is_secure: false,
        ..ClusterOptions::default()
    };
    let mut cluster = Cluster::start_without_bootstrap(options).await?;
    let links = Links::bootstrap(&mut cluster).await?;
    put(&cluster, 0, OLD[0]).await?;

    let paused = cluster.leader_of(0, b"k").await?;
    for reply in read_in_every_way(&cluster, paused).await? {
        ensure!(shows(&reply, OLD), "{reply}");
    }
    links.impair(&cluster, paused, LinkFault::Blocked).await?;
    cluster.node(paused).pause_with_clocks()?;
    put(&cluster, (paused + 1) % 3, NEW[0]).await?;

    // The peers' traffic arrives only once the node has noticed their silence.
    cluster.node(paused).resume()?;
    let heal = async {
        wait_for("the old leader to step down", READY_DEADLINE, async || {
            let located = cluster.locate(paused, b"k").await.map_err(|it| it.to_string())?;
            located.leader.map_or(Ok(()), |leader| Err(format!("{} leads", leader.name)))
        })
        .await?;
        links.heal();
        anyhow::Ok(())
    };
    let (replies, ()) = tokio::try_join!(read_in_every_way(&cluster, paused), heal)?;
    let old: Vec<_> = replies.iter().filter(|reply| shows(reply, OLD)).collect();
    ensure!(old.is_empty(), "{old:#?}");

    wait_for("the new value", READY_DEADLINE, async || {
        let replies = read_in_every_way(&cluster, paused).await.map_err(|it| it.to_string())?;
        replies.into_iter().find(|reply| !shows(reply, NEW)).map_or(Ok(()), Err)
    })
    .await?;
    cluster.finish()
}

/// Reads the key on its leader, and returns how many of the reads a lease has served.
async fn leased_reads(cluster: &Cluster) -> anyhow::Result<f64> {
    let leased = async || metrics::total(cluster, "ringkv_reads_total{path=\"lease\"}").await;
    let leader = cluster.leader_of(0, b"k").await?;

    let before = leased().await?;
    for _ in 0..20 {
        let reply = send(cluster, leader, &Request::get(KEY_PATH)).await?;
        ensure!(reply.body == OLD[0].as_bytes(), "{reply}");
    }
    Ok(leased().await? - before)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_serve_reads_only_while_the_setting_is_on() -> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions::default()).await?;
    put(&cluster, 0, OLD[0]).await?;
    ensure!(leased_reads(&cluster).await? == 0.0, "leases are on by default");

    for (setting, shown) in [("on", "served under leases"), ("off", "confirmed by a majority")] {
        let output = kvctl_ok(&cluster, &["settings", "--read-leases", setting]).await?;
        let line = output.lines().find(|line| line.starts_with("reads")).context("no such line")?;
        ensure!(line.ends_with(shown), "{output}");

        wait_for("the setting to take effect", READY_DEADLINE, async || {
            let leased = leased_reads(&cluster).await.map_err(|error| error.to_string())?;
            let is_current = (leased > 0.0) == (setting == "on");
            if is_current { Ok(()) } else { Err(format!("{leased} reads under a lease")) }
        })
        .await?;
    }
    cluster.finish()
}
