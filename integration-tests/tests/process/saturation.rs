//! Writers that saturate the cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions};
use integration_tests::ledger::Ledger;
use integration_tests::load::{Load, LoadOptions};
use integration_tests::metrics;
use integration_tests::plans::{PLAN_DEADLINE, finish, kvctl_ok, serve, wait_check};
use integration_tests::wait::hold;
use integration_tests::wire::{Exchange, Request, Wire};
use kvapi::ProblemCode;
use loadgen::{Distribution, Plan, PlanOptions, flood};
use rustix::process::Signal;
use serde_json::{Value, json};

/// A writer's request timeout, and the longest allowed gap between its acknowledgements.
const REQUEST_DEADLINE: Duration = Duration::from_secs(10);
/// Time under load before the join, so that there is data to transfer.
const WARM_UP: Duration = Duration::from_secs(2);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_join_under_write_saturation_converges_and_no_writer_stalls() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(ClusterOptions::default()).await?;
    let ledger = Arc::new(Ledger::default());
    let options = LoadOptions {
        prefix: "saturating",
        writers: 24,
        pace: LoadOptions::NO_PAUSE,
        timeout: REQUEST_DEADLINE,
    };
    cluster.add_spare("z1").await?;
    let writes = Load::start(&cluster.addresses()[..3], &options, &ledger);
    hold(WARM_UP).await;
    // One move at a time: the longer the join takes, the more the writes interfere with it.
    kvctl_ok(&cluster, &["migrate", "throttle", "--moves-per-node", "1"]).await?;
    let before = ledger.totals();
    let began = Instant::now();
    kvctl_ok(&cluster, &["join", "n4"]).await?;
    let plan = serve(&cluster, 0).await?;
    let served = began.elapsed();
    let during = ledger.totals().acknowledged - before.acknowledged;
    let longest = writes.stop().await?;
    let totals = ledger.totals();
    println!(
        "{} moves under {:.0} writes/s (before: {:.0}) serve after {:.1} s; longest silence of a \
         writer {:.2} s; {totals:?}",
        plan.moves.len(),
        during as f64 / served.as_secs_f64(),
        before.acknowledged as f64 / WARM_UP.as_secs_f64(),
        served.as_secs_f64(),
        longest.as_secs_f64(),
    );
    ensure!(longest < REQUEST_DEADLINE, "a writer was silent for {longest:?}");
    ensure!(totals.unknown == 0, "nothing died, and yet the outcome of writes is unknown");
    finish(&cluster, 0).await?;
    wait_check(&cluster, PLAN_DEADLINE).await?;
    for node in [0, 3] {
        ledger.check_through(&cluster.addresses(), node).await?;
    }
    cluster.finish()
}

/// Far more writers than the disk can serve at a time.
const LARGE_WRITERS: u8 = 200;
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
async fn excess_large_writes_are_rejected_immediately_and_small_writes_continue()
-> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions::default()).await?;
    let lost_before = leaderships_lost(&cluster);
    let is_over = Arc::new(AtomicBool::new(false));
    let large = (0..LARGE_WRITERS).map(|number| {
        let request = Request::put(format!("/v1/kv/large-{number}"), vec![number; LARGE_BYTES]);
        tokio::spawn(overload(cluster.node(0).client_address(), request, Arc::clone(&is_over)))
    });
    let large: Vec<_> = large.collect();
    let small = write_small(&cluster).await?;
    is_over.store(true, Ordering::Relaxed);
    let mut all = WriterStats::default();
    for writer in large {
        let it = writer.await??;
        all.written += it.written;
        all.rejected += it.rejected;
        all.overloaded += it.overloaded;
        all.other += it.other;
        all.longest = all.longest.max(it.longest);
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
async fn batches_that_rewrite_many_large_values_do_not_starve_other_writes() -> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions::default()).await?;
    let mut wire = Wire::new(cluster.node(0).client_address());
    for number in 0..TOUCHED {
        let put = Request::put(format!("/v1/kv/long{number}"), vec![b'x'; LARGE_BYTES]);
        let response = wire.exchange(&put, REQUEST_DEADLINE).await;
        ensure!(matches!(&response, Exchange::Responded(it) if it.status == 204), "{response:?}");
    }
    let touch = |number| json!({"op": "touch", "key": format!("long{number}"), "ttl": 1000});
    let ops: Vec<_> = (0..TOUCHED).map(touch).collect();
    let body = json!({"ops": ops}).to_string();
    let batch = Request { body: body.into(), ..Request::new("POST", "/v1/batch") };
    let batch = batch.header("Content-Type", "application/json");
    let is_over = Arc::new(AtomicBool::new(false));
    let short_timeout = batch.clone().header("KV-Timeout-Ms", "100");
    let large = (0..20).map(|number| {
        let address = cluster.node(number % 3).client_address();
        tokio::spawn(overload(address, short_timeout.clone(), Arc::clone(&is_over)))
    });
    let large: Vec<_> = large.collect();
    let small = write_small(&cluster).await?;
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
    let response = wire.exchange(&batch, REQUEST_DEADLINE).await;
    let Exchange::Responded(response) = &response else { bail!("{response:?}") };
    let response: Value = serde_json::from_slice(&response.body)?;
    let results = response["results"].as_array().context("no results")?;
    ensure!(results.iter().all(|result| result["status"] == 204), "{response}");
    cluster.finish()
}

/// Counts the log lines in which a node reports losing leaderships.
fn leaderships_lost(cluster: &Cluster) -> usize {
    cluster.nodes().iter().map(|node| node.log().matches(": lost ").count()).sum()
}

/// Repeats an expensive request until `is_over` is set.
async fn overload(
    address: String,
    request: Request,
    is_over: Arc<AtomicBool>,
) -> anyhow::Result<WriterStats> {
    write_until(address, request, move |_| is_over.load(Ordering::Relaxed)).await
}

/// Writes a small value through n2 for as long as an [overload](OVERLOAD) lasts.
async fn write_small(cluster: &Cluster) -> anyhow::Result<WriterStats> {
    let began = Instant::now();
    let request = Request::put("/v1/kv/small", "value");
    write_until(cluster.node(1).client_address(), request, move |stats| {
        let has_enough = stats.written >= SMALL_WRITES_MIN;
        began.elapsed() >= if has_enough { OVERLOAD } else { OVERLOAD_DEADLINE }
    })
    .await
}

async fn write_until(
    address: String,
    request: Request,
    is_done: impl Fn(WriterStats) -> bool,
) -> anyhow::Result<WriterStats> {
    let mut wire = Wire::new(address);
    let mut stats = WriterStats::default();
    while !is_done(stats) {
        let began = Instant::now();
        match wire.exchange(&request, 2 * REQUEST_DEADLINE).await {
            Exchange::Responded(reply) if reply.status < 300 => stats.written += 1,
            Exchange::Responded(reply) if reply.status == 503 => {
                stats.rejected += 1;
                let code = reply.problem().map(|problem| problem.code);
                stats.overloaded += u32::from(code == Some(ProblemCode::Overloaded));
                tokio::time::sleep(PAUSE).await;
            }
            Exchange::Responded(reply) => {
                println!("{reply}");
                stats.other += 1;
            }
            Exchange::NotSent(why) | Exchange::Lost(why) => anyhow::bail!("no response: {why}"),
        }
        stats.longest = stats.longest.max(began.elapsed());
    }
    Ok(stats)
}

/// Runs `load` while the nodes are stopped for three quarters of the time.
async fn throttled<T>(
    cluster: &Cluster,
    load: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let throttle = async || -> anyhow::Result<()> {
        loop {
            for (signal, millis) in [(Signal::STOP, 15), (Signal::CONT, 5)] {
                cluster.nodes().iter().try_for_each(|it| it.signal(signal))?;
                hold(Duration::from_millis(millis)).await;
            }
        }
    };
    let result = tokio::select! {
        Err(error) = throttle() => Err(error),
        result = load => result,
    };
    cluster.nodes().iter().try_for_each(|it| it.resume())?;
    result
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http_clients_that_retry_immediately_get_a_bounded_number_of_rejections()
-> anyhow::Result<()> {
    const CLIENTS: u32 = 400;
    const SECONDS: u32 = 4;
    let cluster = Cluster::start(ClusterOptions {
        partitions: 8,
        is_secure: false,
        ..ClusterOptions::default()
    })
    .await?;
    let client = async |timeout_ms: u32| {
        let put = Request::put("/v1/kv/hot", vec![1; 16 << 10])
            .header("KV-Timeout-Ms", timeout_ms.to_string());
        let (mut wire, began, mut statuses) =
            (Wire::new(cluster.node(0).client_address()), Instant::now(), Vec::new());
        while began.elapsed().as_secs() < SECONDS.into() {
            if let Exchange::Responded(reply) = wire.exchange(&put, REQUEST_DEADLINE).await {
                statuses.push((reply.status, reply.problem().map(|it| it.code)));
            }
        }
        statuses
    };
    let overload = async {
        // The capacity depends on the machine and the build.
        for timeout_ms in [1000, 400, 150, 50] {
            let responses =
                futures_util::future::join_all((0..CLIENTS).map(|_| client(timeout_ms)))
                    .await
                    .concat();
            let count = |response| responses.iter().filter(|it| **it == response).count() as u32;
            let (written, rejected) =
                (count((204, None)), count((503, Some(ProblemCode::Overloaded))));
            println!(
                "{timeout_ms} ms: {written} written and {rejected} rejected of {}",
                responses.len()
            );
            if rejected > CLIENTS {
                // Beyond a hundred a second, a rejection takes at least half of its timeout.
                ensure!(
                    written > 0
                        && rejected
                            < 100 * (SECONDS + 2) + CLIENTS * (2000 * SECONDS / timeout_ms + 1)
                );
                return Ok(());
            }
        }
        bail!("there was no overload")
    };
    throttled(&cluster, overload).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_overloaded_cluster_rejects_the_puts_that_would_be_late() -> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions {
        partitions: 8,
        is_secure: false,
        ..ClusterOptions::default()
    })
    .await?;
    let routes = cluster.client().refresh().await?;
    let (distribution, key_prefix) = (Distribution::Uniform, "flood-".to_owned());
    let plan = Plan::new(PlanOptions {
        seed: 0,
        keys: 1,
        read_share: 0.0,
        distribution,
        value_bytes: 100,
        key_prefix,
    });
    let overload = async {
        // The capacity depends on the machine and the build.
        let mut rate = 4000.0;
        loop {
            let report =
                flood(&routes, &plan, rate, Duration::from_secs(3), Duration::from_millis(500))
                    .await?;
            println!("{rate} puts/s: {} in time, {:?}", report.operations, report.errors);
            if report.errors.values().sum::<u64>() > report.operations / 2 {
                return anyhow::Ok(report);
            }
            rate *= 2.0;
        }
    };
    let report = throttled(&cluster, overload).await?;
    let unknown = report.errors.values().sum::<u64>() - report.retryable;
    ensure!(unknown < report.retryable.min(report.operations), "{report:?}");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_keys_of_one_tag_are_removed_as_fast_as_they_are_written() -> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions::default()).await?;
    let (mut wire, began, mut written) =
        (Wire::new(cluster.node(0).client_address()), Instant::now(), 0);
    while began.elapsed() < Duration::from_secs(5) {
        let put = |number| json!({"op": "put", "key": format!("{{hot}}{number}"), "value": "", "ttl": 0.05});
        let ops: Vec<Value> = (written..written + 500).map(put).collect();
        let batch = Request::post_json("/v1/batch", &json!({"ops": ops, "atomic": true}));
        let response = wire.exchange(&batch, REQUEST_DEADLINE).await;
        ensure!(
            matches!(&response, Exchange::Responded(reply) if reply.status == 200),
            "{response:?}"
        );
        written += 500;
    }
    let stored = metrics::total(&cluster, "ringkv_keys{role=\"leader\"}").await?;
    ensure!(stored < f64::from(written) / 3.0, "{stored} of {written} keys are still stored");
    cluster.finish()
}
