//! Imports from a Redis that is low on memory, restricts its user, or holds only some of the keys.

use anyhow::{Context, ensure};
use integration_tests::cluster::ports::{self, Reservation};
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::plans::kvctl;
use integration_tests::redis::Redis;
use integration_tests::wait::wait_for;
use tempfile::TempDir;
use tokio::process::Child;

use super::servers::start;
use super::{stderr, take_keys};

/// A Redis server and a connection to it.
struct Source {
    redis: Redis,
    address: String,
    _resources: (Child, Reservation, TempDir),
}

impl Source {
    async fn start(arguments: &[&str]) -> anyhow::Result<Self> {
        let (port, directory) = (ports::reserve()?, tempfile::tempdir()?);
        let (address, path) = (port.address(), directory.path().display().to_string());
        let (host, number) = address.rsplit_once(':').context("no port")?;
        let own = ["--bind", host, "--port", number, "--save", "", "--dir", &path];
        let server = start("redis-server", &[&own, arguments].concat())?;
        let connect = async || Redis::connect(&address).await.map_err(|error| error.to_string());
        let redis = wait_for("Redis to listen", READY_DEADLINE, connect).await?;
        Ok(Self { redis, address, _resources: (server, port, directory) })
    }

    async fn run(&mut self, script: &str) -> anyhow::Result<()> {
        let reply = self.redis.call(&["EVAL", &format!("{script} return 1"), "0"]).await?;
        ensure!(reply == ":1", "{reply}");
        Ok(())
    }

    async fn info(&mut self, field: &str) -> anyhow::Result<u64> {
        let info = self.redis.call(&["INFO"]).await?;
        let value = info.split_once(&format!("\\n{field}:")).context("no such field")?.1;
        Ok(value.split('\\').next().unwrap_or_default().parse()?)
    }

    /// Runs `kvctl import` from this server, and returns the exit code and standard error.
    async fn import(
        &self,
        cluster: &Cluster,
        login: &str,
        flags: &[&str],
    ) -> anyhow::Result<(Option<i32>, String)> {
        let url = format!("redis://{login}{}", self.address);
        let output = kvctl(cluster, &[&["import", &url], flags].concat()).await?;
        Ok((output.status.code(), stderr(&output)))
    }
}

async fn one_node() -> anyhow::Result<Cluster> {
    Cluster::start(ClusterOptions { nodes: 1, partitions: 4, ..ClusterOptions::default() }).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_redis_near_its_memory_limit_evicts_nothing() -> anyhow::Result<()> {
    let (cluster, mut source) = tokio::try_join!(one_node(), Source::start(&[]))?;
    source
        .run(
            "for i = 1, 300 do redis.call('hset', 'h' .. i, 'f', string.rep('x', 100000)) end
             for i = 1, 20 do redis.call('set', 's' .. i, string.rep('y', 900000)) end
             for i = 1, 60 do redis.call('hset', 'wide', 'f' .. i, string.rep('z', 15000)) end
             for i = 1, 30 do redis.call('hset', 'oversized', 'f' .. i, string.rep('z', 1000000)) end",
        )
        .await?;
    let limit = source.info("used_memory").await? + (600 << 10);
    source.redis.expect("CONFIG SET maxmemory-policy allkeys-lru -> +OK").await?;
    source.redis.expect(&format!("CONFIG SET maxmemory {limit} -> +OK")).await?;

    let sent = source.info("total_net_output_bytes").await?;
    let (code, message) = source.import(&cluster, "", &[]).await?;
    ensure!(source.info("evicted_keys").await? == 0, "{message}");
    ensure!(
        code == Some(1) && message.contains("321 keys") && message.contains("\"oversized\""),
        "{message}"
    );
    // Strings that are read in pieces are read twice. The oversized hash is not read at all.
    let sent = source.info("total_net_output_bytes").await? - sent;
    ensure!(sent < 110_000_000, "Redis sent {sent} bytes");
    let keys = take_keys(&cluster).await?;
    let length = |key: &str| {
        keys.iter().find(|it| it["key"] == key).and_then(|it| it["value"].as_str()).map(str::len)
    };
    ensure!(length("s7") == Some(900_000) && length("wide") > Some(900_000));
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strings_are_copied_with_200_kb_to_spare() -> anyhow::Result<()> {
    let (cluster, mut source) = tokio::try_join!(one_node(), Source::start(&[]))?;
    source
        .run(
            "for i = 1, 2000 do redis.call('set', 'k' .. i, string.rep('x', 1000)) end
             redis.call('mset', 'empty', '', 'long', string.rep('y', 900000))",
        )
        .await?;
    source.redis.expect("CONFIG SET maxmemory-policy allkeys-lru -> +OK").await?;
    source.info("used_memory").await?;
    let limit = source.info("used_memory").await? + 200_000;
    source.redis.expect(&format!("CONFIG SET maxmemory {limit} -> +OK")).await?;
    let (code, message) = source.import(&cluster, "", &[]).await?;
    ensure!(code == Some(0) && message == "2002 keys imported\n", "{message}");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn evictions_during_an_import_are_reported() -> anyhow::Result<()> {
    let arguments = ["--maxmemory", "8mb", "--maxmemory-policy", "allkeys-random"];
    let (cluster, mut source) = tokio::try_join!(one_node(), Source::start(&arguments))?;
    let mut writer = Redis::connect(&source.address).await?;
    let (value, mut number) = ("v".repeat(2000), 0_u64);
    let mut write = async || {
        number += 1;
        writer.call(&["SET", &format!("k{number}"), &value]).await
    };
    while source.info("evicted_keys").await? == 0 {
        for _ in 0..100 {
            write().await?;
        }
    }
    let writes = async {
        loop {
            write().await?;
        }
    };
    let (code, message) = tokio::select! {
        imported = source.import(&cluster, "", &[]) => imported?,
        failed = writes => return failed,
    };
    ensure!(code == Some(1) && message.contains("Redis evicted "), "{message}");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_node_is_recognised_without_info() -> anyhow::Result<()> {
    let bus = ports::reserve()?;
    let arguments = ["--cluster-enabled", "yes", "--cluster-port", &bus.port().to_string()];
    let (cluster, mut source) = tokio::try_join!(one_node(), Source::start(&arguments))?;
    source.redis.expect("CLUSTER ADDSLOTSRANGE 0 16383 -> +OK").await?;
    source.redis.expect("ACL SETUSER reader on >word ~* +@read -> +OK").await?;
    wait_for("the slots to be served", READY_DEADLINE, async || {
        source.redis.expect("SET a 1 -> +OK").await.map_err(|error| error.to_string())
    })
    .await?;
    for (flags, expected, keys) in [(&[][..], 1, 0), (&["--allow", "partial"], 0, 1)] {
        let (code, message) = source.import(&cluster, "reader:word@", flags).await?;
        ensure!(
            code == Some(expected) && message.contains("one node of a Redis Cluster"),
            "{message}"
        );
        ensure!(take_keys(&cluster).await?.len() == keys);
    }
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_has_not_synced_is_rejected() -> anyhow::Result<()> {
    let primary = ports::reserve()?;
    let address = primary.address();
    let (host, port) = address.rsplit_once(':').context("no port")?;
    let arguments = ["--replicaof", host, port];
    let (cluster, mut source) = tokio::try_join!(one_node(), Source::start(&arguments))?;
    source.redis.expect("ACL SETUSER reader on >word ~* +@read -> +OK").await?;
    for login in ["", "reader:word@"] {
        let (code, message) = source.import(&cluster, login, &[]).await?;
        ensure!(code == Some(1) && message.contains("has not synced"), "{login}: {message}");
    }
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_with_a_key_pattern_imports_with_match() -> anyhow::Result<()> {
    let (cluster, mut source) = tokio::try_join!(one_node(), Source::start(&[]))?;
    source.redis.expect("MSET app:a 1 app:b 2 other 3 -> +OK").await?;
    source.redis.expect("ACL SETUSER app on >word ~app:* +@read -> +OK").await?;
    let (code, message) = source.import(&cluster, "app:word@", &[]).await?;
    ensure!(code == Some(6) && message.contains("--match"), "{message}");
    let (code, message) = source.import(&cluster, "app:word@", &["--match", "app:*"]).await?;
    ensure!(code == Some(0) && take_keys(&cluster).await?.len() == 2, "{message}");
    let none = ["--match", "app:none*", "--require-keys"];
    ensure!(source.import(&cluster, "app:word@", &none).await?.0 == Some(1));
    cluster.finish()
}
