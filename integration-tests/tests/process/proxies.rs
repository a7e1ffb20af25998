//! Clients reach the nodes through nginx and HAProxy.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use integration_tests::cluster::{Cluster, ClusterOptions, READY_DEADLINE, find_binary, ports};
use integration_tests::wait::wait_for;
use kvapi::{Client, ClientOptions, Precondition, PutOptions, Routing};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::histories::start;
use crate::multiplexing::check_concurrent_calls;

const NGINX: &str = include_str!("../../../deploy/nginx.conf");
const HAPROXY: &str = include_str!("../../../deploy/haproxy.cfg");
const BARE_NGINX: &str =
    "server { listen 10.0.0.9:7400; location / { proxy_pass http://10.0.0.1:7400; } }";

/// Streams requests, but keeps the default limit on their size.
const STREAMING_NGINX: &str = "server { listen 10.0.0.9:7400; location / { \
    proxy_pass http://10.0.0.1:7400; proxy_http_version 1.1; proxy_request_buffering off; } }";

/// Returns a command for a proxy binary that `scripts/proxies` has unpacked.
fn proxy_command(name: &str) -> Command {
    let root = std::env::var_os("PROXIES").map_or(PathBuf::from("/"), PathBuf::from);
    let libraries = root.join(format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH));
    let libraries = format!("{}:{}", libraries.display(), root.join("usr/lib").display());
    let mut command = Command::new(root.join("usr/sbin").join(name));
    command.env("LD_LIBRARY_PATH", libraries).kill_on_drop(true);
    command
}

fn with_addresses(text: &str, cluster: &Cluster, proxy: &str) -> String {
    let nodes = (1..).zip(cluster.addresses());
    let text = text.replace("10.0.0.9:7400", proxy);
    nodes.fold(text, |text, (number, node)| text.replace(&format!("10.0.0.{number}:7400"), &node))
}

pub fn nginx(http: &str, directory: &Path) -> anyhow::Result<Child> {
    let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path {kind};"))
        .concat();
    let main = "daemon off; master_process off; pid pid; events {}";
    let file = directory.join("nginx.conf");
    std::fs::write(&file, format!("{main} http {{ access_log off; {paths}\n{http} }}"))?;
    let mut command = proxy_command("nginx");
    command.args(["-e", "stderr", "-p"]).arg(directory).arg("-c").arg(file);
    command.spawn().context("cannot start nginx; see scripts/proxies")
}

fn kvctl(cluster: &Cluster, proxy: &str, arguments: &[&str]) -> anyhow::Result<Command> {
    let mut command = Command::new(find_binary("kvctl", "KVCTL")?);
    command.envs(cluster.node(0).credentials().map(|it| ("KVCTL_CREDENTIALS", it)));
    command.args(["--endpoints", proxy]).args(arguments).kill_on_drop(true);
    Ok(command)
}

/// Puts an empty value and watches a change with `kvctl`, increments and watches with `curl`, and
/// makes concurrent calls with the Rust client.
async fn check_through(cluster: &Cluster, proxy: &str) -> anyhow::Result<()> {
    wait_for("the proxy", READY_DEADLINE, async || {
        let put =
            async { anyhow::Ok(kvctl(cluster, proxy, &["put", "empty", ""])?.output().await?) };
        let output = put.await.map_err(|error| error.to_string())?;
        output.status.success().then_some(()).ok_or(format!("{output:?}"))
    })
    .await?;
    let security = cluster.credentials().map(|it| it.security.clone());
    let options = ClientOptions {
        routing: Routing::Any,
        deadline: READY_DEADLINE,
        security,
        ..Default::default()
    };
    let client = Client::new(&[proxy.parse()?], options);
    client.delete(b"calls", Precondition::None).await?;
    check_concurrent_calls(&client, "calls").await?;
    let (value, options) = (Bytes::from(vec![0; 16_000]), PutOptions::default());
    for _ in 0..12 {
        try_join_all((0..10).map(|_| client.put(b"filler", value.clone(), &options))).await?;
    }
    let curl = |arguments: &[&str], path: &str| {
        let mut command = Command::new("curl");
        command.args(["-sSfN", "--noproxy", "*"]).args(arguments).kill_on_drop(true);
        command.arg(format!("http://{proxy}{path}"));
        command
    };
    let mut watches = vec![kvctl(cluster, proxy, &["watch"])?];
    if cluster.credentials().is_none() {
        let incremented = curl(&["-X", "POST"], "/v1/kv/count?op=incr").output().await?;
        ensure!(incremented.status.success(), "{incremented:?}");
        watches.push(curl(&[], "/v1/watch"));
    }
    for mut watch in watches {
        let mut watch = watch.stdout(Stdio::piped()).spawn()?;
        let mut lines = BufReader::new(watch.stdout.take().context("no output")?).lines();
        let seen = async {
            while !lines.next_line().await?.context("the watch ended")?.contains("changed") {}
            anyhow::Ok(())
        };
        // Write rarely enough that the events cannot fill a proxy's buffer before the deadline.
        let write = async {
            loop {
                kvctl(cluster, proxy, &["put", "changed", "v"])?.output().await?;
                tokio::time::sleep(READY_DEADLINE / 15).await;
            }
        };
        let either = async {
            tokio::select! { seen = seen => seen, failed = write => failed }
        };
        timeout(READY_DEADLINE, either).await.context("the watch delivers nothing")??;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_work_through_nginx_with_its_defaults_and_with_ours() -> anyhow::Result<()> {
    let cluster = start(3, 4).await?;
    for http in [BARE_NGINX, STREAMING_NGINX, NGINX] {
        let (port, directory) = (ports::reserve()?, tempfile::tempdir()?);
        let _proxy = nginx(&with_addresses(http, &cluster, &port.address()), directory.path())?;
        check_through(&cluster, &port.address()).await?;
    }
    cluster.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_work_through_haproxy_with_and_without_tls_while_a_node_is_down()
-> anyhow::Result<()> {
    for (is_secure, probe) in [(false, ""), (true, " check-ssl verify none")] {
        let options = ClusterOptions { partitions: 4, is_secure, ..Default::default() };
        let (cluster, port) = (Cluster::start(options).await?, ports::reserve()?);
        let text = with_addresses(HAPROXY, &cluster, &port.address());
        let file = cluster.directory().join("haproxy.cfg");
        std::fs::write(&file, text.replace("rise 2", &format!("rise 2{probe}")))?;
        let _proxy = proxy_command("haproxy").args(["-q", "-db", "-f"]).arg(file).spawn()?;
        cluster.node(0).kill()?;
        check_through(&cluster, &port.address()).await?;
        cluster.finish()?;
    }
    Ok(())
}
