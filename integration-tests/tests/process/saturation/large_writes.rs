//! More large writes than the disks can take, beside a client that writes small values.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use integration_tests::cluster::Cluster;
use integration_tests::plans::{PLAN_DEADLINE, wait_check};
use integration_tests::wire::Request;
use kvapi::ProblemCode;
use serde_json::{Value, json};

use super::client::{Client, Protocol};
use super::{REQUEST_DEADLINE, slow_disks};

const PARTITIONS: u32 = 16;
const DISK_BYTES_PER_SECOND: usize = 64 << 20;
/// More writers than the three nodes admit at a time.
const LARGE_WRITERS: u8 = 64;
const LARGE_BYTES: usize = 1 << 20;
/// An overload lasts at least this long, and until [`SMALL_WRITES_MIN`] small writes are
/// acknowledged.
const OVERLOAD: Duration = Duration::from_secs(10);
const SMALL_WRITES_MIN: u32 = 5;
/// When the test stops waiting for the small writes.
const OVERLOAD_DEADLINE: Duration = Duration::from_secs(60);
/// Backoff after a rejection.
const PAUSE: Duration = Duration::from_millis(200);

/// A writer's response counts and its longest latency.
#[derive(Clone, Copy, Debug, Default)]
struct WriterStats {
    written: u32,
    rejected: u32,
    /// The rejections whose problem code is `overloaded`.
    overloaded: u32,
    other: u32,
    longest: Duration,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn excess_puts_are_rejected_and_small_writes_continue_over_http1() -> anyhow::Result<()> {
    check_excess_puts(Protocol::Http1).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn excess_puts_are_rejected_and_small_writes_continue_over_http2() -> anyhow::Result<()> {
    check_excess_puts(Protocol::Http2).await
}

async fn check_excess_puts(protocol: Protocol) -> anyhow::Result<()> {
    let cluster = slow_disks::start(PARTITIONS, DISK_BYTES_PER_SECOND).await?;
    let clients = clients(&cluster, protocol)?;

    let lost_before = leaderships_lost(&cluster);
    let is_over = Arc::new(AtomicBool::new(false));
    let large = (0..LARGE_WRITERS).map(|number| {
        let request = Request::put(format!("/v1/kv/large-{number}"), vec![number; LARGE_BYTES]);
        tokio::spawn(overload(clients[0].clone(), request, Arc::clone(&is_over)))
    });
    let large: Vec<_> = large.collect();

    let small = write_small(&cluster, protocol).await?;
    is_over.store(true, Ordering::Relaxed);

    let mut all = WriterStats::default();
    for writer in large {
        let stats = writer.await??;
        all.written += stats.written;
        all.rejected += stats.rejected;
        all.overloaded += stats.overloaded;
        all.other += stats.other;
        all.longest = all.longest.max(stats.longest);
    }

    println!("large: {all:?}\nsmall: {small:?}");
    ensure!(
        all.written > 0 && all.overloaded > 0,
        "there was no overload, so the test proves nothing"
    );
    ensure!(all.rejected > 10 * all.other, "more is accepted than can be written");
    // If even heartbeats are late, leaders are replaced. Writes that the old leader had accepted
    // may then have an unknown outcome, and small writes wait for the new leader like all others.
    if leaderships_lost(&cluster) == lost_before {
        ensure!(all.other == 0 && small.other == 0, "the outcome of writes is unknown");
        ensure!(small.written > small.rejected, "small writes have to wait for large ones");
    }
    ensure!(small.written >= SMALL_WRITES_MIN, "small writes do not get through");

    wait_check(&cluster, PLAN_DEADLINE).await?;
    cluster.finish()
}

/// Number of large values that each short batch touches. The batches cause more writes than the
/// disk can sustain.
const TOUCHED: usize = 40;
/// Maximum resident memory of a node during the overload.
const RESIDENT_BYTES_MAX: u64 = 1500 << 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_that_rewrite_many_values_starve_no_writer_over_http1() -> anyhow::Result<()> {
    check_rewriting_batches(Protocol::Http1).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_that_rewrite_many_values_starve_no_writer_over_http2() -> anyhow::Result<()> {
    check_rewriting_batches(Protocol::Http2).await
}

async fn check_rewriting_batches(protocol: Protocol) -> anyhow::Result<()> {
    let cluster = slow_disks::start(PARTITIONS, DISK_BYTES_PER_SECOND).await?;
    let clients = clients(&cluster, protocol)?;

    for number in 0..TOUCHED {
        let put = Request::put(format!("/v1/kv/long{number}"), vec![b'x'; LARGE_BYTES]);
        let response = clients[0].send(&put, REQUEST_DEADLINE).await?;
        ensure!(response.status == 204, "{response}");
    }

    let touch = |number| json!({"op": "touch", "key": format!("long{number}"), "ttl": 1000});
    let ops: Vec<_> = (0..TOUCHED).map(touch).collect();
    let body = json!({"ops": ops}).to_string();
    let batch = Request { body: body.into(), ..Request::new("POST", "/v1/batch") };
    let batch = batch.header("Content-Type", "application/json");
    let is_over = Arc::new(AtomicBool::new(false));
    let short_timeout = batch.clone().header("KV-Timeout-Ms", "100");
    let large = (0..20).map(|number| {
        let client = clients[number % 3].clone();
        tokio::spawn(overload(client, short_timeout.clone(), Arc::clone(&is_over)))
    });
    let large: Vec<_> = large.collect();

    let small = write_small(&cluster, protocol).await?;
    is_over.store(true, Ordering::Relaxed);

    for node in cluster.nodes() {
        let resident = node.resident_bytes()?;
        ensure!(resident < RESIDENT_BYTES_MAX, "a node takes {resident} bytes");
    }
    for writer in large {
        writer.await??;
    }
    println!("small: {small:?}");
    ensure!(small.written > 10 * (small.rejected + small.other), "small writes do not get through");

    // On its own, such a batch must succeed.
    let response = clients[0].send(&batch, REQUEST_DEADLINE).await?;
    let response: Value = serde_json::from_slice(&response.body)?;
    let results = response["results"].as_array().context("no results")?;
    ensure!(results.iter().all(|result| result["status"] == 204), "{response}");
    cluster.finish()
}

/// Returns a client for each node.
fn clients(cluster: &Cluster, protocol: Protocol) -> anyhow::Result<Vec<Client>> {
    cluster.addresses().into_iter().map(|address| Client::new(protocol, address)).collect()
}

/// Counts the log lines in which a node reports losing leaderships.
fn leaderships_lost(cluster: &Cluster) -> usize {
    cluster.nodes().iter().map(|node| node.log().matches(": lost ").count()).sum()
}

/// Repeats an expensive request until `is_over` is set.
async fn overload(
    client: Client,
    request: Request,
    is_over: Arc<AtomicBool>,
) -> anyhow::Result<WriterStats> {
    write_until(client, request, move |_| is_over.load(Ordering::Relaxed)).await
}

/// Writes a small value through n2 for as long as an [overload](OVERLOAD) lasts.
async fn write_small(cluster: &Cluster, protocol: Protocol) -> anyhow::Result<WriterStats> {
    let client = Client::new(protocol, cluster.node(1).client_address())?;
    let began = Instant::now();
    let request = Request::put("/v1/kv/small", "value");
    write_until(client, request, move |stats| {
        let has_enough = stats.written >= SMALL_WRITES_MIN;
        began.elapsed() >= if has_enough { OVERLOAD } else { OVERLOAD_DEADLINE }
    })
    .await
}

async fn write_until(
    client: Client,
    request: Request,
    is_done: impl Fn(WriterStats) -> bool,
) -> anyhow::Result<WriterStats> {
    let mut stats = WriterStats::default();
    while !is_done(stats) {
        let began = Instant::now();
        let reply = client.send(&request, 2 * REQUEST_DEADLINE).await.context("no response")?;

        match reply.status {
            ..300 => stats.written += 1,
            503 => {
                stats.rejected += 1;
                let code = reply.problem().map(|problem| problem.code);
                stats.overloaded += u32::from(code == Some(ProblemCode::Overloaded));
                tokio::time::sleep(PAUSE).await;
            }
            _ => {
                println!("{reply}");
                stats.other += 1;
            }
        }
        stats.longest = stats.longest.max(began.elapsed());
    }
    Ok(stats)
}
