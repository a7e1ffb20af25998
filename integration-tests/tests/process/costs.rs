//! Requests cost what their results cost. The tests count syncs, frames and bytes, at one size and at ten
//! times that size.

mod every_request;

use std::fs;

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, READY_DEADLINE};
use integration_tests::metrics;
use integration_tests::redis::Redis;
use integration_tests::wire::Request;
use kvapi::PutOptions;
use kvapi::scan::ScanPage;
use rand::Rng;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::redis_groups::{Setup, numbered, pipeline};

const SYNCS: &str = "ringkv_disk_syncs_total";
const REQUEST_FRAMES: &str = "ringkv_peer_frames_sent_total{kind=\"requests\"}";
const TRANSACTIONS: &str = "ringkv_transactions_total{outcome=\"committed\"}";
const PEER_BYTES: &str = "ringkv_peer_received_bytes_total";

/// Returns by how much a pipeline raises a counter. The least of a few runs leaves out background work.
async fn cost(
    cluster: &Cluster,
    redis: &mut Redis,
    counter: &str,
    lines: &[String],
) -> anyhow::Result<f64> {
    let mut least = f64::MAX;
    for run in 0..3 {
        let lines: Vec<_> = lines.iter().map(|line| line.replace('@', &run.to_string())).collect();

        let before = metrics::total(cluster, counter).await?;
        let replies = pipeline(redis, &lines).await?;
        least = least.min(metrics::total(cluster, counter).await? - before);

        let error = replies.iter().find(|reply| reply.starts_with('-'));
        ensure!(error.is_none(), "{}: {error:?}", lines[0]);
    }
    Ok(least)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipelined_commands_share_their_syncs_and_frames() -> anyhow::Result<()> {
    let Setup { cluster, mut redis, .. } = Setup::start(3).await?;
    let writes = [
        "SET k@-# v",
        "SET {t}# v",
        "SET new@-# v NX EX 100",
        "INCR n#",
        "APPEND a# v",
        "HSET h # v",
        "HSET h# f v",
        "EXPIRE h# 100",
        "DEL k@-#",
    ];

    for count in [100, 1000] {
        for pattern in writes {
            let syncs = cost(&cluster, &mut redis, SYNCS, &numbered(pattern, count)).await?;
            ensure!(syncs <= 3.0 * 50.0, "{count} times {pattern}: {syncs} syncs on three nodes");
        }

        // Two passes ask three leaders, each of which asks one or two voters for a confirmation. So
        // one group takes 12 to 18 frames, and two groups take at least 24.
        for pattern in ["GET n#", "HGET h# f", "HGETALL h#", "EXISTS n#", "TTL h#"] {
            let frames =
                cost(&cluster, &mut redis, REQUEST_FRAMES, &numbered(pattern, count)).await?;
            ensure!(frames <= 18.0, "{count} times {pattern}: {frames} frames");
        }
    }
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bulk_load_is_not_split_by_the_input_buffer() -> anyhow::Result<()> {
    let Setup { cluster, mut redis, .. } = Setup::start(3).await?;

    // Ten times the size of the ordinary buffer.
    let lines = numbered(&format!("SET k@-# {}", "v".repeat(1000)), 640);
    let transactions = cost(&cluster, &mut redis, TRANSACTIONS, &lines).await?;

    ensure!((1.0..=8.0).contains(&transactions), "{transactions} transactions");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_used_part_of_a_large_value_crosses_the_network() -> anyhow::Result<()> {
    let Setup { cluster, mut redis, .. } = Setup::start(3).await?;
    let commands = [
        "HGET hash f7",
        "HMGET hash f7 f900",
        "HEXISTS hash f7",
        "HSTRLEN hash f7",
        "HLEN hash",
        "HRANDFIELD hash",
        "HSET hash f7 new@",
        "HSET hash f8 new@ f900 new@",
        "HSETNX hash added@ v",
        "HINCRBY hash count 1",
        "HDEL hash f1@",
        "EXISTS string",
        "TTL string",
        "TYPE string",
        "STRLEN string",
        "GETRANGE string 5 9",
        "SETRANGE string 1000 new@",
        "APPEND string v",
        "EXPIRE string 100",
    ];

    for fields in [1000, 10_000] {
        let pairs: String = (0..fields).map(|field| format!(" f{field} {field:040}")).collect();
        redis.call_line(&format!("HSET hash{pairs}")).await?;
        redis.call(&["SET", "string", &pairs]).await?;

        for command in commands {
            let bytes = cost(&cluster, &mut redis, PEER_BYTES, &[command.to_owned()]).await?;
            ensure!(bytes <= 32_768.0, "{command} with {fields} fields: {bytes} bytes");
        }

        redis.expect("HMGET hash f7 f8 f900 f12 -> [new2, new2, new2, $-1]").await?;
        redis.expect(&format!("HGET hash f901 -> {:040}", 901)).await?;
        redis.expect("GETRANGE string 1000 1003 -> new2").await?;
    }
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watching_node_fetches_only_the_events_of_its_prefixes() -> anyhow::Result<()> {
    let Setup { cluster, mut redis, .. } = Setup::start(1).await?;
    let long_key = "k".repeat(2000);

    // Each new prefix arrives while the polls for the earlier prefixes are waiting.
    let mut watches = Vec::new();
    for count in [30, 300] {
        let mut watch = BufReader::new(TcpStream::connect(cluster.node(1).client_address()).await?);
        watch
            .write_all(&Request::get(format!("/v1/watch?prefix=w{count}/")).bytes("localhost"))
            .await?;
        read_until(&mut watch, "token").await?;

        let before = metrics::total(&cluster, PEER_BYTES).await?;
        for line in numbered(&format!("SET {{t}}{long_key}# v"), count) {
            redis.call_line(&line).await?;
        }
        redis.call_line(&format!("SET w{count}/{{t}} v")).await?;
        read_until(&mut watch, &format!("w{count}/{{t}}")).await?;

        // Forwarding the writes takes one copy of each key.
        let copies = (metrics::total(&cluster, PEER_BYTES).await? - before)
            / (count * long_key.len()) as f64;
        ensure!(copies < 1.8, "each of {count} keys was sent {copies} times");
        watches.push(watch);
    }
    cluster.finish()
}

async fn read_until(stream: &mut BufReader<TcpStream>, text: &str) -> anyhow::Result<()> {
    let mut lines = stream.lines();
    let found = async {
        while !lines.next_line().await?.context("the watch has ended")?.contains(text) {}
        Ok(())
    };
    timeout(READY_DEADLINE, found).await.with_context(|| format!("no line with {text}"))?
}

const LARGE_VALUE_BYTES: u64 = 128 << 10;

async fn put_large_values(cluster: &Cluster, count: usize) -> anyhow::Result<()> {
    let client = cluster.routing_client(READY_DEADLINE).await?;
    let mut value = vec![0; LARGE_VALUE_BYTES as usize];
    rand::rng().fill_bytes(&mut value);

    for number in 0..count {
        client
            .put(format!("k{number:04}").as_bytes(), value.clone().into(), &PutOptions::default())
            .await?;
    }
    Ok(())
}

/// Returns how many large values the first node's reads of files amount to.
fn values_read(cluster: &Cluster) -> anyhow::Result<u64> {
    let pid = cluster.node(0).pid().context("the node is not running")?;
    let counters = fs::read_to_string(format!("/proc/{pid}/io"))?;
    let bytes = counters.lines().find_map(|line| line.strip_prefix("rchar: "));
    Ok(bytes.context("no count of bytes read")?.parse::<u64>()? / LARGE_VALUE_BYTES)
}

/// Moves the first node's values to blob files, and empties its cache.
async fn restart(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.node(0).terminate(READY_DEADLINE).await?;
    cluster.restart(0).await?;
    cluster.wait_ready().await
}

async fn list(cluster: &Cluster, query: &str) -> anyhow::Result<Vec<String>> {
    let page: ScanPage =
        serde_json::from_slice(&cluster.http_get(0, &format!("/v1/kv?{query}")).await?)?;
    ensure!(page.items.iter().all(|item| item.version > 0), "a key has no version");
    Ok(page.items.into_iter().filter_map(|item| item.key).collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_listing_reads_only_the_large_values_on_its_page() -> anyhow::Result<()> {
    let Setup { cluster, mut redis, .. } = Setup::start(1).await?;

    for count in [30, 300] {
        put_large_values(&cluster, count).await?;
        restart(&cluster).await?;

        let before = values_read(&cluster)?;
        ensure!(list(&cluster, "limit=2&keys_only=true").await? == ["k0000", "k0001"]);
        ensure!(list(&cluster, "limit=2&reverse=true&before=k0020").await? == ["k0019", "k0018"]);
        redis.expect(&format!("DBSIZE -> :{count}")).await?;

        let read = values_read(&cluster)? - before;
        ensure!(read <= 10, "{read} of {count} values were read");
    }
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clean_stop_leaves_no_log_to_replay() -> anyhow::Result<()> {
    let Setup { cluster, .. } = Setup::start(1).await?;
    put_large_values(&cluster, 100).await?;

    restart(&cluster).await?;

    let read = values_read(&cluster)?;
    ensure!(read < 100, "the start has read as much as {read} values");
    ensure!(list(&cluster, "limit=1000&keys_only=true").await?.len() == 100);
    cluster.finish()
}
