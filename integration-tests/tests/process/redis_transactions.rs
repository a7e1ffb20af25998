//! Transactions, scripts, hashes and databases on the Redis port.

mod counter;
mod cross_tag;
mod lost_coordinator;
mod multi_key;
mod representation;
mod transfers;

use anyhow::ensure;
use integration_tests::cluster::ports::{self, Reservation};
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::plans::kvctl_ok;
use integration_tests::redis::Redis;
use integration_tests::wait::wait_for;
use integration_tests::wire::Request;

const REJECT: &[&str] = &["--redis-cross-tag", "reject"];

/// A spare node with a Redis port. It holds no data, so it forwards every command to another node.
struct Gateway(Reservation);

impl Gateway {
    async fn add(cluster: &mut Cluster, settings: &[&str]) -> anyhow::Result<Self> {
        let port = ports::reserve()?;
        cluster
            .add_spare_with("z1", &[&["--redis-addr", &port.address()], settings].concat())
            .await?;
        Ok(Self(port))
    }

    async fn connect(&self) -> anyhow::Result<Redis> {
        Redis::connect(&self.0.address()).await
    }
}

fn options() -> ClusterOptions {
    ClusterOptions { is_secure: false, ..ClusterOptions::default() }
}

/// Starts a cluster with one replica per partition, so that a stopped node makes only some keys
/// unavailable. Returns it with a key and the key's node, which does not have the key `a`.
async fn start_unreplicated() -> anyhow::Result<(Cluster, String, usize)> {
    let cluster = Cluster::start_without_bootstrap(options()).await?;
    let nodes: Vec<_> = cluster.nodes().iter().map(|node| node.peer_address()).collect();
    kvctl_ok(
        &cluster,
        &[
            "init",
            "--initial-nodes",
            &nodes.join(","),
            "--partitions",
            "16",
            "--replication-factor",
            "1",
            "--yes",
        ],
    )
    .await?;
    cluster.wait_ready().await?;
    let owner = async |key: &str| {
        cluster.index_of(cluster.locate(0, key.as_bytes()).await?.owners[0].name.as_str())
    };
    let mut number = 0;
    while owner(&format!("b{number}")).await? == owner("a").await? {
        number += 1;
    }
    let b = format!("b{number}");
    let owner = owner(&b).await?;
    Ok((cluster, b, owner))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queued_commands_take_effect_together_or_not_at_all() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(options()).await?;
    let gateway = Gateway::add(&mut cluster, REJECT).await?;
    let (mut redis, mut other) = (gateway.connect().await?, gateway.connect().await?);
    redis
        .expect(
            "
        SET k 100 -> +OK
        MULTI -> +OK
        DECRBY k 10 -> +QUEUED
        DISCARD -> +OK
        MULTI -> +OK
        DECRBY k 10 -> +QUEUED
        LPUSH list 1 -> -ERR unknown command...
        DECRBY k 10 -> +QUEUED
        EXEC -> -EXECABORT...
        MULTI -> +OK
        DECRBY k 10 -> +QUEUED
        SET other 1 -> +QUEUED
        EXEC -> -CROSSSLOT...
        MULTI -> +OK
        DECRBY k 10 -> +QUEUED
        EXEC now -> -EXECABORT...
        CLIENT MAINT_NOTIFICATIONS ON -> -ERR unknown subcommand...
        MSET k 1 other 1 -> -CROSSSLOT...
        MGET k other -> [100, $-1]
        WATCH k -> +OK
        MULTI -> +OK
        DECRBY k 10 -> +QUEUED
        HSET k f 1 -> +QUEUED
        HSET {k}h f 1 -> +QUEUED
        PING -> +QUEUED
        EXEC -> [:90, -WRONGTYPE Operation against a key holding the wrong kind of value, :1, +PONG]
    ",
        )
        .await?;

    // A touch over HTTP keeps the version, and a transaction that only reads is validated too.
    for queued in ["INCR k", "GET k"] {
        redis.expect("WATCH k -> +OK").await?;
        let touch = Request::new("POST", "/v1/kv/k?op=touch&ttl=3600");
        ensure!(crate::redis::http(&cluster, &touch).await?.status == 204);
        ensure!(redis.pipeline(&["MULTI", queued, "EXEC"]).await?[2] == "*-1");
    }
    redis.expect("WATCH k -> +OK").await?;
    other.expect("SET k 90 -> +OK").await?;
    redis.expect("UNWATCH -> +OK").await?;
    ensure!(redis.pipeline(&["MULTI", "INCR k", "EXEC"]).await?[2] == "[:91]");

    let status = kvctl_ok(&cluster, &["status"]).await?;
    ensure!(status.contains("rejected commands: exec (1), lpush (1), mset (1)"), "{status}");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_error_makes_a_client_retry_an_applied_command() -> anyhow::Result<()> {
    let (mut cluster, b, owner) = start_unreplicated().await?;
    let settings = ["--redis-cross-tag", "split", "--request-timeout", "1s"];
    let gateway = Gateway::add(&mut cluster, &settings).await?;
    let mut redis = gateway.connect().await?;
    let replies = redis.pipeline(&["MULTI", &format!("MSET a 9 {b} 1"), "INCR a", "EXEC"]).await?;
    ensure!(replies[3] == "[+OK, :10]", "{replies:?}");
    cluster.node(owner).kill()?;

    let get = format!("GET {b}");
    gateway.connect().await?.expect(&format!("{get} -> -LOADING...")).await?;
    for (lines, failed) in [(["INCR a", &get], 1), ([&get, "INCR a"], 0)] {
        let replies = gateway.connect().await?.pipeline(&lines).await?;
        ensure!(replies[failed].starts_with("-ERR not executed"), "{replies:?}");
    }
    gateway
        .connect()
        .await?
        .expect(&format!(
            "
        MULTI -> +OK
        INCR a -> +QUEUED
        INCR {b} -> +QUEUED
        EXEC -> -ERR partly applied: the commands for 1 of 2 tags took effect...
        GET a -> 13
        MSET a 1 {b} 1 -> -ERR partly applied...
        MSETNX c 1 d 1 -> -CROSSSLOT...
        WATCH {b} -> -LOADING...
        MULTI -> +OK
        INCR a -> +QUEUED
        EXEC -> *-1
    "
        ))
        .await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_parallel_pipeline_keeps_the_order_of_replies_and_of_each_tag() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(options()).await?;
    let gateway = Gateway::add(&mut cluster, &["--redis-pipeline", "parallel"]).await?;
    let (mut lines, mut expected) = (Vec::new(), Vec::new());
    for key in 0..100 {
        lines.extend([
            format!("SET k{key} {key}"),
            format!("APPEND k{key} 0"),
            format!("INCR k{key}"),
            format!("GET k{key}"),
            "INCR n".to_owned(),
        ]);
        let (length, number) = (key.to_string().len() + 1, key * 10 + 1);
        expected.extend([
            "+OK".to_owned(),
            format!(":{length}"),
            format!(":{number}"),
            number.to_string(),
            format!(":{}", key + 1),
        ]);
    }
    let lines: Vec<&str> = lines.iter().map(String::as_str).collect();
    let replies = gateway.connect().await?.pipeline(&lines).await?;
    ensure!(replies == expected, "{replies:?}");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_runs_through_any_node_and_changes_nothing_beyond_its_limits() -> anyhow::Result<()>
{
    let mut cluster = Cluster::start(options()).await?;
    let gateways =
        [Gateway::add(&mut cluster, REJECT).await?, Gateway::add(&mut cluster, REJECT).await?];
    let (mut one, mut other) = (gateways[0].connect().await?, gateways[1].connect().await?);
    let id = one.call(&["SCRIPT", "LOAD", "return redis.call('incr', KEYS[1])"]).await?;
    other
        .expect(&format!(
            "
        EVALSHA {id} 1 n -> :1
        EVALSHA_RO {id} 1 n -> -ERR Write commands are not allowed from read-only scripts...
        EVALSHA {id} 2 n m -> -CROSSSLOT...
        EVAL return(redis.call('get','n')) 0 -> 1
        SCRIPT FLUSH -> +OK
    "
        ))
        .await?;
    one.expect(&format!("EVALSHA {id} 1 n -> -NOSCRIPT...")).await?;

    let load = "SCRIPT LOAD \"return redis.call('incr', KEYS[1])\"";
    let replies = one.pipeline(&["MULTI", load, &format!("EVALSHA {id} 1 fresh"), "EXEC"]).await?;
    ensure!(replies[3] == format!("[{id}, :1]"), "{replies:?}");

    kvctl_ok(&cluster, &["limit", "set", "fresh", "--reads", "0"]).await?;
    let limited = format!(
        "EVALSHA {id} 1 fresh -> -ERR rate limited...\nCOPY fresh {{fresh}}2 -> -ERR rate limited..."
    );
    wait_for("the limit", READY_DEADLINE, async || {
        one.expect(&limited).await.map_err(|it| it.to_string())
    })
    .await?;

    let suffixes = [
        ("while true do end", "-ERR"),
        ("local t = {} while true do t[#t + 1] = string.rep('x', 1e6) .. #t end", "-ERR"),
        ("local t = {} t[1] = t return t", "-ERR"),
        ("redis.pcall('set', 'elsewhere', 1)", "-CROSSSLOT"),
    ];
    for (suffix, error) in suffixes {
        let script = format!("redis.call('incr', KEYS[1]) {suffix}");
        one.send(&[b"EVAL", script.as_bytes(), b"1", b"n"]).await?;
        other.expect("EVAL return(redis.call('set',KEYS[1],1)) 1 m -> +OK").await?;
        let reply = one.reply().await?;
        ensure!(reply.starts_with(error) && !reply.contains("unknown"), "{suffix}: {reply}");
    }
    one.expect("MGET n elsewhere -> [1, $-1]").await?;
    let deep =
        one.call(&["EVAL", "local t = 1 for i = 1, 120 do t = {t} end return t", "1", "n"]).await?;
    ensure!(deep == format!("{}:1{}", "[".repeat(120), "]".repeat(120)), "{deep}");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_that_runs_out_of_time_changes_nothing_and_frees_its_tag()
-> anyhow::Result<()> {
    let mut cluster = Cluster::start(options()).await?;
    let gateway = Gateway::add(&mut cluster, &["--request-timeout", "1s"]).await?;
    let mut redis = gateway.connect().await?;
    // Each script stays within its limits. Together they take minutes.
    let mut lines = vec!["MULTI", "INCR n"];
    lines.extend(["EVAL 'for i = 1, 15000000 do end' 1 n"; 2000]);
    lines.push("EXEC");
    // On a busy machine the reply may come too late, and the outcome is then reported as unknown.
    wait_for("a definite error", READY_DEADLINE, async || {
        let reply = redis.pipeline(&lines).await.map_err(|it| it.to_string())?.pop();
        let is_definite = |it: &String| it.starts_with("-ERR not executed: the transaction");
        reply.clone().filter(is_definite).ok_or_else(|| format!("{reply:?}"))
    })
    .await?;
    let mut redis = Gateway::add(&mut cluster, &[]).await?.connect().await?;
    redis.expect("INCR n -> :1").await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_is_restricted_to_the_prefixes_of_its_token() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(ClusterOptions { is_secure: true, ..options() }).await?;
    let gateway = Gateway::add(&mut cluster, &[]).await?;
    let scopes = ["--read", "redis-db/1/app", "--write", "redis-db/1/app"];
    let token = kvctl_ok(&cluster, &[&["token", "create", "app"], &scopes[..]].concat()).await?;
    let ca_cert = cluster.credentials().map(|it| it.directory.join("ca.crt")).unwrap_or_default();
    let cases = [
        ("1", "eval return(redis.call('incr',KEYS[1])) 1 app{t}", "1"),
        ("1", "eval return(redis.call('incr','other{t}')) 1 app{t}", "NOPERM"),
        ("1", "eval return(redis.call('get','other')) 0", "NOPERM"),
        ("1", "eval return(redis.call('incr','other')) 2 app1 app2", "NOPERM"),
        ("1", "mset app1 1 other 1", "NOPERM"),
        ("1", "mset app1 1 app2 1", "OK"),
        ("1", "rename app{t} other{t}", "NOPERM"),
        ("1", "flushdb", "NOPERM"),
        ("1", "script flush", "NOPERM"),
        ("0", "hset app f 1", "NOPERM"),
    ];
    for (database, command, expected) in cases {
        let output = tokio::process::Command::new("redis-cli")
            .args(["--tls", "-p", &gateway.0.port().to_string(), "-n", database, "--cacert"])
            .arg(&ca_cert)
            .args(command.split(' '))
            .env("REDISCLI_AUTH", token.trim())
            .output()
            .await?;
        ensure!(output.stdout.starts_with(expected.as_bytes()), "{command}: {output:?}");
    }
    cluster.finish()
}
