//! Clients increment one key, with a script or in a `WATCH` loop, while leaders are killed and a
//! node joins.
//!
//! The key is a hash with a total and a field for each client. Every increment changes both, and
//! returns the total.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use anyhow::{Context, bail, ensure};
use integration_tests::cluster::{Cluster, READY_DEADLINE};
use integration_tests::plans::{finish, kvctl_ok, serve};
use integration_tests::redis::Redis;
use integration_tests::wait::wait_for;
use tokio::task::JoinSet;

use super::{Gateway, options};

const CLIENTS: usize = 32;
const KEY: &str = "counter";
const SCRIPT: &str = "local total = (redis.call('hget', KEYS[1], 'total') or 0) + 1
    redis.call('hset', KEYS[1], 'total', total)
    redis.call('hincrby', KEYS[1], ARGV[1], 1)
    return total";

#[derive(Clone, Copy)]
enum Method {
    Script,
    Watch,
}

#[derive(Default)]
struct Shared {
    acknowledged: AtomicU64,
    is_over: AtomicBool,
}

/// An acknowledged increment.
#[derive(Debug)]
struct Increment {
    total: u64,
    began: Instant,
    ended: Instant,
}

/// Tries one increment. The reply is the new total as `:N`, an error, or `*-1` after a conflict.
async fn increment(redis: &mut Redis, method: Method, name: &str) -> anyhow::Result<String> {
    if let Method::Script = method {
        return redis.call(&["EVAL", SCRIPT, "1", KEY, name]).await;
    }
    let read =
        redis.pipeline(&["UNWATCH", &format!("WATCH {KEY}"), &format!("HGET {KEY} total")]).await?;
    if let Some(error) = read.iter().find(|reply| reply.starts_with('-')) {
        return Ok(error.clone());
    }
    let total = if read[2] == "$-1" { 1 } else { read[2].parse::<u64>()? + 1 };
    let (set, add) = (format!("HSET {KEY} total {total}"), format!("HINCRBY {KEY} {name} 1"));
    let reply = redis.pipeline(&["MULTI", &set, &add, "EXEC"]).await?.remove(3);
    Ok(if reply.starts_with('[') { format!(":{total}") } else { reply })
}

/// Increments until the test is over. Returns the acknowledged increments, and the number of
/// unknown outcomes.
async fn count(
    mut redis: Redis,
    method: Method,
    name: &str,
    shared: &Shared,
) -> anyhow::Result<(Vec<Increment>, u64)> {
    let (mut increments, mut unknown) = (Vec::new(), 0);
    while !shared.is_over.load(Ordering::Relaxed) {
        let began = Instant::now();
        let reply = increment(&mut redis, method, name).await?;
        if let Some(total) = reply.strip_prefix(':') {
            increments.push(Increment { total: total.parse()?, began, ended: Instant::now() });
            shared.acknowledged.fetch_add(1, Ordering::Relaxed);
        } else if reply.starts_with("-ERR outcome unknown") {
            unknown += 1;
        } else if !["*-1", "-LOADING", "-ERR not executed"].iter().any(|it| reply.starts_with(it)) {
            bail!("{name}: {reply}");
        }
    }
    Ok((increments, unknown))
}

async fn make_progress(shared: &Shared) -> anyhow::Result<()> {
    let goal = shared.acknowledged.load(Ordering::Relaxed) + 50;
    wait_for("more increments", READY_DEADLINE, async || {
        let count = shared.acknowledged.load(Ordering::Relaxed);
        if count >= goal { Ok(()) } else { Err(format!("{count} of {goal}")) }
    })
    .await
}

async fn kill_leader(cluster: &Cluster, shared: &Shared) -> anyhow::Result<()> {
    make_progress(shared).await?;
    let leader = cluster.leader_of(0, KEY.as_bytes()).await?;
    cluster.node(leader).kill()?;
    make_progress(shared).await?;
    cluster.restart(leader).await?;
    cluster.wait_ready().await
}

async fn count_through_faults(method: Method) -> anyhow::Result<()> {
    let mut cluster = Cluster::start(options()).await?;
    let gateway = Gateway::add(&mut cluster, &[]).await?;
    // The heavy node takes over nearly all replicas of its zone.
    cluster.add_spare_with("z2", &["--weight", "20"]).await?;
    let (shared, mut clients) = (Arc::new(Shared::default()), JoinSet::new());
    for number in 0..CLIENTS {
        let (redis, shared, name) =
            (gateway.connect().await?, Arc::clone(&shared), format!("c{number}"));
        clients.spawn(async move { (count(redis, method, &name, &shared).await, name) });
    }
    kill_leader(&cluster, &shared).await?;
    kvctl_ok(&cluster, &["join", "n5"]).await?;
    tokio::try_join!(serve(&cluster, 0), make_progress(&shared))?;
    kill_leader(&cluster, &shared).await?;
    finish(&cluster, 0).await?;
    kill_leader(&cluster, &shared).await?;
    shared.is_over.store(true, Ordering::Relaxed);

    let (results, mut redis) = (clients.join_all().await, gateway.connect().await?);
    let (mut all, mut sum) = (Vec::new(), 0);
    for (result, name) in results {
        let (increments, unknown) = result?;
        let stored: u64 =
            redis.call_line(&format!("HGET {KEY} {name}")).await?.replace("$-1", "0").parse()?;
        let acknowledged = increments.len() as u64;
        ensure!(
            (acknowledged..=acknowledged + unknown).contains(&stored),
            "{name}: {stored} stored, {acknowledged} acknowledged, {unknown} unknown"
        );
        sum += stored;
        all.extend(increments);
    }
    let total: u64 = redis.call_line(&format!("HGET {KEY} total")).await?.parse()?;
    println!("{total} increments, {} acknowledged", all.len());
    ensure!(total == sum, "the total is {total}, but the clients have added {sum}");

    // A counter is linearizable if no total was returned twice, and no total was returned before
    // the request for a lower total began.
    all.sort_by_key(|increment| increment.total);
    let mut latest = all.first().context("nothing was counted")?;
    for pair in all.windows(2) {
        ensure!(pair[0].total < pair[1].total, "{pair:?}");
        ensure!(latest.began <= pair[1].ended, "{:?} ended before {latest:?} began", pair[1]);
        latest = if pair[1].began > latest.began { &pair[1] } else { latest };
    }
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_counts_exactly_while_leaders_are_killed_and_a_node_joins() -> anyhow::Result<()> {
    count_through_faults(Method::Script).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_loop_counts_exactly_while_leaders_are_killed_and_a_node_joins()
-> anyhow::Result<()> {
    count_through_faults(Method::Watch).await
}
