//! Redis and HTTP clients share the same keys, and get accurate replies when a leader is killed.

use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE, ports};
use integration_tests::linearizability::{RunOptions, run, seed_from_environment};
use integration_tests::plans::kvctl_ok;
use integration_tests::redis::Redis;
use integration_tests::wait::wait_for;
use integration_tests::wire::{Exchange, Reply, Request, Wire};

/// Longer than a node ever takes to respond.
const REPLY_TIMEOUT: Duration = Duration::from_secs(20);

pub async fn http(cluster: &Cluster, request: &Request) -> anyhow::Result<Reply> {
    let mut wire = Wire::new(cluster.node(0).client_address());
    wait_for("a response", READY_DEADLINE, async || {
        match wire.exchange(request, REPLY_TIMEOUT).await {
            Exchange::Responded(reply) if reply.status < 500 => Ok(reply),
            Exchange::Responded(reply) => Err(reply.to_string()),
            Exchange::NotSent(why) | Exchange::Lost(why) => Err(why.to_string()),
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_clients_share_keys_with_http_and_count_correctly_while_a_leader_is_killed()
-> anyhow::Result<()> {
    let options = ClusterOptions { is_secure: false, ..ClusterOptions::default() };
    let mut cluster = Cluster::start(options).await?;
    let port = ports::reserve()?;
    // A spare holds no data, so it forwards every command to another node.
    cluster.add_spare_with("z1", &["--redis-addr", &port.address()]).await?;
    let mut redis = Redis::connect(&port.address()).await?;

    // Without credentials, only the default user exists, and it has no password.
    ensure!(redis.call_line("AUTH default anything").await? == "+OK");
    ensure!(redis.call_line("AUTH anything").await?.contains("without any password configured"));
    for line in ["AUTH user wrong", "HELLO 3 AUTH user wrong"] {
        ensure!(redis.call_line(line).await?.starts_with("-WRONGPASS"), "{line}");
    }

    // A key written through Redis is visible over HTTP with its expiry time, and vice versa. Keys
    // are arbitrary bytes.
    let set_at = Instant::now();
    ensure!(redis.call_line("SET greeting hello EX 100").await? == "+OK");
    let found = http(&cluster, &Request::get("/v1/kv/greeting")).await?;
    ensure!(found.body == b"hello" && found.header("kv-expires-at").is_some(), "{found}");
    let ttl: u64 = redis.call_line("TTL greeting").await?.trim_start_matches(':').parse()?;
    let elapsed = set_at.elapsed();
    // The TTL is rounded to the nearest second.
    let ttl_min = 100_u64.saturating_sub((elapsed + Duration::from_millis(600)).as_secs());
    ensure!((ttl_min..=100).contains(&ttl), "the TTL is {ttl} after {elapsed:?}");
    http(&cluster, &Request::put("/v1/kv/%00%ff?ttl=50", "\r\n")).await?;
    redis.send(&[b"GETDEL", b"\x00\xff"]).await?;
    ensure!(redis.reply().await? == "\\r\\n");
    ensure!(http(&cluster, &Request::get("/v1/kv/%00%ff")).await?.status == 404);

    // Replies to pipelined commands arrive in order.
    for line in ["MSET a{t} 1 b{t} 2", "INCR a{t}", "INCR a{t}", "NONSENSE", "GET a{t}"] {
        redis.send(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>()).await?;
    }
    ensure!(redis.reply().await? == "+OK");
    ensure!(redis.reply().await? == ":2" && redis.reply().await? == ":3");
    ensure!(redis.reply().await?.starts_with("-ERR unknown command 'NONSENSE'"));
    ensure!(redis.reply().await? == "3");

    // Every reply is accurate, and the connection survives the loss of the leader.
    let leader = cluster.leader_of(0, b"counter").await?;
    let (mut counted, mut unknown) = (0, 0);
    let deadline = Instant::now() + 2 * READY_DEADLINE;
    while counted < 400 {
        ensure!(Instant::now() < deadline, "only {counted} increments were acknowledged");
        if counted == 100 && cluster.node(leader).is_started() {
            cluster.node(leader).kill()?;
        }
        match redis.call_line("INCR counter").await?.split_at(1) {
            (":", _) => counted += 1,
            ("-", text) if text.starts_with("ERR outcome unknown") => unknown += 1,
            ("-", text) if text.starts_with("LOADING") => {}
            (_, text) => bail!("after {counted}: {text}"),
        }
    }
    let total: u32 = redis.call_line("GET counter").await?.parse()?;
    println!("{counted} were counted, of {unknown} that is not known, and there are {total}");
    ensure!((counted..=counted + unknown).contains(&total));
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_stay_linearizable_for_clients_of_redis_and_http_together() -> anyhow::Result<()> {
    let options = RunOptions { uses_redis: true, ..RunOptions::small(seed_from_environment()?) };
    println!("{:#?}", run(&options).await?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_that_read_no_replies_lose_their_memory_to_others() -> anyhow::Result<()> {
    let port = ports::reserve()?;
    let arguments = ["--redis-addr", &port.address(), "--answers-bytes-max", "32MiB"];
    let arguments = arguments.map(str::to_owned).to_vec();
    let options =
        ClusterOptions { nodes: 1, is_secure: false, arguments, ..ClusterOptions::default() };
    let cluster = Cluster::start(options).await?;
    http(&cluster, &Request::put("/v1/kv/large", "v".repeat(1 << 20))).await?;
    let (mut stalled, all) = (Vec::new(), format!("MGET{}", " large".repeat(16)));
    for _ in 0..2 {
        let mut redis = Redis::connect(&port.address()).await?;
        ensure!(redis.call_line(&all).await? == "*16");
        stalled.push(redis);
    }
    let mut redis = Redis::connect(&port.address()).await?;
    ensure!(
        redis.call_line("INCR small").await? == ":1" && redis.call_line("GET small").await? == "1"
    );
    ensure!(redis.call_line("GET large").await?.len() == 1 << 20, "the large value was not served");
    let mut disconnected = 0;
    for redis in &mut stalled {
        let mut is_complete = true;
        for _ in 0..16 {
            is_complete = is_complete && redis.reply().await.is_ok();
        }
        disconnected += usize::from(!is_complete);
    }
    ensure!(disconnected > 0, "the response buffer has exceeded its limit");
    ensure!(http(&cluster, &Request::get("/v1/kv/large")).await?.body.len() == 1 << 20);
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn info_counts_only_the_databases_that_the_token_can_read() -> anyhow::Result<()> {
    let options = ClusterOptions { is_secure: true, ..ClusterOptions::default() };
    let mut cluster = Cluster::start(options).await?;
    let port = ports::reserve()?;
    cluster.add_spare_with("z1", &["--redis-addr", &port.address()]).await?;
    let scopes = ["--read", "redis-db/1/", "--read", "redis-db/2/a", "--write", "redis-db/"];
    let token = kvctl_ok(&cluster, &[&["token", "create", "app"], &scopes[..]].concat()).await?;
    let ca_cert = cluster.credentials().map(|it| it.directory.join("ca.crt")).unwrap_or_default();
    let cases = [
        ("1", "set a 1", "OK"),
        ("1", "set b 1 ex 1000", "OK"),
        ("2", "set a 1", "OK"),
        ("0", "info keyspace", "# Keyspace\r\ndb1:keys=2,expires=1,avg_ttl="),
    ];
    for (database, command, expected) in cases {
        let output = tokio::process::Command::new("redis-cli")
            .args(["--tls", "-p", &port.port().to_string(), "-n", database, "--cacert"])
            .arg(&ca_cert)
            .args(command.split(' '))
            .env("REDISCLI_AUTH", token.trim())
            .output()
            .await?;
        let reply = String::from_utf8_lossy(&output.stdout);
        ensure!(reply.starts_with(expected) && !reply.contains("db2"), "{command}: {output:?}");
    }
    cluster.finish()
}
