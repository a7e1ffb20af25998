//! Commands on several keys of one tag work wherever commands on one key do. The tests with Redis
//! libraries check that they are atomic.

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::plans::kvctl_ok;
use integration_tests::redis::Redis;
use integration_tests::wait::wait_for;

use super::{Gateway, options};

const WRITES: &str = "MSET {t}a 1 {t}b 2 -> +OK\nHSET {t}h f 1 -> :1\nSET other 3 -> +OK";
const READS: &str = "
    MGET {t}b other {t}none {t}h {t}a {t}b -> [2, 3, $-1, $-1, 1, 2]
    EXISTS {t}b other {t}none {t}h {t}a {t}b -> :5
    TOUCH {t}a {t}b -> :2";
const DELETES: &str = "
    DEL {t}a other {t}none {t}a {t}h -> :3
    UNLINK {t}a {t}b -> :1
    EXISTS {t}a {t}b {t}h other -> :0";

async fn eventually(redis: &mut Redis, lines: &str) -> anyhow::Result<()> {
    wait_for(lines, READY_DEADLINE, async || redis.expect(lines).await.map_err(|it| it.to_string()))
        .await
}

/// Restarts the first node with a disk reserve of this multiple of the free space.
async fn restart_with_reserve(cluster: &mut Cluster, factor: f64) -> anyhow::Result<()> {
    let disk = rustix::fs::statvfs(cluster.directory())?;
    let reserve = (disk.f_bavail * disk.f_frsize) as f64 * factor;
    cluster.node(0).kill()?;
    cluster.set_own_arguments(0, &[&format!("--disk-reserve-bytes={reserve:.0}")]);
    cluster.restart(0).await
}

/// Returns the commit index of a key's partition.
async fn commit_index(cluster: &Cluster, key: &[u8]) -> anyhow::Result<u64> {
    let partition = cluster.locate(0, key).await?.partition;
    let info = cluster.info(cluster.leader_of(0, key).await?).await?;
    let replica = info.replicas.into_iter().flatten().find(|it| it.partition == partition);
    Ok(replica.context("the leader has no replica")?.commit_index)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_bypass_the_log_and_obey_rate_limits_but_not_read_only_mode() -> anyhow::Result<()> {
    const ROUNDS: u64 = 50;
    let mut cluster = Cluster::start(options()).await?;
    let mut redis = Gateway::add(&mut cluster, &[]).await?.connect().await?;
    redis.expect(WRITES).await?;
    let before = commit_index(&cluster, b"{t}").await?;
    for _ in 0..ROUNDS {
        redis.expect(READS).await?;
    }
    // Elections and truncations add a few entries.
    let entries = commit_index(&cluster, b"{t}").await?.saturating_sub(before);
    ensure!(entries < ROUNDS / 2, "{entries} entries were written");

    kvctl_ok(&cluster, &["read-only", "on"]).await?;
    redis.expect(&format!("READONLY -> +OK\nDEL {{t}}a {{t}}b -> -LOADING...{READS}")).await?;
    kvctl_ok(&cluster, &["read-only", "off"]).await?;

    kvctl_ok(&cluster, &["limit", "set", "{t}b", "--writes", "0"]).await?;
    eventually(&mut redis, "SET {t}b 2 -> -ERR rate limited...").await?;
    redis.expect(&format!("DEL {{t}}a {{t}}b -> -ERR rate limited...{READS}")).await?;
    kvctl_ok(&cluster, &["limit", "set", "{t}h", "--reads", "0"]).await?;
    eventually(&mut redis, "MGET {t}a {t}h -> -ERR rate limited...").await?;
    redis.expect("DEL {t}a {t}h -> :2").await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_values_are_read_on_a_full_disk_and_deleted_on_a_low_disk() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(ClusterOptions { nodes: 1, ..options() }).await?;
    let gateway = Gateway::add(&mut cluster, &[]).await?;
    let mut redis = gateway.connect().await?;
    redis.expect(WRITES).await?;
    let keys: Vec<_> = (0..17).map(|number| format!("{{t}}{number}")).collect();
    let value = "v".repeat(1 << 20);
    for key in &keys {
        ensure!(redis.call(&["SET", key, &value]).await? == "+OK");
    }
    // After a restart, the values come from the disk.
    restart_with_reserve(&mut cluster, 100.0).await?;
    eventually(&mut redis, "DEL {t}none -> -LOADING not enough free disk space...").await?;
    eventually(&mut redis, READS).await?;
    ensure!(redis.call_line(&format!("MGET {}", keys[..16].join(" "))).await? == "*16");
    for _ in 0..16 {
        ensure!(redis.reply().await? == value);
    }
    let (keys, repeated) = (keys.join(" "), " {t}0".repeat(16));
    let large = format!(
        "
        MGET {keys} -> -ERR the total size of the values exceeds...
        MGET {{t}}1{repeated} -> -ERR the total size of the values exceeds...
        EXISTS {keys} -> :17"
    );
    redis.expect(&large).await?;

    // With more than half of its reserve left, a node accepts deletes.
    restart_with_reserve(&mut cluster, 1.5).await?;
    eventually(&mut redis, "SET {t}a 1 -> -LOADING not enough free disk space...").await?;
    redis.expect(&format!("DEL {keys} -> :17")).await?;
    redis.expect(DELETES).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_needs_only_read_access_to_read_and_write_access_to_delete() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(ClusterOptions { is_secure: true, ..options() }).await?;
    let gateway = Gateway::add(&mut cluster, &[]).await?;
    let scopes = ["token", "create", "app", "--read", "{t}r", "--write", "{t}w"];
    let token = kvctl_ok(&cluster, &scopes).await?;
    let ca_cert = cluster.credentials().map(|it| it.directory.join("ca.crt")).unwrap_or_default();
    let cases = [
        ("exists {t}r1 {t}r2", "0"),
        ("mget {t}r1 {t}w1", "NOPERM"),
        ("mset {t}w1 1 {t}w2 2", "OK"),
        ("del {t}w1 {t}r1", "NOPERM"),
        ("del {t}w1 {t}w2", "2"),
    ];
    for (command, expected) in cases {
        let output = tokio::process::Command::new("redis-cli")
            .args(["--tls", "-p", &gateway.0.port().to_string(), "--cacert"])
            .arg(&ca_cert)
            .args(command.split(' '))
            .env("REDISCLI_AUTH", token.trim())
            .output()
            .await?;
        ensure!(output.stdout.starts_with(expected.as_bytes()), "{command}: {output:?}");
    }
    cluster.finish()
}
