//! Commands, transactions and scripts on keys with different tags, with default settings. The tests
//! with Redis libraries compare their replies with those of Redis.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, ensure};
use futures_util::future::try_join_all;
use integration_tests::cluster::{Cluster, ClusterOptions};
use integration_tests::list_append::wait_no_intents;
use integration_tests::metrics::total;
use integration_tests::plans::kvctl_ok;
use integration_tests::redis::Redis;
use tokio::task::JoinSet;

use super::{Gateway, options, start_unreplicated};
use crate::transactions::session::{PARTITIONS, Session, Writer, key};

async fn start() -> anyhow::Result<(Cluster, Gateway)> {
    let mut cluster =
        Cluster::start(ClusterOptions { partitions: PARTITIONS, ..options() }).await?;
    let gateway = Gateway::add(&mut cluster, &[]).await?;
    Ok((cluster, gateway))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_on_any_keys_takes_effect_wholly_or_not_at_all() -> anyhow::Result<()> {
    let (cluster, gateway) = start().await?;
    let (mut redis, mut other) = (gateway.connect().await?, gateway.connect().await?);
    redis
        .expect(
            "
        MSET a 1 b 2 -> +OK
        MSETNX c 3 b 9 -> :0
        RENAME a c -> +OK
        COPY b d -> :1
        MGET a b c d -> [$-1, 2, 1, 2]
        WATCH b c -> +OK
        MULTI -> +OK
        INCR c -> +QUEUED
        HSET h f 1 -> +QUEUED
        EXEC -> [:2, :1]
        WATCH b c -> +OK",
        )
        .await?;
    other.expect("SET b 5 -> +OK").await?;
    ensure!(redis.pipeline(&["MULTI", "INCR c", "SET a 1", "EXEC"]).await?[3] == "*-1");

    // A script that finds a second tag has run in part, and must take effect only once.
    let undeclared = "redis.call('incr', 'c') return redis.call('incr', 'b')";
    ensure!(redis.call(&["EVAL", undeclared, "0"]).await? == ":6");
    ensure!(redis.call(&["EVAL", undeclared, "1", "c"]).await? == ":7");
    let many = "redis.call('incr', 'c') for i = 1, ARGV[1] do redis.call('set', 'n' .. i, 1) end";
    ensure!(redis.call(&["EVAL", many, "0", "999"]).await? == "$-1");
    let error = redis.call(&["EVAL", many, "0", "1000"]).await?;
    ensure!(error.contains("at most 1000 keys; nothing was changed"), "{error}");
    redis.expect("MGET a b c n999 n1000 -> [$-1, 7, 5, 1, $-1]").await?;

    kvctl_ok(&cluster, &["read-only", "on"]).await?;
    // A connection that has pipelined gets `ERR not executed` instead of `LOADING`.
    other
        .expect(
            "
        MSET a 1 b 1 -> -LOADING...
        DEL b c -> -LOADING...
        RENAME b a -> -LOADING...
        READONLY -> +OK
        MGET a b h -> [$-1, 7, $-1]
        EXISTS a b h b -> :3",
        )
        .await?;
    ensure!(redis.pipeline(&["MULTI", "GET b", "GET c", "EXEC"]).await?[3] == "[7, 5]");
    kvctl_ok(&cluster, &["read-only", "off"]).await?;
    wait_no_intents(&cluster).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_beyond_the_limits_of_a_transaction_still_work() -> anyhow::Result<()> {
    let (cluster, gateway) = start().await?;
    let (mut redis, value) = (gateway.connect().await?, "v".repeat(1_000_000));
    let keys: Vec<_> = (0..18).map(|number| format!("hash{number}")).collect();
    for key in &keys {
        ensure!(redis.call(&["HSET", key, "f", &value]).await? == ":1");
    }
    let (keys, nulls) = (keys.join(" "), "$-1, ".repeat(keys.len()));
    let lines = format!(
        "
        SET s 1 -> +OK
        MGET {keys} s -> [{nulls}1]
        EXISTS {keys} s -> :19"
    );
    redis.expect(&lines).await?;
    let sum = "local n = 0 for i = 0, 17 do n = n + redis.call('hlen', 'hash' .. i) end return n";
    ensure!(redis.call(&["EVAL", sum, "0"]).await? == ":18");
    redis.expect(&format!("DEL {keys} s -> :19")).await?;
    cluster.finish()
}

/// Runs a pipeline until `is_over` is set. Returns how often it has run.
async fn repeat(mut redis: Redis, lines: &[&str], is_over: &AtomicBool) -> anyhow::Result<u64> {
    let mut count = 0;
    while !is_over.load(Ordering::Relaxed) {
        let reply = redis.pipeline(lines).await?.pop().context("there is no reply")?;
        ensure!(!reply.starts_with('-'), "{lines:?}: {reply}");
        count += 1;
    }
    Ok(count)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_kind_of_write_starves_on_hot_keys() -> anyhow::Result<()> {
    const ROUNDS: u64 = 10;
    let (cluster, gateway) = start().await?;
    let (low, high) = (key(1, "hot"), key(9, "hot"));
    let both = "'redis.call(\"incr\", ARGV[1]) return redis.call(\"incr\", ARGV[2])'";
    let [increment_low, increment_high] = [&low, &high].map(|key| format!("INCR {key}"));
    let pipelines = [
        vec![increment_low.clone(), increment_high.clone()],
        vec!["MULTI".to_owned(), increment_high, increment_low, "EXEC".to_owned()],
        vec![format!("EVAL {both} 0 {high} {low}")],
        [&low, &high]
            .map(|key| format!("EVAL 'return redis.call(\"incr\", KEYS[1])' 1 {key}"))
            .into(),
    ];
    let (is_over, mut background) = (Arc::new(AtomicBool::new(false)), JoinSet::new());
    for lines in [0, 0, 0, 1, 1, 1, 2].map(|index| pipelines[index].clone()) {
        let (redis, is_over) = (gateway.connect().await?, Arc::clone(&is_over));
        background.spawn(async move {
            repeat(redis, &lines.iter().map(String::as_str).collect::<Vec<_>>(), &is_over).await
        });
    }
    let (mut redis, mut expected) = (gateway.connect().await?, 0);
    for lines in (0..ROUNDS).flat_map(|_| &pipelines) {
        let replies = redis.pipeline(&lines.iter().map(String::as_str).collect::<Vec<_>>()).await?;
        ensure!(!replies.iter().any(|it| it.starts_with('-')), "{lines:?}: {replies:?}");
        expected += 1;
    }
    is_over.store(true, Ordering::Relaxed);
    expected += background.join_all().await.into_iter().sum::<anyhow::Result<u64>>()?;
    redis.expect(&format!("MGET {low} {high} -> [{expected}, {expected}]")).await?;
    wait_no_intents(&cluster).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unavailable_key_changes_nothing_and_blocks_no_other_script() -> anyhow::Result<()> {
    let (mut cluster, lost, owner) = start_unreplicated().await?;
    let gateway = Gateway::add(&mut cluster, &[]).await?;
    let mut redis = gateway.connect().await?;
    let other = "{a}other";
    redis.expect(&format!("MSET a 1 {other} 1 {lost} 1 -> +OK")).await?;
    let mut healthy = 0;
    while cluster.locate(0, format!("c{healthy}").as_bytes()).await?.owners[0].name.as_str()
        == cluster.node(owner).name
    {
        healthy += 1;
    }
    cluster.node(owner).kill()?;

    // Each script finds its second key only when it runs, and a node runs four scripts at a time.
    let script = "redis.call('incr', KEYS[1]) return redis.call('incr', ARGV[1])";
    let scripts = vec![vec!["EVAL", script, "1", other, &lost]; 12];
    let commands = [vec!["MSET", other, "9", &lost, "9"], vec!["DEL", other, &lost]];
    let mut blocked = JoinSet::new();
    for words in scripts.iter().chain(&commands) {
        let mut redis = gateway.connect().await?;
        redis.send(&words.iter().map(|it| it.as_bytes()).collect::<Vec<_>>()).await?;
        blocked.spawn(async move { redis.reply().await });
    }
    for count in 1..=5 {
        let reply = redis.call(&["EVAL", script, "1", "a", &format!("c{healthy}")]).await?;
        ensure!(reply == format!(":{count}"), "{reply}");
    }
    ensure!(blocked.try_join_next().is_none(), "the scripts have waited for the unavailable key");
    for reply in blocked.join_all().await {
        let reply = reply?;
        // A commit may be in progress when the node dies.
        let is_definite = reply.starts_with("-LOADING") && reply.ends_with("nothing was changed");
        ensure!(is_definite || reply.starts_with("-ERR outcome unknown"), "{reply}");
    }
    cluster.restart(owner).await?;
    cluster.wait_ready().await?;
    redis.expect(&format!("MGET {other} {lost} -> [1, 1]")).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scripts_on_one_tag_keep_sharing_rounds_beside_transactions_on_their_key()
-> anyhow::Result<()> {
    const CLIENTS: u64 = 8;
    const SCRIPTS: u64 = 15;
    let (cluster, gateway) = start().await?;
    let (keys, is_over) = (vec![key(1, "shared"), key(9, "shared")], Cell::new(false));
    let writers = [(); 3].map(|()| Writer::new(keys.clone()));
    let script = async |_| {
        let mut redis = gateway.connect().await?;
        for _ in 0..SCRIPTS {
            let reply =
                redis.call(&["EVAL", "return redis.call('incr', KEYS[1])", "1", &keys[0]]).await?;
            ensure!(reply.starts_with(':'), "{reply}");
        }
        Ok(())
    };
    let scripts = async { try_join_all((0..CLIENTS).map(script)).await.map(|_| is_over.set(true)) };
    let running = writers.iter().map(|it| it.run(Session::new(&cluster, 0), &is_over));
    tokio::try_join!(try_join_all(running), scripts)?;
    let coordinated =
        total(&cluster, "ringkv_transactions_total{outcome=\"committed\"}").await? as u64;
    let commits: u64 = writers.iter().map(|it| it.commits.get()).sum();
    let counters = Session::new(&cluster, 0).counters(&keys).await?;
    ensure!(counters == [commits + CLIENTS * SCRIPTS, commits], "{counters:?} after {commits}");
    ensure!(
        coordinated < commits + CLIENTS * SCRIPTS / 4,
        "{} scripts committed alone",
        coordinated - commits
    );
    cluster.finish()
}
