//! A hung node: its process is alive and accepts connections, but never responds.

use std::process::Command;

use anyhow::{Context, ensure};
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE};
use integration_tests::plans::{kvctl_ok, kvctl_through};
use integration_tests::wait::wait_for;

/// Enough keys that the hung node is the primary of some.
const KEYS: usize = 48;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_through_other_nodes_continue_while_a_node_hangs() -> anyhow::Result<()> {
    let options = ClusterOptions { nodes: 6, partitions: 32, ..ClusterOptions::default() };
    let cluster = Cluster::start(options).await?;
    let hung = cluster.index_of("n3")?;
    cluster.node(hung).pause()?;
    let others: Vec<usize> = (0..cluster.nodes().len()).filter(|it| *it != hung).collect();
    for index in &others {
        wait_for("n3 to be known as down", READY_DEADLINE, async || {
            let response =
                cluster.http_get(*index, "/metrics").await.map_err(|it| format!("{it:#}"))?;
            let text = String::from_utf8(response).map_err(|error| error.to_string())?;
            let mut lines = text.lines().filter(|it| it.starts_with("ringkv_node_up{node=\"n3\""));
            let line = lines.next().unwrap_or("no such metric").to_owned();
            if line.ends_with(" 0") { Ok(()) } else { Err(line) }
        })
        .await?;
    }
    for key in 0..KEYS {
        let through = cluster.node(others[key % others.len()]);
        let url = format!("http://{}/v1/kv/key-{key}", through.client_address());
        let output = Command::new("curl")
            .args(["--silent", "--max-time", "10", "--noproxy", "*", "--output", "/dev/null"])
            .args(["--request", "PUT", "--data", "v", "--write-out", "%{http_code}", &url])
            .output()
            .context("curl is needed")?;
        let status = String::from_utf8_lossy(&output.stdout).into_owned();
        ensure!(status == "204", "key-{key} through {}: {status}", through.name);
    }
    cluster.node(hung).resume()?;
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kvctl_retries_a_delete_that_has_reached_a_hung_leader() -> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterOptions::default()).await?;
    kvctl_ok(&cluster, &["put", "k", "v"]).await?;
    let leader = cluster.leader_of(0, b"k").await?;

    cluster.node(leader).pause()?;
    let other = cluster.node((leader + 1) % 3);
    let deleted = kvctl_through(&[other], &["del", "k"]).await?;
    ensure!(deleted.status.success(), "{deleted:?}");

    cluster.node(leader).resume()?;
    cluster.finish()
}
