//! Backups of clusters under load, and restores into other clusters.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::sync::Arc;

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE, find_binary, ports};
use integration_tests::ledger::Ledger;
use integration_tests::load::{Load, LoadOptions};
use integration_tests::plain_http;
use integration_tests::plans::{finish, kvctl, kvctl_ok, serve, signal};
use integration_tests::wait::wait_for;
use kvapi::{GetOptions, Precondition, PutOptions, Ttl};
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::process::{Child, Command};

/// Number of keys that do not change during a backup.
const STATIC_KEYS: usize = 20_000;

fn command(cluster: &Cluster, arguments: &[&str]) -> anyhow::Result<Command> {
    let mut command = Command::new(find_binary("kvctl", "KVCTL")?);
    command.args(["--endpoints", &cluster.addresses().join(",")]).args(arguments);
    command.envs(cluster.credentials().map(|it| ("KVCTL_CREDENTIALS", it.directory.clone())));
    Ok(command)
}

/// Starts a `kvctl` command in the background, so that the test can signal it.
fn spawn(cluster: &Cluster, arguments: &[&str]) -> anyhow::Result<Child> {
    let mut command = command(cluster, arguments)?;
    command.stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
    command.spawn().context("cannot start kvctl")
}

fn output_text(output: &Output) -> String {
    [&output.stdout[..], &output.stderr[..]].map(String::from_utf8_lossy).concat()
}

async fn kvctl_json(cluster: &Cluster, arguments: &[&str]) -> anyhow::Result<Value> {
    let text = kvctl_ok(cluster, &[arguments, &["-o", "json"]].concat()).await?;
    Ok(serde_json::from_str(&text)?)
}

/// Writes `count` keys with the prefix `prefix`. Each value starts with `state`.
async fn put(cluster: &Cluster, prefix: &str, count: usize, state: &str) -> anyhow::Result<()> {
    let mut lines = String::new();
    for number in 0..count {
        // Nearly incompressible, so that compression does not hide how much a backup writes.
        let value: String =
            (0..8).map(|part| format!("{:016x}", hash(number * 8 + part))).collect();
        let (key, value) = (format!("{prefix}{number:05}"), format!("{state}{value}"));
        writeln!(lines, "{}", json!({ "key": key, "value": value, "content_type": "text/plain" }))?;
    }
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(file.path(), lines)?;
    kvctl_ok(cluster, &["import", &file.path().display().to_string()]).await?;
    Ok(())
}

fn hash(number: usize) -> u64 {
    (number as u64 + 1)
        .wrapping_mul(0x9e37_79b9_7f4a_7c15)
        .rotate_left(23)
        .wrapping_mul(0xbf58_476d_1ce4_e5b9)
}

struct BackupDir {
    directory: TempDir,
    path: String,
}

impl BackupDir {
    fn new() -> anyhow::Result<Self> {
        let directory = tempfile::Builder::new().prefix("ringkv-backups-").tempdir()?;
        let path = directory.path().display().to_string();
        Ok(Self { directory, path })
    }

    fn chunks(&self) -> anyhow::Result<Vec<PathBuf>> {
        let mut files = Vec::new();
        for dir in std::fs::read_dir(self.directory.path().join("chunks"))? {
            for file in std::fs::read_dir(dir?.path())? {
                files.push(file?.path());
            }
        }
        files.sort_by_key(|path| {
            std::cmp::Reverse(std::fs::metadata(path).map_or(0, |it| it.len()))
        });
        Ok(files)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_under_load_is_restored_into_one_with_another_partition_count()
-> anyhow::Result<()> {
    let mut cluster = Cluster::start(ClusterOptions::default()).await?;
    cluster.add_spare("z1").await?;
    let dir = BackupDir::new()?;
    let client = cluster.routing_client(READY_DEADLINE).await?;
    put(&cluster, "still/", STATIC_KEYS, "old").await?;
    put(&cluster, "{tag}/", 300, "old").await?;
    let expiring = |millis| PutOptions { ttl: Some(Ttl::Millis(millis)), ..PutOptions::default() };
    client.put(b"\xff\x00/", vec![7; 1 << 20].into(), &PutOptions::default()).await?;
    client.put(b"later gone", "v".into(), &expiring(3_600_000)).await?;
    let before =
        client.get(b"later gone", GetOptions::default()).await?.into_value().context("it")?;

    // Take backups under write load: one during a join, and one while a follower is down.
    let ledger = Arc::new(Ledger::default());
    let load = Load::start(&cluster.addresses(), &LoadOptions::light(), &ledger);
    kvctl_ok(&cluster, &["join", "n4"]).await?;
    let create = ["backup", "create", &dir.path];
    let (served, first) = tokio::join!(serve(&cluster, 0), kvctl_json(&cluster, &create));
    let (served, first) = (served?, first?);
    finish(&cluster, served.id - 1).await?;
    let follower = cluster.index_of("n2")?;
    cluster.node(follower).kill()?;
    let during = kvctl_json(&cluster, &["backup", "create", &dir.path]).await?;
    cluster.restart(follower).await?;
    load.stop().await?;
    println!("first {first}\nwith a node down {during}");

    // After 1% of the keys change, the backup writes little more than those keys.
    put(&cluster, "still/", STATIC_KEYS / 100, "new").await?;
    client.delete(b"still/19999", Precondition::None).await?;
    let last = kvctl_json(&cluster, &["backup", "create", &dir.path]).await?;
    let bytes = |it: &Value, name: &str| it[name].as_u64().unwrap_or_default();
    println!("after a hundredth has changed {last}");
    ensure!(bytes(&last, "written") * 20 < bytes(&last, "bytes"), "{last}");
    let acknowledged = ledger.totals().acknowledged as u64;
    ensure!(bytes(&last, "records") >= acknowledged + STATIC_KEYS as u64 + 301, "{last}");
    let again = kvctl_json(&cluster, &["backup", "create", &dir.path]).await?;
    ensure!(bytes(&again, "written") < 4096 && again["sum"] == last["sum"], "{again}");
    // Written late, because it could otherwise expire between two backups that must be identical.
    // It expires while `watch_token` waits.
    client.put(b"soon gone", "v".into(), &expiring(2_500)).await?;
    let last = kvctl_json(&cluster, &create).await?;
    kvctl_ok(&cluster, &["backup", "verify", &dir.path]).await?;
    let name = last["name"].as_str().context("a name")?.to_owned();
    let token = watch_token(&cluster).await?;

    let options =
        ClusterOptions { nodes: 2, zones: 1, partitions: 128, ..ClusterOptions::default() };
    let other = Cluster::start(options).await?;
    // Stop the first restore as soon as it has written a key.
    let restore = ["restore", &dir.path[..], &name];
    let mut stopped = spawn(&other, &restore)?;
    let other_client = other.routing_client(READY_DEADLINE).await?;
    wait_for("a first key", READY_DEADLINE, async || {
        let found = other_client.get(b"ringkv/restore", GetOptions::default()).await;
        let found = found.map_err(|error| error.to_string())?.into_value();
        found.map(drop).ok_or("the key is absent".to_owned())
    })
    .await?;
    signal(&stopped, Signal::STOP)?;
    let backed_up = kvctl(&other, &["backup", "create", &dir.path]).await?;
    ensure!(backed_up.status.code() == Some(4), "{}", output_text(&backed_up));
    let restored = kvctl_json(&other, &restore).await?;
    println!("restored {restored}");
    ensure!(restored["is_resumed"] == true && restored["records_lost"] == 0, "{restored}");
    // When the stopped restore continues, it must not overwrite anything.
    kvctl_ok(&other, &["put", "still/00300", "since"]).await?;
    signal(&stopped, Signal::CONT)?;
    ensure!(!stopped.wait().await?.success());
    ensure!(kvctl_ok(&other, &["get", "still/00300"]).await? == "since");
    let rejected = kvctl(&other, &restore).await?;
    ensure!(
        rejected.status.code() == Some(4) && output_text(&rejected).contains("not empty"),
        "{}",
        output_text(&rejected)
    );

    let get = async |key: &'static [u8]| {
        anyhow::Ok(other_client.get(key, GetOptions::default()).await?.into_value())
    };
    let after = get(b"later gone").await?.context("it does not expire yet")?;
    ensure!(after.expires_at_ms == before.expires_at_ms, "{after:?} instead of {before:?}");
    ensure!(after.version > before.version, "{after:?} after {before:?}");
    ensure!(get(b"soon gone").await?.is_none() && get(b"still/19999").await?.is_none());
    ensure!(get(b"still/00007").await?.is_some_and(|it| it.bytes.starts_with(b"new")));
    ensure!(get(b"\xff\x00/").await?.is_some_and(|it| it.bytes.len() == 1 << 20));
    let result = watch_from(&other, &token).await?;
    ensure!(result == 410, "an old token returned {result}");
    // The restored cluster's first backup is incremental to the backup of the original cluster.
    let own = kvctl_json(&other, &["backup", "create", &dir.path]).await?;
    ensure!(bytes(&own, "written") * 20 < bytes(&own, "bytes"), "{own}");
    other.finish()?;
    cluster.finish()
}

/// Returns the resume token of the first event of a watch.
async fn watch_token(cluster: &Cluster) -> anyhow::Result<String> {
    let text = curl(cluster, "watch").await?;
    let token = text.lines().find_map(|line| line.strip_prefix("id: "));
    Ok(token.with_context(|| format!("no token in {text:?}"))?.to_owned())
}

async fn watch_from(cluster: &Cluster, token: &str) -> anyhow::Result<u16> {
    let response = curl(cluster, &format!("watch?from={token}")).await?;
    let problem: Value = serde_json::from_str(&response).with_context(|| response.clone())?;
    Ok(problem["status"].as_u64().and_then(|it| u16::try_from(it).ok()).unwrap_or_default())
}

async fn curl(cluster: &Cluster, path: &str) -> anyhow::Result<String> {
    let url = format!("http://{}/v1/{path}", cluster.node(0).client_address());
    let output = Command::new("curl").args(["-sN", "--max-time", "3", &url]).output().await?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_backup_is_not_listed_and_corruption_is_detected_and_repaired()
-> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions::default()).await?;
    let dir = BackupDir::new()?;
    put(&cluster, "key/", 60_000, "").await?;

    let mut killed =
        spawn(&cluster, &["backup", "create", &dir.path, "--bytes-per-second", "1MiB"])?;
    wait_for("a first chunk", READY_DEADLINE, async || {
        let chunks = dir.chunks().map_err(|error| error.to_string())?;
        if chunks.is_empty() { Err("no chunk yet".to_owned()) } else { Ok(()) }
    })
    .await?;
    killed.kill().await?;
    for (command, code) in [("ls", 0), ("verify", 3)] {
        let result = kvctl(&cluster, &["backup", command, &dir.path]).await?;
        let text = output_text(&result);
        ensure!(result.status.code() == Some(code), "{command}: {text}");
        ensure!(text.contains("no backups found") && text.contains("unfinished"), "{text}");
    }
    let prune = ["backup", "prune", &dir.path, "--keep-last", "1", "--yes", "--lock-timeout", "1s"];
    let rejected = kvctl(&cluster, &prune).await?;
    ensure!(rejected.status.code() == Some(4), "{}", output_text(&rejected));

    let complete = kvctl_json(&cluster, &["backup", "create", &dir.path]).await?;
    let chunks = dir.chunks()?;
    flip_bit(&chunks[0])?;
    let name = chunks[0].file_name().context("a name")?.to_string_lossy().into_owned();
    let result = kvctl(&cluster, &["backup", "verify", &dir.path]).await?;
    ensure!(
        result.status.code() == Some(1) && output_text(&result).contains(&name),
        "{}",
        output_text(&result)
    );

    let options = ClusterOptions { nodes: 1, ..ClusterOptions::default() };
    let other = Cluster::start(options).await?;
    let result = kvctl(&other, &["restore", &dir.path]).await?;
    ensure!(
        result.status.code() == Some(1) && output_text(&result).contains(&name),
        "{}",
        output_text(&result)
    );
    let result = kvctl(&other, &["restore", &dir.path, "--skip-damaged", "-o", "json"]).await?;
    ensure!(result.status.code() == Some(1), "{}", output_text(&result));
    let saved: Value = serde_json::from_slice(&result.stdout)?;
    println!("saved {saved}");
    let number = |it: &Value, name: &str| it[name].as_u64().unwrap_or_default();
    let (lost, left) = (number(&saved, "records_lost"), number(&saved, "records"));
    ensure!(
        lost > 0 && left > 0 && lost + left == number(&complete, "records"),
        "{saved} of {complete}"
    );

    kvctl_ok(&cluster, &["backup", "create", &dir.path, "--full"]).await?;
    kvctl_ok(&cluster, &["backup", "verify", &dir.path]).await?;
    other.finish()?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prune_keeps_the_last_complete_backup_if_a_newer_one_lacks_chunks() -> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions { nodes: 1, ..ClusterOptions::default() }).await?;
    let dir = BackupDir::new()?;
    put(&cluster, "key/", 10, "old").await?;
    let complete = kvctl_json(&cluster, &["backup", "create", &dir.path]).await?;
    put(&cluster, "key/", 100, "new").await?;
    kvctl_ok(&cluster, &["backup", "create", &dir.path]).await?;
    std::fs::remove_file(&dir.chunks()?[0])?;
    kvctl_ok(&cluster, &["backup", "prune", &dir.path, "--keep-last", "1", "--yes"]).await?;
    kvctl_ok(
        &cluster,
        &["backup", "verify", &dir.path, complete["name"].as_str().context("a name")?],
    )
    .await?;
    cluster.finish()
}

fn flip_bit(path: &Path) -> anyhow::Result<()> {
    let mut bytes = std::fs::read(path)?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    Ok(std::fs::write(path, bytes)?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leaderless_partition_fails_a_backup_unless_stale_reads_are_allowed() -> anyhow::Result<()>
{
    let cluster = Cluster::start(ClusterOptions::default()).await?;
    let dir = BackupDir::new()?;
    put(&cluster, "key/", 1000, "").await?;
    // Two of three nodes acknowledge a write, but the third must have all writes too. A scrub
    // ensures that, because it compares replicas at the same applied index.
    kvctl_ok(&cluster, &["scrub"]).await?;
    cluster.node(0).kill()?;
    cluster.node(1).kill()?;
    let create = ["backup", "create", &dir.path, "--read-timeout", "3s"];
    let result = kvctl(&cluster, &create).await?;
    ensure!(
        result.status.code() == Some(7) && output_text(&result).contains("partition"),
        "{}",
        output_text(&result)
    );
    ensure!(output_text(&result).contains("--stale"), "{}", output_text(&result));
    let listed = kvctl(&cluster, &["backup", "ls", &dir.path]).await?;
    ensure!(output_text(&listed).contains("no backups found"), "{}", output_text(&listed));
    let result = kvctl_json(&cluster, &[&create[..], &["--stale"]].concat()).await?;
    ensure!(result["records"] == 1000, "{result}");
    let stale = result["stale_partitions"].as_array().map_or(0, Vec::len);
    ensure!(stale == cluster.partitions() as usize, "{result}");

    // The surviving node reads a few partitions at a time and queues the other requests.
    let (http, node) = (plain_http::client().build()?, cluster.node(2).client_address());
    let read = (0..cluster.partitions()).map(async |partition| {
        let url = format!("http://{node}/v1/admin/contents?partition={partition}&stale=true");
        http.get(url).send().await?.error_for_status()?.bytes().await
    });
    futures_util::future::try_join_all(read).await?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_are_kept_in_object_storage() -> anyhow::Result<()> {
    let port = ports::reserve()?;
    let mut server = Command::new(std::env::var("MOTO_SERVER").unwrap_or("moto_server".to_owned()));
    server.args(["-H", "127.0.0.1", "-p", &port.port().to_string()]).kill_on_drop(true);
    let server = server.stdout(Stdio::null()).stderr(Stdio::null()).spawn();
    let _server = server.context("no server for S3: `make processes` installs one")?;
    let (http, service) = (plain_http::client().build()?, format!("http://{}", port.address()));
    let single = || Cluster::start(ClusterOptions { nodes: 1, ..ClusterOptions::default() });
    let (cluster, other) = (single().await?, single().await?);
    wait_for("a bucket", READY_DEADLINE, async || {
        let created = http.put(format!("{service}/backups")).send().await;
        created.and_then(|it| it.error_for_status()).map_err(|error| error.to_string())
    })
    .await?;
    let run = async |cluster: &Cluster, line: &str, code: i32| {
        let mut command = command(cluster, &line.split(' ').collect::<Vec<_>>())?;
        command.envs([("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "secret")]);
        let result =
            command.env("AWS_ENDPOINT_URL", &service).env("NO_PROXY", "*").output().await?;
        ensure!(result.status.code() == Some(code), "{line}: {}", output_text(&result));
        Ok(output_text(&result))
    };

    put(&cluster, "key/", 2000, "old").await?;
    run(&cluster, "backup create s3://backups/shop", 0).await?;
    run(&cluster, "backup create s3://backups/shop2", 0).await?;
    put(&cluster, "key/", 2000, "new").await?;
    run(&cluster, "backup create s3://backups/shop/ --full", 0).await?;
    let prune = "backup prune s3://backups/shop --keep-last 1 --yes -o json";
    let pruned: Value = serde_json::from_str(&run(&cluster, prune, 0).await?)?;
    ensure!(pruned["chunks"].as_u64() > Some(0), "{pruned}");
    run(&cluster, "backup verify s3://backups/shop2", 0).await?;
    run(&other, "restore s3://backups/shop", 0).await?;
    ensure!(run(&other, "get key/01999", 0).await?.starts_with("new"));
    let encrypted =
        format!("s3://backups/secret --key-file {}", cluster.directory().join("key").display());
    run(&cluster, &format!("backup init {encrypted}"), 0).await?;
    for state in ["first", "second"] {
        put(&cluster, "key/", 2000, state).await?;
        run(&cluster, &format!("backup follow {encrypted} --once"), 0).await?;
    }
    run(&cluster, &format!("backup verify {encrypted}"), 0).await?;
    ensure!(
        run(&cluster, &format!("backup export {encrypted} --at now --key key/01999"), 0)
            .await?
            .contains("second")
    );
    ensure!(run(&other, "backup ls s3://missing", 1).await?.contains("NoSuchBucket"));
    other.finish()?;
    cluster.finish()
}
