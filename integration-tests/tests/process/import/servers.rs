//! Imports from a real Redis and a real etcd.

use std::process::Stdio;

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE, ports};
use integration_tests::plans::kvctl;
use integration_tests::redis::Redis;
use integration_tests::wait::wait_for;
use kvapi::moment::now_ms;
use serde_json::json;
use tokio::process::{Child, Command};

use super::{import_piped, run, stderr, take_keys};

pub fn start(binary: &str, arguments: &[&str]) -> anyhow::Result<Child> {
    let mut command = Command::new(binary);
    command.args(arguments).stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
    command.spawn().with_context(|| format!("cannot start {binary}: `make processes` installs it"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strings_and_hashes_are_copied_from_redis_with_their_expiry() -> anyhow::Result<()> {
    let (cluster, port) = (Cluster::start(ClusterOptions::default()).await?, ports::reserve()?);
    let address = port.address();
    let (host, number) = address.rsplit_once(':').context("no port")?;
    let _server = start(
        "redis-server",
        &["--bind", host, "--port", number, "--save", "", "--requirepass", "s3cret"],
    )?;
    let connect = async || Redis::connect(&address).await.map_err(|error| error.to_string());
    let mut redis = wait_for("Redis to listen", READY_DEADLINE, connect).await?;
    redis
        .expect(
            "
        AUTH s3cret -> +OK
        SET a one PXAT 4900000000123 -> +OK
        HSET h name Ada age 36 -> :2
        LPUSH queue job -> :1
        SADD tags a -> :1
        SELECT 3 -> +OK
        SET a three -> +OK
        SELECT 0 -> +OK
    ",
        )
        .await?;
    redis.call(&["EVAL", "for i = 1, 2500 do redis.call('set', 'n' .. i, i) end", "0"]).await?;
    redis.send(&[b"SET", b"\xff", b"\xfe"]).await?;
    redis.reply().await?;

    let denied = kvctl(&cluster, &["import", &format!("redis://:wrong-word@{address}")]).await?;
    ensure!(
        denied.status.code() == Some(6) && !stderr(&denied).contains("wrong-word"),
        "{denied:?}"
    );
    let url = format!("redis://:s3cret@{address}");
    let stopped = kvctl(&cluster, &["import", &url]).await?;
    ensure!(
        stopped.status.code() == Some(1) && stderr(&stopped).contains("1 key of type list"),
        "{stopped:?}"
    );
    ensure!(take_keys(&cluster).await?.is_empty());
    let message = stderr(&kvctl(&cluster, &["import", "--allow", "other-types", &url]).await?);
    let counts = "2503 keys imported; skipped 1 key of type list; skipped 1 key of type set\n";
    ensure!(message.ends_with(counts) && message.contains("database 3 also has keys"), "{message}");
    let keys = take_keys(&cluster).await?;
    let hash = "application/vnd.ringkv.hash+json";
    let first = [
        json!({"key_b64": "_w", "value_b64": "_g"}),
        json!({"key": "a", "value": "one", "expires_at_ms": 4_900_000_000_123_u64}),
        json!({"key": "h", "value": r#"{"name":"Ada","age":"36"}"#, "content_type": hash}),
    ];
    ensure!(keys.len() == 2503 && keys[..3] == first, "{:?}", &keys[..3]);
    ensure!(
        keys[3..].iter().all(|it| it["key"].as_str().map(|key| &key[1..]) == it["value"].as_str())
    );

    redis.expect("SELECT 3 -> +OK").await?;
    redis.call(&["SET", &"k".repeat(5000), "v"]).await?;
    redis.call(&["SET", "large", &"v".repeat(2 << 20)]).await?;
    ensure!(kvctl(&cluster, &["import", &format!("{url}?db=3")]).await?.status.code() == Some(2));
    let partial = kvctl(&cluster, &["import", &format!("{url}/3")]).await?;
    ensure!(
        partial.status.code() == Some(1) && stderr(&partial).contains("2 keys cannot be stored"),
        "{partial:?}"
    );
    ensure!(take_keys(&cluster).await? == [json!({"key": "redis-db/3/a", "value": "three"})]);
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_output_of_etcdctl_is_imported() -> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions::default()).await?;
    let (ports, directory) = ([ports::reserve()?, ports::reserve()?], tempfile::tempdir()?);
    let [clients, peers] = ports.each_ref().map(|port| format!("http://{}", port.address()));
    let arguments = [
        format!("--data-dir={}", directory.path().display()),
        format!("--listen-client-urls={clients}"),
        format!("--advertise-client-urls={clients}"),
        format!("--listen-peer-urls={peers}"),
        format!("--initial-advertise-peer-urls={peers}"),
        format!("--initial-cluster=default={peers}"),
    ];
    let _server = start("etcd", &arguments.each_ref().map(String::as_str))?;
    let etcdctl = async |arguments: &[&str]| {
        let output = Command::new("etcdctl")
            .args(["--endpoints", &clients])
            .args(arguments)
            .output()
            .await?;
        ensure!(output.status.success(), "{}", stderr(&output));
        Ok(String::from_utf8(output.stdout)?)
    };
    let put = async || etcdctl(&["put", "/a", "Zürich"]).await.map_err(|error| error.to_string());
    wait_for("etcd to serve", READY_DEADLINE, put).await?;
    etcdctl(&["put", "/empty", ""]).await?;
    let granted = etcdctl(&["lease", "grant", "600"]).await?;
    let lease = granted.split(' ').nth(1).context("no lease")?;
    etcdctl(&["put", "/lock", "me", "--lease", lease]).await?;
    let export = etcdctl(&["get", "--prefix", "", "-w", "json"]).await?;

    let stopped = import_piped(&cluster, &[], export.as_bytes()).await?;
    ensure!(
        stopped.status.code() == Some(2) && stderr(&stopped).contains("\"/lock\" has a lease"),
        "{stopped:?}"
    );
    ensure!(take_keys(&cluster).await?.is_empty());
    let permanent = ["import", "--dry-run", "--allow", "no-expiry"];
    let message = stderr(&run(&cluster, &permanent, export.as_bytes()).await?);
    ensure!(message.contains("1 key had a lease") && message.contains("3 keys"), "{message}");
    run(&cluster, &["import", "--lease-ttl", "1h"], export.as_bytes()).await?;
    let keys = take_keys(&cluster).await?;
    let first = [json!({"key": "/a", "value": "Zürich"}), json!({"key": "/empty", "value": ""})];
    ensure!(keys[..2] == first && keys[2]["expires_at_ms"].as_u64() > Some(now_ms()), "{keys:?}");
    let names = etcdctl(&["get", "--prefix", "", "--keys-only", "-w", "json"]).await?;
    let rejected = run(&cluster, &["import", "--lease-ttl", "1h"], names.as_bytes()).await?;
    ensure!(
        rejected.status.code() == Some(2) && stderr(&rejected).contains("--keys-only"),
        "{rejected:?}"
    );
    ensure!(take_keys(&cluster).await?.is_empty());
    let truncated = etcdctl(&["get", "--prefix", "", "--limit", "1", "-w", "json"]).await?;
    for (flags, code, keys) in [(&[][..], 2, 0), (&["--allow", "partial"], 0, 1)] {
        let output = import_piped(&cluster, flags, truncated.as_bytes()).await?;
        ensure!(
            output.status.code() == Some(code) && stderr(&output).contains("without --limit"),
            "{output:?}"
        );
        ensure!(take_keys(&cluster).await?.len() == keys);
    }
    cluster.finish()
}
