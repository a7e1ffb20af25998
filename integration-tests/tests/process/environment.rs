//! Faults in the process's environment: its log is not read, or it has few file descriptors.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::ensure;
use futures_util::future::try_join_all;
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE, find_binary, ports};
use integration_tests::metrics::total;
use integration_tests::plans::kvctl_ok;
use integration_tests::wait::wait_for;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::histories::{KEYS, count, fill};

const STOP_DEADLINE: Duration = Duration::from_secs(10);

/// Starts one node through a shell script that first runs `prelude` in `directory`.
async fn start_after(prelude: &str, directory: &Path, flags: &[&str]) -> anyhow::Result<Cluster> {
    let script = directory.join("kvnode");
    std::os::unix::fs::symlink(find_binary("kvnode", "KVNODE")?, directory.join("real"))?;
    let text = format!("#!/bin/sh\ncd \"$(dirname \"$0\")\"\n{prelude}\nexec ./real \"$@\"\n");
    // Write the script from a child process. If this process had it open for writing while another
    // test forked, executing it would fail with `ETXTBSY`.
    let write = r#"printf %s "$1" >"$0" && chmod +x "$0""#;
    ensure!(Command::new("sh").args(["-c", write]).arg(&script).arg(text).status()?.success());
    let (binary, arguments) = (Some(script), flags.iter().map(ToString::to_string).collect());
    let options = ClusterOptions { nodes: 1, binary, arguments, ..Default::default() };
    Cluster::start(ClusterOptions { is_secure: false, ..options }).await
}

async fn metrics(cluster: &Cluster) -> anyhow::Result<String> {
    Ok(String::from_utf8(cluster.http_get(0, "/metrics").await?)?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_serves_and_stops_although_its_log_is_not_read() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let prelude = "mkfifo unread; exec 2<>unread";
    let cluster = start_after(prelude, directory.path(), &["--log-level=debug"]).await?;
    // Each malformed request is logged.
    let send_malformed = async || {
        let mut stream = TcpStream::connect(cluster.node(0).client_address()).await?;
        stream.write_all(b"GET / nonsense\r\n\r\n").await?;
        stream.read_to_end(&mut Vec::new()).await
    };
    let mut sent = 0;
    while total(&cluster, "ringkv_log_lines_dropped_total").await? == 0.0 {
        ensure!(sent < 20_000, "no log line was dropped after {sent} malformed requests");
        for _ in 0..20 {
            let requests = try_join_all((0..50).map(|_| send_malformed()));
            sent += timeout(READY_DEADLINE, requests).await??.len();
        }
    }
    fill(&cluster, "after").await?;
    ensure!(count(&cluster, "after").await? == KEYS);
    let (_, status) = cluster.node(0).terminate(STOP_DEADLINE).await?;
    ensure!(status.success(), "{status}");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_connections_leave_the_store_its_file_descriptors() -> anyhow::Result<()> {
    let hard_limit = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: hard_limit, maximum: hard_limit })?;
    let directory = tempfile::tempdir()?;
    let cluster = start_after("ulimit -n 1024", directory.path(), &[]).await?;
    let mut idle = Vec::new();
    for address in [cluster.node(0).client_address(), cluster.node(0).peer_address()] {
        for _ in 0..1100 {
            idle.push(TcpStream::connect(&address).await?);
        }
    }
    fill(&cluster, "v").await?;
    kvctl_ok(&cluster, &["compact", "n1"]).await?;
    ensure!(count(&cluster, "v").await? == KEYS);
    let log = cluster.node(0).log();
    ensure!(log.contains("lowered connections_max from 4096 to 512"), "{log}");
    ensure!(!log.contains("Too many open files"), "{log}");
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bursts_of_connections_do_not_exhaust_the_file_descriptors() -> anyhow::Result<()> {
    let hard_limit = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: hard_limit, maximum: hard_limit })?;
    let (directory, redis) = (tempfile::tempdir()?, ports::reserve()?);
    let flags = ["--redis-addr", &redis.address()];
    let cluster = start_after("ulimit -n 512", directory.path(), &flags).await?;
    let node = cluster.node(0);
    let mut open = Vec::new();
    for address in [node.client_address(), redis.address(), node.peer_address()] {
        // The whole burst waits in the listen backlog, so the node can accept it faster than it
        // closes connections.
        node.pause()?;
        for _ in 0..1000 {
            open.push(TcpStream::connect(&address).await?);
        }
        node.resume()?;
        // The node closes the last connection only after it has accepted all others.
        let mut last = TcpStream::connect(&address).await?;
        let exchange = async {
            last.shutdown().await?;
            last.read_to_end(&mut Vec::new()).await
        };
        let _closed_or_reset = timeout(READY_DEADLINE, exchange).await?;
        let log = node.log();
        ensure!(!log.contains("Too many open files"), "{address}: {log}");
    }
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_metrics_of_connections_peers_and_the_store_are_served() -> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions::default()).await?;
    fill(&cluster, "v").await?;
    wait_for("the metrics", READY_DEADLINE, async || {
        let text = metrics(&cluster).await.map_err(|error| format!("{error:#}"))?;
        let missing = [
            "ringkv_build_info{version=",
            "ringkv_http_connections_accepted_total ",
            "ringkv_peer_frames_sent_total{kind=\"messages\"} ",
            "ringkv_peer_requests_per_frame_count ",
            "ringkv_store_background_errors_total ",
            "ringkv_snapshot_received_bytes_total ",
            "ringkv_snapshot_sent_bytes_total ",
        ]
        .into_iter()
        .find(|name| !text.lines().any(|line| line.starts_with(name)));
        missing.map_or(Ok(()), |name| Err(format!("{name} is missing")))
    })
    .await?;
    cluster.finish()
}
